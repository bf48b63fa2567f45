/** Queries name servers directly, and confirms that the authoritative servers of a zone return a changed record. */
import { lookup } from 'node:dns/promises'
import { isIP } from 'node:net'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { addressSets, values } from './dig.ts'
import { formatServer, parseServer } from './names.ts'
import { type Confirmation, describeState, type RecordState, sameState } from './traffic.ts'

/** Number of consecutive failed queries after which a server counts as down. */
const SILENT_AFTER = 3

/** Returns the primary name server and every resolvable NS of the zone, as `address:port` without duplicates. */
export async function authoritativeServers(primary: string, zone: string, signal: AbortSignal): Promise<string[]> {
  const own = parseServer(primary)
  const ownAddress = isIP(own.host)
    ? own.host
    : await lookup(own.host).then(
        ({ address }) => address,
        () => own.host,
      )
  const addresses = new Set<string>()
  for (const name of await values(primary, zone, 'NS', signal)) {
    for (const address of await addressesOf(primary, name, signal)) addresses.add(address)
  }
  // The zone may also list the primary, implicitly on port 53. Query it only once, at its configured address.
  addresses.delete(ownAddress)
  return [primary, ...[...addresses].map((address) => formatServer(address, 53))]
}

/** Prefers the zone's own records, because the system resolver may be down during a disaster. */
async function addressesOf(primary: string, name: string, signal: AbortSignal): Promise<string[]> {
  const inZone = await values(primary, name, 'A', signal).catch(() => [])
  if (inZone.length > 0) return inZone
  return lookup(name, { all: true, family: 4 }).then(
    (found) => found.map(({ address }) => address),
    () => [],
  )
}

interface Asked {
  server: string
  state?: RecordState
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
export async function confirmOn(
  servers: string[],
  wanted: RecordState,
  { signal, timeoutMs, required }: { signal: AbortSignal; timeoutMs: number; required: string[] },
): Promise<Confirmation> {
  const asked: Asked[] = servers.map((server) => ({ server, failures: 0, confirmed: false }))
  const isSilent = (one: Asked) => !one.confirmed && one.failures >= SILENT_AFTER && !required.includes(one.server)
  const settled = async () => {
    await Promise.all(asked.filter((one) => !one.confirmed).map((one) => askOnce(one, wanted, signal)))
    return asked.every((one) => one.confirmed || isSilent(one))
  }
  try {
    await until(settled, { timeoutMs, everyMs: 200, what: `${wanted.record} on its name servers`, signal })
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'PROCESS_TIMEOUT') throw unconfirmed(asked, wanted, timeoutMs)
    throw error
  }
  const named = (those: Asked[]) => those.map(({ server }) => server)
  return { confirmedBy: named(asked.filter((one) => one.confirmed)), silent: named(asked.filter((one) => !one.confirmed)) }
}

async function askOnce(one: Asked, wanted: RecordState, signal: AbortSignal): Promise<void> {
  try {
    one.state = { record: wanted.record, sets: await addressSets(one.server, wanted.record, signal) }
    one.failures = 0
    one.confirmed = sameState(one.state, wanted)
  } catch (error) {
    if (signal.aborted) throw error
    one.failures++
    one.problem = messageOf(error)
  }
}

function unconfirmed(asked: Asked[], wanted: RecordState, timeoutMs: number): HoldfastError {
  const rest = asked
    .filter((one) => !one.confirmed)
    .map((one) =>
      one.failures === 0 && one.state
        ? `${one.server} gives ${describeState(one.state)}`
        : (one.problem ?? `${one.server} does not answer`),
    )
  return new HoldfastError(
    'TRAFFIC_UNCONFIRMED',
    `${wanted.record} is not ${describeState(wanted)} everywhere after ${timeoutMs / 1000} s: ${rest.join('; ')}`,
    {
      object: wanted.record,
      details: { confirmedBy: asked.filter((one) => one.confirmed).map(({ server }) => server) },
    },
  )
}
