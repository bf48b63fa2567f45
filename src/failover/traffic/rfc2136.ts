/**
 * DNS provider that changes a record with signed dynamic updates (RFC 2136), as supported by BIND 9, Knot and PowerDNS.
 *
 * Each change is a compare-and-set on the server, so that a stale attempt of an older run cannot move the record again.
 */
import type { Rfc2136Config } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import { HoldfastError } from '../../core/errors.ts'
import { listAuthoritativeServers, confirmOnNameServers } from './authoritative.ts'
import { queryAddressSets, queryCnameConflicts } from './dig.ts'
import { normalizeDnsName, recordForAddress } from './names.ts'
import { compareAndSetRecords, testUpdateKey, type UpdateServer } from './nsupdate.ts'
import {
  recordConflictError,
  describeRecordState,
  type DnsDestination,
  runPrecheck,
  oldAnswersUntil,
  type DnsRecordState,
  isSameRecordState,
  secondsSince,
  type DnsProvider,
  type DnsChangeReport,
} from './traffic.ts'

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
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot change ${name}: the server accepted ${describeRecordState(wanted)}, but then had ${describeRecordState(now)}; the old record was put back`,
    {
      object: wanted.record,
      next: 'remove other records of this name: a CNAME must be the only one',
    },
  )
}

async function requireNoCnameConflict(server: string, { record, sets }: DnsRecordState, signal: AbortSignal): Promise<void> {
  if (!sets.some(({ type }) => type === 'CNAME')) return
  const others = await queryCnameConflicts(server, record, signal)
  if (others.length === 0) return
  throw new HoldfastError('SOURCE_UNFIT', `Cannot make ${record} a CNAME: it also has ${others.join(', ')} records; nothing was changed`, {
    object: record,
    next: 'use an address for the site, or another record name',
  })
}

async function resolveUpdateServer({ server, zone, key }: Rfc2136Config): Promise<UpdateServer> {
  return { server, zone, key: { ...key, secret: await resolveSecret(key.secret) } }
}
