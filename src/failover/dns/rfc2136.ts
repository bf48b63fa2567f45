/**
 * DNS provider that changes a record with signed dynamic updates (RFC 2136), as supported by BIND 9, Knot and PowerDNS.
 *
 * Each change is a compare-and-set on the server, so that a stale attempt of an older run cannot move the record again.
 */
import type { Rfc2136Config } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { run } from '../../util/process/run.ts'
import {
  confirmOnNameServers,
  listAuthoritativeServers,
  queryCnameConflicts,
  queryRecordState,
} from './name-servers.ts'
import {
  ADDRESS_RECORD_TYPES,
  describeRecordState,
  type DnsProvider,
  type DnsRecordSet,
  type DnsRecordState,
  type DnsWaitOptions,
  isSameRecordState,
  normalizeDnsName,
  dnsCacheExpiresAt,
  parseNameServer,
  recordConflictError,
  recordForAddress,
  runPrecheck,
  toAbsoluteName,
} from './records.ts'

const CONFIRM_TIMEOUT_MS = 30_000

export function createRfc2136(config: Rfc2136Config): DnsProvider {
  const record = normalizeDnsName(config.record)
  const current = ({ signal }: DnsWaitOptions) => queryRecordState(config.server, record, signal)

  const listServers = async (signal: AbortSignal) =>
    config.servers
      ? [...new Set([config.server, ...config.servers])]
      : listAuthoritativeServers(config.server, config.zone, signal)

  const move: DnsProvider['move'] = async ({ address }, options) => {
    const { signal, timeoutMs = CONFIRM_TIMEOUT_MS } = options
    const { type, value } = recordForAddress(address)
    const target = { record, sets: [{ type, ttl: config.ttl, values: [value] }] }
    const startedAt = performance.now()
    // Lists the servers during the update, which saves time. A failure is thrown only afterwards, so that it cannot
    // prevent the update.
    const servers = listServers(signal)
    servers.catch(() => {})
    const found = await current(options)
    const previous = options.previous ?? found
    const changed =
      !isSameRecordState(found, target) && (await applyChange(config, { found, previous, target }, signal))
    const confirmation = await confirmOnNameServers(await servers, target, {
      signal,
      timeoutMs,
      required: [config.server],
    })
    const cachedUntil = dnsCacheExpiresAt(previous, !isSameRecordState(previous, target))
    return {
      changed,
      previous,
      now: target,
      ...confirmation,
      seconds: secondsSince(startedAt),
      dnsCacheExpiresAt: cachedUntil,
    }
  }

  return {
    current,
    precheck: async ({ signal }) => [
      await runPrecheck(
        'record is served',
        async () => `${record} is ${describeRecordState(await current({ signal }))}`,
      ),
      await runPrecheck('update is allowed', async () => {
        // An update that has only a prerequisite changes nothing, but the server still checks the key.
        await runNsupdate(await resolveUpdateServer(config), config.zone, signal, [
          `prereq yxdomain ${toAbsoluteName(config.zone)}`,
        ])
        return `${config.server} accepts the key ${config.key.name}`
      }),
    ],
    move,
  }
}

/**
 * Changes the record from `previous` to `target`. Returns true if this call made the change, and false if another call
 * had made it.
 */
async function applyChange(
  config: Rfc2136Config,
  { found, previous, target }: Record<'found' | 'previous' | 'target', DnsRecordState>,
  signal: AbortSignal,
): Promise<boolean> {
  const name = `rfc2136 ${found.record} on ${config.server}`
  if (!isSameRecordState(found, previous)) throw recordConflictError(name, previous, found)
  await requireNoCnameConflict(config.server, target, signal)
  const server = await resolveUpdateServer(config)
  const outcome = await compareAndSetRecords(server, found, target.sets, signal)
  const now = await queryRecordState(config.server, target.record, signal)
  if (isSameRecordState(now, target)) return outcome === 'applied'
  if (outcome === 'lost' || now.sets.length > 0)
    throw recordConflictError(name, outcome === 'lost' ? found : target, now)
  // A server silently drops a CNAME if the name has other records. Restore the old records, so that the name keeps an
  // address.
  await compareAndSetRecords(server, now, found.sets, signal)
  throw errors.sourceUnfit(
    `Cannot change ${name}: the server accepted ${describeRecordState(target)}, but then had ${describeRecordState(now)}; the old record was restored`,
    { object: target.record, next: 'remove other records of this name: a CNAME must be the only one' },
  )
}

async function requireNoCnameConflict(
  server: string,
  { record, sets }: DnsRecordState,
  signal: AbortSignal,
): Promise<void> {
  if (!sets.some(({ type }) => type === 'CNAME')) return
  const others = await queryCnameConflicts(server, record, signal)
  if (others.length === 0) return
  throw errors.sourceUnfit(
    `Cannot make ${record} a CNAME: it also has ${others.join(', ')} records; nothing was changed`,
    {
      object: record,
      next: 'use an address for the site, or another record name',
    },
  )
}

