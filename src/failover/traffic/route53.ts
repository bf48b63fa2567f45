/**
 * DNS provider for Amazon Route 53. It submits one change batch, waits for INSYNC and reads the record back.
 *
 * Route 53 has no conditional UPSERT, so an existing set is compared just before it is changed. Route 53 checks CREATE and DELETE itself.
 */
import type { Route53Config } from '../../config/schema.ts'
import { confirmOnNameServers } from './authoritative.ts'
import { normalizeDnsName } from './names.ts'
import { type AddressSet, buildChangeBatch, toRoute53Sets, areSetsEqual, toRecordState, buildTargetSets } from './record-sets.ts'
import { type Route53Api, createRoute53Api } from './route53-api.ts'
import {
  type DnsConfirmation,
  recordConflictError,
  describeRecordState,
  runPrecheck,
  oldAnswersUntil,
  type DnsRecordState,
  secondsSince,
  type DnsProvider,
  type DnsChangeReport,
} from './traffic.ts'

const CONFIRM_TIMEOUT_MS = 180_000

interface WaitOptions {
  signal: AbortSignal
  timeoutMs?: number | undefined
}
interface RecordChangeRequest extends WaitOptions {
  wanted: AddressSet[]
  found: AddressSet[]
  expected?: DnsRecordState | undefined
}

export function createRoute53(config: Route53Config): DnsProvider {
  const record = normalizeDnsName(config.record)
  const name = `route53 ${record} in zone ${config.zone}`
  const api = createRoute53Api(config)
  const current: DnsProvider['current'] = async ({ signal }) => toRecordState(record, await api.list(signal))

  const change = async ({ wanted, found, expected, ...limits }: RecordChangeRequest): Promise<DnsChangeReport> => {
    const startedAt = performance.now()
    const previous = expected ?? toRecordState(record, found)
    const changed = !areSetsEqual(found, wanted)
    if (changed && expected && !areSetsEqual(found, toRoute53Sets(expected)))
      throw recordConflictError(name, expected, toRecordState(record, found))
    // The change ID of an interrupted attempt is lost. Submit the same change again to get an ID to wait for.
    const changes = changed || !areSetsEqual(toRoute53Sets(previous), wanted) ? buildChangeBatch(found, wanted) : []
    const insync = changes.length > 0 ? await submitAndAwaitInsync(api, changes, limits) : []
    const confirmation = await readBack(config, api, name, wanted, limits)
    const old = oldAnswersUntil(previous, !areSetsEqual(toRoute53Sets(previous), wanted))
    const confirmedBy = [...insync, ...confirmation.confirmedBy]
    return {
      changed,
      previous,
      now: toRecordState(record, wanted),
      confirmedBy,
      silent: confirmation.silent,
      seconds: secondsSince(startedAt),
      oldAnswersUntil: old,
    }
  }

  return {
    name,
    current,
    precheck: async ({ signal }) => [
      await runPrecheck('record can be read', async () => `${record} is ${describeRecordState(await current({ signal }))}`),
    ],
    move: async (to, { previous, ...limits }) => {
      const found = await api.list(limits.signal)
      return change({
        wanted: buildTargetSets(config, to, previous ? toRoute53Sets(previous) : found),
        found,
        expected: previous,
        ...limits,
      })
    },
    confirm: async (to, limits) => {
      const found = await api.list(limits.signal)
      return readBack(config, api, name, buildTargetSets(config, to, found), limits)
    },
    undo: async (previous, { expected, ...limits }) =>
      change({ wanted: toRoute53Sets(previous), found: await api.list(limits.signal), expected, ...limits }),
  }
}

async function submitAndAwaitInsync(
  api: Route53Api,
  changes: ReturnType<typeof buildChangeBatch>,
  { signal, timeoutMs = CONFIRM_TIMEOUT_MS }: WaitOptions,
): Promise<string[]> {
  const id = await api.change(changes, signal)
  await api.awaitInsync(id, { signal, timeoutMs })
  return ['route53 INSYNC']
}

async function readBack(
  config: Route53Config,
  api: Route53Api,
  name: string,
  wanted: AddressSet[],
  limits: WaitOptions,
): Promise<DnsConfirmation> {
  const found = await api.list(limits.signal)
  const record = normalizeDnsName(config.record)
  if (!areSetsEqual(found, wanted)) throw recordConflictError(name, toRecordState(record, wanted), toRecordState(record, found))
  const asked = await confirmOnPublicServers(config, api, toRecordState(record, wanted), limits)
  return { confirmedBy: ['route53 record set', ...asked.confirmedBy], silent: asked.silent }
}

/**
 * Confirms the record on the zone's public name servers. Skips aliases and sets with a routing policy, because their DNS answers can differ
 * from the set.
 */
async function confirmOnPublicServers(
  config: Route53Config,
  api: Route53Api,
  wanted: DnsRecordState,
  { signal, timeoutMs = CONFIRM_TIMEOUT_MS }: WaitOptions,
): Promise<DnsConfirmation> {
  const plain = config.recordType !== 'ALIAS' && config.setIdentifier === undefined && !wanted.sets.some(({ ttl }) => ttl === undefined)
  // A custom endpoint is an API without name servers.
  const servers = plain && !config.endpoint ? await api.publicServers(signal) : []
  return confirmOnNameServers(servers, wanted, { signal, timeoutMs, required: [] })
}
