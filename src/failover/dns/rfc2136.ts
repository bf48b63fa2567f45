/**
 * DNS provider that changes a record with signed dynamic updates (RFC 2136), as supported by BIND 9, Knot and PowerDNS.
 *
 * Each change is a compare-and-set on the server, so that a stale attempt of an older run cannot move the record again.
 */
import type { Rfc2136Config } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { confirmOnNameServers, listAuthoritativeServers, queryAddressSets, queryCnameConflicts } from './name-servers.ts'
import {
  describeRecordState,
  type DnsChangeReport,
  type DnsDestination,
  type DnsProvider,
  type DnsRecordSet,
  type DnsRecordState,
  isSameRecordState,
  normalizeDnsName,
  oldAnswersUntil,
  parseNameServer,
  recordConflictError,
  recordForAddress,
  runPrecheck,
  secondsSince,
  toAbsoluteName,
} from './records.ts'

const CONFIRM_TIMEOUT_MS = 30_000

interface RecordChangeRequest {
  wanted: DnsRecordState
  expected?: DnsRecordState | undefined
  signal: AbortSignal
  timeoutMs?: number | undefined
}

export function createRfc2136(config: Rfc2136Config): DnsProvider {
  const record = normalizeDnsName(config.record)
  const name = `rfc2136 ${record} on ${config.server}`
  const wantedFor = ({ address }: DnsDestination): DnsRecordState => {
    const { type, value } = recordForAddress(address)
    return { record, sets: [{ type, ttl: config.ttl, values: [value] }] }
  }
  const current: DnsProvider['current'] = async ({ signal }) => ({ record, sets: await queryAddressSets(config.server, record, signal) })
  const confirm = async (
    wanted: DnsRecordState,
    { signal, timeoutMs = CONFIRM_TIMEOUT_MS }: { signal: AbortSignal; timeoutMs?: number | undefined },
  ) => {
    const servers = config.servers
      ? [...new Set([config.server, ...config.servers])]
      : await listAuthoritativeServers(config.server, config.zone, signal)
    return confirmOnNameServers(servers, wanted, { signal, timeoutMs, required: [config.server] })
  }
  const change = async (request: RecordChangeRequest): Promise<DnsChangeReport> => {
    const startedAt = performance.now()
    const found = await current(request)
    const changed = isSameRecordState(found, request.wanted) ? false : await applyChange(config, name, found, request)
    const previous = request.expected ?? found
    const confirmation = await confirm(request.wanted, request)
    const old = oldAnswersUntil(previous, !isSameRecordState(previous, request.wanted))
    return { changed, previous, now: request.wanted, ...confirmation, seconds: secondsSince(startedAt), oldAnswersUntil: old }
  }
  return {
    name,
    current,
    precheck: async ({ signal }) => [
      await runPrecheck('record is served', async () => `${record} is ${describeRecordState(await current({ signal }))}`),
      await runPrecheck('update is allowed', async () => {
        await testUpdateKey(await resolveUpdateServer(config), signal)
        return `${config.server} accepts the key ${config.key.name}`
      }),
    ],
    move: (to, { previous, ...options }) => change({ wanted: wantedFor(to), expected: previous, ...options }),
    confirm: (to, options) => confirm(wantedFor(to), options),
    undo: (previous, options) => change({ wanted: previous, ...options }),
  }
}

/** Applies the change. Returns true if this call made it, and false if another call had made the same change. */
async function applyChange(
  config: Rfc2136Config,
  name: string,
  found: DnsRecordState,
  { wanted, expected, signal }: RecordChangeRequest,
): Promise<boolean> {
  if (expected && !isSameRecordState(found, expected)) throw recordConflictError(name, expected, found)
  await requireNoCnameConflict(config.server, wanted, signal)
  const server = await resolveUpdateServer(config)
  const outcome = await compareAndSetRecords(server, found, wanted.sets, signal)
  const now: DnsRecordState = { record: wanted.record, sets: await queryAddressSets(config.server, wanted.record, signal) }
  if (isSameRecordState(now, wanted)) return outcome === 'applied'
  if (outcome === 'lost' || now.sets.length > 0) throw recordConflictError(name, outcome === 'lost' ? found : wanted, now)
  // A server silently drops a CNAME if the name has other records. Restore the old records, so that the name keeps an address.
  await compareAndSetRecords(server, now, found.sets, signal)
  throw errors.sourceUnfit(
    `Cannot change ${name}: the server accepted ${describeRecordState(wanted)}, but then had ${describeRecordState(now)}; the old record was put back`,
    { object: wanted.record, next: 'remove other records of this name: a CNAME must be the only one' },
  )
}

