/** Queries name servers directly, and confirms that the authoritative servers of a zone return a changed record. */
import { lookup, Resolver } from 'node:dns/promises'
import { isIP } from 'node:net'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import {
  describeRecordState,
  type DnsConfirmation,
  type DnsRecordSet,
  type DnsRecordState,
  formatNameServer,
  isSameRecordState,
  normalizeDnsName,
  parseNameServer,
  toAbsoluteName,
} from './records.ts'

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
  return errors.trafficUnconfirmed(
    `${wanted.record} is not ${describeRecordState(wanted)} everywhere after ${timeoutMs / 1000} s: ${rest.join('; ')}`,
    { object: wanted.record, details: { confirmedBy: statuses.filter((one) => one.confirmed).map(({ server }) => server) } },
  )
}

export interface ResolveAddressOptions {
  /** Timeout of each query. Default: 2 s. */
  timeoutMs?: number
}

/** A longer CNAME chain is treated as a loop. */
const MAX_ALIASES = 8

/**
 * Resolves a record to an IPv4 address on one name server (`address:port`), without caching. Follows CNAMEs, and uses the system resolver
 * for a target outside the server's zones.
 *
 * @throws NOT_FOUND if the record has no address.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer.
 */
export async function resolveCurrentAddress(record: string, server: string, options: ResolveAddressOptions = {}): Promise<string> {
  const resolver = await createResolver(server, options)
  let name = normalizeDnsName(record)
  for (let aliases = 0; aliases <= MAX_ALIASES; aliases++) {
    const [address] = await awaitAnswer(resolver.resolve4(name), name, server)
    if (address) return address
    const [alias] = await awaitAnswer(resolver.resolveCname(name), name, server)
    if (!alias) break
    name = normalizeDnsName(alias)
  }
  const outside = name === normalizeDnsName(record) ? undefined : await lookup(name, 4).catch(() => undefined)
  if (outside) return outside.address
  throw errors.notFound(`${server} has no address for ${record}`, { object: record, next: `check the DNS record on ${server}` })
}

async function createResolver(server: string, { timeoutMs = 2_000 }: ResolveAddressOptions): Promise<Resolver> {
  const { host, port } = parseNameServer(server)
  const address = isIP(host) ? host : (await lookup(host)).address
  // Create a new resolver for each lookup, because a reused resolver may cache answers.
  const resolver = new Resolver({ timeout: timeoutMs, tries: 1 })
  resolver.setServers([formatNameServer(address, port)])
  return resolver
}

/** Returns an empty list if the name or type does not exist, or if the server does not serve the zone. */
async function awaitAnswer(question: Promise<string[]>, name: string, server: string): Promise<string[]> {
  try {
    return await question
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code ?? ''
    if (['ENODATA', 'ENOTFOUND', 'EREFUSED'].includes(code)) return []
    throw errors.trafficUnconfirmed(`the name server ${server} does not answer for ${name}: ${messageOf(error)}`, {
      object: server,
      cause: error,
    })
  }
}

const ADDRESS_TYPES = ['A', 'AAAA'] as const
/** dig's exit code when no server could be reached. */
const DIG_NO_REPLY = 9

interface DigAnswer {
  owner: string
  ttl: number
  type: string
  value: string
}

/**
 * Returns the A, AAAA and CNAME record sets of a name from one server.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer or returns an error.
 */
export async function queryAddressSets(server: string, name: string, signal: AbortSignal): Promise<DnsRecordSet[]> {
  const answers = await runDig(server, name, ADDRESS_TYPES, signal)
  const own = answers.filter(({ owner, type }) => owner === normalizeDnsName(name) && ['A', 'AAAA', 'CNAME'].includes(type))
  return ['A', 'AAAA', 'CNAME'].flatMap((type) => {
    const these = own.filter((answer) => answer.type === type)
    const [first] = these
    // A CNAME appears in the answers to both the A and the AAAA query.
    return first ? [{ type, ttl: first.ttl, values: [...new Set(these.map(({ value }) => value))].sort() }] : []
  })
}

/** Returns the values of one record type for a name. */
async function queryValues(server: string, name: string, type: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, [type], signal)
  return answers.filter((answer) => answer.type === type).map(({ value }) => value)
}

/**
 * Returns the record types of a name that cannot coexist with a CNAME. The list may be incomplete, because some servers give minimal
 * answers to ANY.
 */
export async function queryCnameConflicts(server: string, name: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, ['ANY'], signal)
  const own = answers.filter(({ owner }) => owner === normalizeDnsName(name)).map(({ type }) => type)
  return [...new Set(own)].filter((type) => !['A', 'AAAA', 'CNAME', 'RRSIG', 'NSEC', 'HINFO'].includes(type))
}

/** Queries one server with dig, which shows the TTLs and the response status that the Node.js resolver hides. */
async function runDig(server: string, name: string, types: readonly string[], signal: AbortSignal): Promise<DigAnswer[]> {
  const { host, port } = parseNameServer(server)
  const questions = types.flatMap((type) => [toAbsoluteName(name), type])
  // `-r` ignores the user's .digrc. `+norecurse` returns only the server's own data.
  const args = ['-r', `@${host}`, '-p', String(port), '+time=2', '+tries=2', '+norecurse', '+noall', '+comments', '+answer', ...questions]
  const { stdout, exitCode } = await run({ program: 'dig', args }, { signal, timeoutMs: 20_000, accept: [0, DIG_NO_REPLY] })
  const verdicts = [...stdout.matchAll(/status: ([A-Z]+)/g)].map(([, status]) => status)
  const refused = verdicts.find((verdict) => verdict !== 'NOERROR' && verdict !== 'NXDOMAIN')
  if (refused || exitCode !== 0 || verdicts.length < types.length) {
    throw errors.trafficUnconfirmed(`the name server ${server} ${refused ? `answers ${refused}` : 'does not answer'} for ${name}`, {
      object: server,
      next: `dig @${host} -p ${port} ${name}`,
    })
  }
  return stdout.split('\n').flatMap(parseDigLine)
}

function parseDigLine(line: string): DigAnswer[] {
  const found = /^([^;\s]\S*)\s+(\d+)\s+IN\s+([A-Z]+)\s+(.+)$/.exec(line.trim())
  const [, owner = '', ttl = '', type = '', value = ''] = found ?? []
  return found
    ? [{ owner: normalizeDnsName(owner), ttl: Number(ttl), type, value: type === 'CNAME' || type === 'NS' ? value.toLowerCase() : value }]
    : []
}