async function resolveUpdateServer({ server, zone, key }: Rfc2136Config): Promise<UpdateServer> {
  return { server, zone, key: { ...key, secret: await resolveSecret(key.secret) } }
}

interface UpdateServer {
  server: string
  zone: string
  key: { name: string; algorithm: string; secret: string }
}

/**
 * Atomically replaces the DNS records `from` with `to`. Returns `'applied'` on success. Returns `'lost'` and changes
 * nothing if the server's records no longer equal `from`, because a concurrent update won the race.
 */
export async function compareAndSetRecords(
  target: UpdateServer,
  from: DnsRecordState,
  to: DnsRecordSet[],
  signal: AbortSignal,
): Promise<'applied' | 'lost'> {
  const name = toAbsoluteName(from.record)
  return runNsupdate(target, from.record, signal, [
    ...ADDRESS_RECORD_TYPES.flatMap((type) => prerequisites(name, type, from.sets)),
    ...from.sets.map(({ type }) => `update delete ${name} ${type}`),
    ...to.flatMap(({ type, ttl, values }) => values.map((value) => `update add ${name} ${ttl ?? 0} ${type} ${value}`)),
  ])
}

// The server compares all `yxrrset` values of a type as one set, so the prerequisite holds only for exactly these
// values.
function prerequisites(name: string, type: string, sets: DnsRecordSet[]): string[] {
  const set = sets.find((candidate) => candidate.type === type)
  return set ? set.values.map((value) => `prereq yxrrset ${name} ${type} ${value}`) : [`prereq nxrrset ${name} ${type}`]
}

async function runNsupdate(
  target: UpdateServer,
  record: string,
  signal: AbortSignal,
  lines: string[],
): Promise<'applied' | 'lost'> {
  const { host, port } = parseNameServer(target.server)
  const { name, algorithm, secret } = validateKey(target.key)
  // Pass the key on stdin, because other users could read arguments and key files.
  const key = `key ${algorithm}:${toAbsoluteName(name)} ${secret}`
  const change = [`server ${host} ${port}`, `zone ${toAbsoluteName(target.zone)}`, ...lines]
  for (const line of change)
    if (/[\n\r;"]/.test(line)) throw errors.configInvalid(`Cannot use "${line}" in a DNS update`, { object: record })
  // `-v` uses TCP, so that a lost packet does not cause a second update.
  const { exitCode, stderr } = await run(
    { program: 'nsupdate', args: ['-v', '-t', '10'], stdin: [key, ...change, 'send', 'quit', ''].join('\n') },
    { signal, timeoutMs: 30_000, accept: [0, 1, 2] },
  )
  if (exitCode === 0) return 'applied'
  const message = stderr.replaceAll(secret, '***').trim().split('\n').slice(-3).join('; ')
  if (/[NY]XRRSET|[NY]XDOMAIN/.test(message)) return 'lost'
  throw translateNsupdateError(message, target, record)
}

/** Rejects a malformed key before nsupdate sees it, because nsupdate would print the secret in its error message. */
function validateKey(key: UpdateServer['key']): UpdateServer['key'] {
  const problem = (reason: string) => errors.configInvalid(`the DNS update key ${reason}`, { object: 'traffic.key' })
  if (!/^[\w.-]+$/.test(key.name)) throw problem(`"${key.name}" has an invalid name`)
  if (!/^hmac-[a-z0-9-]+$/.test(key.algorithm))
    throw problem(`${key.name} has the unknown algorithm "${key.algorithm}"; use hmac-sha256`)
  const secret = key.secret.trim()
  if (!/^[A-Za-z0-9+/]+={0,2}$/.test(secret) || secret.length % 4 !== 0)
    throw problem(`${key.name} is not base64; copy the secret as tsig-keygen printed it`)
  return { ...key, secret }
}

function translateNsupdateError(message: string, { server, zone, key }: UpdateServer, record: string): HoldfastError {
  const describe = (problem: string) => `the name server ${server} ${problem} (${message})`
  const denied = (problem: string, next: string) => errors.trafficDenied(describe(problem), { object: record, next })
  if (/BADTIME/.test(message))
    return denied('rejects the update, because its clock differs from the local clock', 'correct both clocks')
  if (/BADKEY|BADSIG|BADTRUNC|TSIG error/.test(message))
    return denied(
      `does not know the key ${key.name}, or has a different secret for it`,
      `compare name, algorithm and secret of the key ${key.name} with those on ${server}`,
    )
  if (/REFUSED/.test(message))
    return denied(
      `does not let the key ${key.name} change ${record}`,
      `allow it on the name server, with allow-update or update-policy of the zone ${zone}`,
    )
  if (/NOTAUTH/.test(message))
    return errors.configInvalid(describe(`is not the primary of the zone ${zone}`), {
      object: record,
      next: `set server to the primary name server of ${zone}`,
    })
  if (/NOTZONE/.test(message))
    return errors.configInvalid(`${record} is not in the zone ${zone} (${message})`, { object: record })
  return errors.trafficUnconfirmed(`the name server ${server} did not answer the update of ${record}: ${message}`, {
    object: record,
    next: `check that ${server} runs, and can be reached by TCP`,
  })
}