async function requireNoCnameConflict(server: string, { record, sets }: DnsRecordState, signal: AbortSignal): Promise<void> {
  if (!sets.some(({ type }) => type === 'CNAME')) return
  const others = await queryCnameConflicts(server, record, signal)
  if (others.length === 0) return
  throw errors.sourceUnfit(`Cannot make ${record} a CNAME: it also has ${others.join(', ')} records; nothing was changed`, {
    object: record,
    next: 'use an address for the site, or another record name',
  })
}

async function resolveUpdateServer({ server, zone, key }: Rfc2136Config): Promise<UpdateServer> {
  return { server, zone, key: { ...key, secret: await resolveSecret(key.secret) } }
}

export interface UpdateServer {
  server: string
  zone: string
  key: { name: string; algorithm: string; secret: string }
}

const ADDRESS_RECORD_TYPES = ['A', 'AAAA', 'CNAME']

/** Atomically replaces the record sets if they still equal `from`. Returns `lost` and changes nothing if they differ. */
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

/** Throws if the server rejects updates with this key. Sends an update that has only a prerequisite and changes nothing. */
async function testUpdateKey(target: UpdateServer, signal: AbortSignal): Promise<void> {
  await runNsupdate(target, target.zone, signal, [`prereq yxdomain ${toAbsoluteName(target.zone)}`])
}

// The server compares all `yxrrset` values of a type as one set, so the prerequisite holds only for exactly these values.
function prerequisites(name: string, type: string, sets: DnsRecordSet[]): string[] {
  const set = sets.find((one) => one.type === type)
  return set ? set.values.map((value) => `prereq yxrrset ${name} ${type} ${value}`) : [`prereq nxrrset ${name} ${type}`]
}

async function runNsupdate(target: UpdateServer, record: string, signal: AbortSignal, lines: string[]): Promise<'applied' | 'lost'> {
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
  const problem = (what: string) => errors.configInvalid(`the DNS update key ${what}`, { object: 'traffic.key' })
  if (!/^[\w.-]+$/.test(key.name)) throw problem(`"${key.name}" has an invalid name`)
  if (!/^hmac-[a-z0-9-]+$/.test(key.algorithm)) throw problem(`${key.name} has the unknown algorithm "${key.algorithm}"; use hmac-sha256`)
  const secret = key.secret.trim()
  if (!/^[A-Za-z0-9+/]+={0,2}$/.test(secret) || secret.length % 4 !== 0)
    throw problem(`${key.name} is not base64; copy the secret as tsig-keygen printed it`)
  return { ...key, secret }
}

function translateNsupdateError(message: string, { server, zone, key }: UpdateServer, record: string): HoldfastError {
  const at = `the name server ${server}`
  if (/BADTIME/.test(message))
    return errors.trafficDenied(`${at} rejects the update, because its clock differs from that of this machine (${message})`, {
      object: record,
      next: 'correct both clocks',
    })
  if (/BADKEY|BADSIG|BADTRUNC|TSIG error/.test(message)) {
    return errors.trafficDenied(`${at} does not know the key ${key.name}, or has a different secret for it (${message})`, {
      object: record,
      next: `compare name, algorithm and secret of the key ${key.name} with those on ${server}`,
    })
  }
  if (/REFUSED/.test(message))
    return errors.trafficDenied(`${at} does not let the key ${key.name} change ${record} (${message})`, {
      object: record,
      next: `allow it on the name server, with allow-update or update-policy of the zone ${zone}`,
    })
  if (/NOTAUTH/.test(message))
    return errors.configInvalid(`${at} is not the primary of the zone ${zone} (${message})`, {
      object: record,
      next: `set server to the primary name server of ${zone}`,
    })
  if (/NOTZONE/.test(message)) return errors.configInvalid(`${record} is not in the zone ${zone} (${message})`, { object: record })
  return errors.trafficUnconfirmed(`${at} did not answer the update of ${record}: ${message}`, {
    object: record,
    next: `check that ${server} runs, and can be reached by TCP`,
  })
}
