/** Queries name servers directly, and confirms that the authoritative servers of a zone return a changed record. */
import { lookup } from 'node:dns/promises'
import { isIP } from 'node:net'
import { errors, messageOf } from '../../core/errors.ts'
import { run } from '../../util/process/run.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import {
  ADDRESS_RECORD_TYPES,
  describeRecordState,
  type DnsConfirmation,
  type DnsRecordState,
  formatNameServer,
  isSameRecordState,
  normalizeDnsName,
  parseNameServer,
  toAbsoluteName,
} from './records.ts'

/** Number of consecutive failed queries after which a server counts as down. */
const MAX_QUERY_FAILURES = 3
/**
 * A failed query that took longer has had no answer to either of its two questions. The server then counts as down at
 * once.
 */
const SILENT_AFTER_MS = 3_500

/** Returns the primary name server and every resolvable NS of the zone, as `address:port` without duplicates. */
export async function listAuthoritativeServers(primary: string, zone: string, signal: AbortSignal): Promise<string[]> {
  const { host } = parseNameServer(primary)
  const ownAddress = isIP(host) ? host : ((await lookup(host).catch(() => undefined))?.address ?? host)
  const addresses = new Set<string>()
  for (const name of await queryValues(primary, zone, 'NS', signal)) {
    for (const address of await resolveNameServer(primary, name, signal)) addresses.add(address)
  }
  // The zone may also list the primary, implicitly on port 53. Query it only once, at its configured address.
  addresses.delete(ownAddress)
  return [primary, ...[...addresses].map((address) => formatNameServer(address, 53))]
}

/**
 * Resolves the host name of a name server to IPv4 addresses. Asks the zone's primary server first, because the system
 * resolver may be down during a disaster.
 */
async function resolveNameServer(primary: string, name: string, signal: AbortSignal): Promise<string[]> {
  const inZone = await queryValues(primary, name, 'A', signal).catch(() => [])
  if (inZone.length > 0) return inZone
  const found = await lookup(name, { all: true, family: 4 }).catch(() => [])
  return found.map(({ address }) => address)
}

/**
 * Polls the name servers until each returns the DNS records in `target`. An unreachable server is skipped unless it is
 * listed in `required`, because a server that does not answer cannot send clients to the old site.
 *
 * @throws TRAFFIC_UNCONFIRMED after `timeoutMs`.
 */
export async function confirmOnNameServers(
  servers: string[],
  target: DnsRecordState,
  { signal, timeoutMs, required }: { signal: AbortSignal; timeoutMs: number; required: string[] },
): Promise<DnsConfirmation> {
  // Holds the servers that have not confirmed yet, with their consecutive failures and their last answer or error.
  const pending = new Map(servers.map((server) => [server, { failures: 0, problem: `${server} does not answer` }]))
  const poll = async (server: string, failures: number) => {
    const startedAt = performance.now()
    try {
      const state = await queryRecordState(server, target.record, signal, 1)
      if (isSameRecordState(state, target)) pending.delete(server)
      else pending.set(server, { failures: 0, problem: `${server} returns ${describeRecordState(state)}` })
    } catch (error) {
      if (signal.aborted) throw error
      const isSilent = performance.now() - startedAt > SILENT_AFTER_MS
      pending.set(server, { failures: isSilent ? MAX_QUERY_FAILURES : failures + 1, problem: messageOf(error) })
    }
  }
  const pollAll = async () => {
    await Promise.all([...pending].map(([server, { failures }]) => poll(server, failures)))
    return [...pending].every(([server, { failures }]) => failures >= MAX_QUERY_FAILURES && !required.includes(server))
  }

  const isSettled = await becomesTrue(pollAll, {
    timeoutMs,
    everyMs: 200,
    label: `${target.record} on its name servers`,
    signal,
  })
  const confirmedBy = servers.filter((server) => !pending.has(server))
  if (isSettled) return { confirmedBy, silent: [...pending.keys()] }
  const problems = [...pending.values()].map(({ problem }) => problem).join('; ')
  const message = `${target.record} is not ${describeRecordState(target)} on all name servers after ${timeoutMs / 1000} s: ${problems}`
  throw errors.trafficUnconfirmed(message, { object: target.record, details: { confirmedBy } })
}

/** dig's exit code when no server could be reached. */
const DIG_NO_REPLY = 9

/**
 * Returns the A, AAAA and CNAME record sets of a name from one server.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer or returns an error.
 */
export async function queryRecordState(
  server: string,
  record: string,
  signal: AbortSignal,
  tries?: number,
): Promise<DnsRecordState> {
  const answers = await runDig(server, record, ['A', 'AAAA'], signal, tries)
  const sets = ADDRESS_RECORD_TYPES.flatMap((type) => {
    const own = answers.filter((answer) => answer.owner === normalizeDnsName(record) && answer.type === type)
    // A CNAME appears in the answers to both the A and the AAAA query.
    return own[0] ? [{ type, ttl: own[0].ttl, values: [...new Set(own.map(({ value }) => value))].sort() }] : []
  })
  return { record, sets }
}

/** Returns the values of one record type for a name. */
async function queryValues(server: string, name: string, type: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, [type], signal)
  return answers.filter((answer) => answer.type === type).map(({ value }) => value)
}

/**
 * Returns the record types of a name that cannot coexist with a CNAME. The list may be incomplete, because some servers
 * give minimal answers to ANY.
 */
export async function queryCnameConflicts(server: string, name: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, ['ANY'], signal)
  const own = answers.filter(({ owner }) => owner === normalizeDnsName(name)).map(({ type }) => type)
  return [...new Set(own)].filter((type) => !['A', 'AAAA', 'CNAME', 'RRSIG', 'NSEC', 'HINFO'].includes(type))
}

/** Queries one server with dig, which shows the TTLs and the response status that the Node.js resolver hides. */
async function runDig(server: string, name: string, types: readonly string[], signal: AbortSignal, tries = 2) {
  const { host, port } = parseNameServer(server)
  const questions = types.flatMap((type) => [toAbsoluteName(name), type])
  // `-r` ignores the user's .digrc. `+norecurse` returns only the server's own data.
  const args = [
    '-r',
    `@${host}`,
    '-p',
    String(port),
    '+time=2',
    `+tries=${tries}`,
    '+norecurse',
    '+noall',
    '+comments',
    '+answer',
    ...questions,
  ]
  const { stdout, exitCode } = await run(
    { program: 'dig', args },
    { signal, timeoutMs: 20_000, accept: [0, DIG_NO_REPLY] },
  )
  const statuses = [...stdout.matchAll(/status: ([A-Z]+)/g)].map(([, status]) => status)
  const refused = statuses.find((status) => status !== 'NOERROR' && status !== 'NXDOMAIN')
  if (refused || exitCode !== 0 || statuses.length < types.length) {
    throw errors.trafficUnconfirmed(
      `the name server ${server} ${refused ? `answers ${refused}` : 'does not answer'} for ${name}`,
      {
        object: server,
        next: `dig @${host} -p ${port} ${name}`,
      },
    )
  }
  return stdout.split('\n').flatMap((line) => {
    const [, owner, ttl, type = '', value = ''] = /^([^;\s]\S*)\s+(\d+)\s+IN\s+([A-Z]+)\s+(.+)$/.exec(line.trim()) ?? []
    if (!owner) return []
    return [
      {
        owner: normalizeDnsName(owner),
        ttl: Number(ttl),
        type,
        value: ['CNAME', 'NS'].includes(type) ? value.toLowerCase() : value,
      },
    ]
  })
}
