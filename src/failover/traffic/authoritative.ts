/** Queries name servers directly, and confirms that the authoritative servers of a zone return a changed record. */
import { lookup } from 'node:dns/promises'
import { isIP } from 'node:net'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { queryAddressSets, queryValues } from './dig.ts'
import { formatNameServer, parseNameServer } from './names.ts'
import { type DnsConfirmation, describeRecordState, type DnsRecordState, isSameRecordState } from './traffic.ts'

/** Number of consecutive failed queries after which a server counts as down. */
const MAX_QUERY_FAILURES = 3

/** Returns the primary name server and every resolvable NS of the zone, as `address:port` without duplicates. */
export async function listAuthoritativeServers(primary: string, zone: string, signal: AbortSignal): Promise<string[]> {
  const own = parseNameServer(primary)
  const ownAddress = isIP(own.host)
    ? own.host
    : await lookup(own.host).then(
        ({ address }) => address,
        () => own.host,
      )
  const addresses = new Set<string>()
  for (const name of await queryValues(primary, zone, 'NS', signal)) {
    for (const address of await resolveNameServer(primary, name, signal)) addresses.add(address)
  }
  // The zone may also list the primary, implicitly on port 53. Query it only once, at its configured address.
  addresses.delete(ownAddress)
  return [primary, ...[...addresses].map((address) => formatNameServer(address, 53))]
}

/** Prefers the zone's own records, because the system resolver may be down during a disaster. */
async function resolveNameServer(primary: string, name: string, signal: AbortSignal): Promise<string[]> {
  const inZone = await queryValues(primary, name, 'A', signal).catch(() => [])
  if (inZone.length > 0) return inZone
  return lookup(name, { all: true, family: 4 }).then(
    (found) => found.map(({ address }) => address),
    () => [],
  )
}

interface NameServerStatus {
  server: string
  state?: DnsRecordState
  problem?: string
  failures: number
  confirmed: boolean
}

/**
 * Polls the servers until each returns `wanted`. Skips a server that is down unless it is `required`, because it cannot direct clients to
 * the old site and may have failed with that site.
 *
 * @throws TRAFFIC_UNCONFIRMED after `timeoutMs`.
 */
export async function confirmOnNameServers(
  servers: string[],
  wanted: DnsRecordState,
  { signal, timeoutMs, required }: { signal: AbortSignal; timeoutMs: number; required: string[] },
): Promise<DnsConfirmation> {
  const statuses: NameServerStatus[] = servers.map((server) => ({ server, failures: 0, confirmed: false }))
  const isSilent = (one: NameServerStatus) => !one.confirmed && one.failures >= MAX_QUERY_FAILURES && !required.includes(one.server)
  const settled = async () => {
    await Promise.all(statuses.filter((one) => !one.confirmed).map((one) => pollNameServer(one, wanted, signal)))
    return statuses.every((one) => one.confirmed || isSilent(one))
  }
  try {
    await until(settled, { timeoutMs, everyMs: 200, what: `${wanted.record} on its name servers`, signal })
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'PROCESS_TIMEOUT') throw unconfirmedError(statuses, wanted, timeoutMs)
    throw error
  }
  const named = (those: NameServerStatus[]) => those.map(({ server }) => server)
  return { confirmedBy: named(statuses.filter((one) => one.confirmed)), silent: named(statuses.filter((one) => !one.confirmed)) }
}

async function pollNameServer(status: NameServerStatus, wanted: DnsRecordState, signal: AbortSignal): Promise<void> {
  try {
    status.state = { record: wanted.record, sets: await queryAddressSets(status.server, wanted.record, signal) }
    status.failures = 0
    status.confirmed = isSameRecordState(status.state, wanted)
  } catch (error) {
    if (signal.aborted) throw error
    status.failures++
    status.problem = messageOf(error)
  }
}

function unconfirmedError(statuses: NameServerStatus[], wanted: DnsRecordState, timeoutMs: number): HoldfastError {
  const rest = statuses
    .filter((one) => !one.confirmed)
    .map((one) =>
      one.failures === 0 && one.state
        ? `${one.server} gives ${describeRecordState(one.state)}`
        : (one.problem ?? `${one.server} does not answer`),
    )
  return new HoldfastError(
    'TRAFFIC_UNCONFIRMED',
    `${wanted.record} is not ${describeRecordState(wanted)} everywhere after ${timeoutMs / 1000} s: ${rest.join('; ')}`,
    {
      object: wanted.record,
      details: { confirmedBy: statuses.filter((one) => one.confirmed).map(({ server }) => server) },
    },
  )
}
