/**
 * Exports the settings, schedules and workflow histories of a namespace. An incremental backup reuses the base's bundles of closed runs.
 */
import { Readable } from 'node:stream'
import { createOmissions, excludedBy } from '../../core/omissions.ts'
import { canonicalBytes, blake3Hex } from '../../repository/catalog/signing.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import { requireManifestPart, sumFacts } from '../kit/manifest.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  type BundleLimits,
  type HistoryCoverage,
  indexPart,
  type RunGroup,
  SETTINGS_PARTS,
  storeBundles,
  type StoredBundles,
  sumBundles,
} from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import {
  type ExecutionInfo,
  type NamespaceEndpoint,
  type NamespaceSession,
  withNamespaceSession,
} from '../../temporal/namespace-session.ts'
import { CLOSED_STATUSES, fetchHistory, type FetchedHistory } from './history.ts'
import { mapOrdered } from '../../process/concurrency.ts'
import { summarizeNamespace, readSearchAttributes, readNamespace } from './namespace.ts'
import { hashScheduleDefinition, isPaused, readSchedules } from './schedules.ts'

/** Keeps a bundle quick to read, while a million runs need only hundreds of objects. */
export const DEFAULT_BUNDLE_LIMITS: BundleLimits = { histories: 2000, bytes: 32 * 1024 * 1024 }

interface ExportState {
  session: NamespaceSession
  config: TemporalSourceConfig
  context: DriverContext
  sink: ArtifactSink
  limits: BundleLimits
  /** Number of runs that were deleted after being listed and before their history was fetched. */
  gone: number
  fetched: number
}

export interface NamespaceBackupOptions {
  config: TemporalSourceConfig
  place: NamespaceEndpoint
  limits?: BundleLimits
}

export async function backUpNamespace(
  { config, place, limits = DEFAULT_BUNDLE_LIMITS }: NamespaceBackupOptions,
  context: DriverContext,
  { kind, base }: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const time = new Date().toISOString()
  try {
    return await withNamespaceSession(place, context.signal, async (session) => {
      const work: ExportState = { session, config, context, sink, limits, gone: 0, fetched: 0 }
      context.onProgress({ phase: 'namespace' })
      const settings = await exportSettings(work)
      const runs = await exportRuns(work, kind === 'incremental' ? base : undefined)
      const omissions = createOmissions()
      omissions.add({ cause: 'vanished', reason: 'runs that the retention of the namespace deleted during the backup' }, [], work.gone)
      for (const state of ['open', 'closed'] as const)
        if (!config.histories[state]) omissions.add(excludedBy('histories'), [`${state} runs`])
      const artifacts = [...settings.artifacts, ...runs.taken, ...runs.stored]
      const total = (count: (artifact: Artifact) => number, of = artifacts) => of.reduce((sum, artifact) => sum + count(artifact), 0)
      return {
        artifacts,
        consistency: { time, ...runs.extent },
        inventory: { ...settings.inventory, ...buildRunInventory(config, runs.extent) },
        counts: { schedules: sumFacts(settings.inventory, 'schedules', 'schedules') },
        sizeBytes: total(({ plainBytes = 0 }) => plainBytes),
        storedBytes: total(({ storedBytes }) => storedBytes, [...settings.artifacts, ...runs.stored]),
        fileCount: artifacts.length,
        warnings: [],
        omissions: omissions.list(),
      }
    })
  } catch (error) {
    throw context.signal.aborted ? errors.cancelled('the export was cancelled', { object: place.namespace, cause: error }) : error
  }
}

async function exportSettings({ session, sink }: ExportState): Promise<{ artifacts: Artifact[]; inventory: Inventory }> {
  const namespace = await readNamespace(session)
  const attributes = await readSearchAttributes(session)
  const json = (value: unknown) => Buffer.from(JSON.stringify(value, null, 2))
  const digests: string[] = []
  let paused = 0
  async function* lines(): AsyncGenerator<string> {
    for await (const record of readSchedules(session)) {
      digests.push(hashScheduleDefinition(record))
      if (isPaused(record)) paused += 1
      yield `${JSON.stringify(record)}\n`
    }
  }
  const artifacts = [
    await sink.storeBytes({ ...SETTINGS_PARTS.namespace, bytes: json(namespace) }),
    await sink.storeBytes({ ...SETTINGS_PARTS.attributes, bytes: json(attributes) }),
    await sink.storeStream({ ...SETTINGS_PARTS.schedules, stream: Readable.from(encodeLines(lines()), { objectMode: false }) }),
  ]
  const schedules = { schedules: digests.length, paused, digest: blake3Hex(canonicalBytes(digests.sort())) }
  return { artifacts, inventory: { namespace: summarizeNamespace(namespace), 'search attributes': attributes, schedules } }
}

async function* encodeLines(lines: AsyncIterable<string>): AsyncGenerator<Buffer> {
  for await (const line of lines) yield Buffer.from(line)
}

interface ExportedRuns {
  taken: Artifact[]
  stored: Artifact[]
  extent: HistoryCoverage
}

const queryAnyStatus = (statuses: readonly string[]): string =>
  `(${statuses.map((status) => `ExecutionStatus = "${status}"`).join(' OR ')})`
const queryOtherStatuses = (statuses: readonly string[]): string => statuses.map((status) => `ExecutionStatus != "${status}"`).join(' AND ')

/**
 * Exports open runs before closed runs, so that a run that closes in between is exported twice instead of missed. `CloseTime` filters
 * always come with a status filter, because on SQLite they also match runs without a close time.
 */
async function exportRuns(work: ExportState, base: Manifest | undefined): Promise<ExportedRuns> {
  const { histories } = work.config
  const before = base && (base.consistency as Partial<HistoryCoverage>)
  const reused = base && histories.closed && before?.bundles ? selectReusableBundles(base, before.bundles) : { artifacts: [], bundles: {} }
  const stored: StoredBundles[] = []
  const store = async (group: RunGroup, query: string) => {
    const from = Object.keys(reused.bundles).filter((part) => part.startsWith(`${group}/`)).length + 1
    stored.push(await storeBundles(work.sink, group, fetchHistories(work, group, query), work.limits, from))
  }
  if (histories.open) await store('open', queryOtherStatuses(CLOSED_STATUSES))
  const since = before?.through
  const through = histories.closed ? await findSettledTime(work, since) : undefined
  if (histories.closed) {
    const recent = through === undefined ? '' : ` AND CloseTime >= "${through}"`
    await store('recent', `${queryAnyStatus(CLOSED_STATUSES)}${recent}`)
    const from = since === undefined ? '' : ` AND CloseTime >= "${since}"`
    if (through !== undefined) await store('closed', `${queryAnyStatus(CLOSED_STATUSES)} AND CloseTime < "${through}"${from}`)
  }
  return {
    taken: reused.artifacts,
    stored: stored.flatMap(({ artifacts }) => artifacts),
    extent: {
      ...(through !== undefined && { through }),
      bundles: Object.assign({}, reused.bundles, ...stored.map(({ bundles }) => bundles)),
    },
  }
}

/** Returns the base's bundles of closed runs. They never change, so the new backup reuses them. */
function selectReusableBundles(base: Manifest, bundles: HistoryCoverage['bundles']): StoredBundles {
  const settled = Object.entries(bundles).filter(([, { group }]) => group === 'closed')
  return {
    bundles: Object.fromEntries(settled),
    artifacts: settled.flatMap(([part]) => [requireManifestPart(base, part), requireManifestPart(base, indexPart(part))]),
  }
}

/**
 * Returns the time before which all closed runs are assumed to be listed. It is derived from the newest close time in the list, because the
 * worker's clock may differ from the server's.
 */
async function findSettledTime(work: ExportState, since: string | undefined): Promise<string | undefined> {
  const { executions } = await listPage(work.session, queryAnyStatus(CLOSED_STATUSES), new Uint8Array())
  const newest = Math.max(
    ...executions.map(({ closeTime }) => Number(closeTime?.seconds ?? 0) * 1000 + Math.floor((closeTime?.nanos ?? 0) / 1e6)),
  )
  if (executions.length === 0) return since
  const settled = new Date(newest - parseDurationSeconds(work.config.settle) * 1000).toISOString()
  return since !== undefined && since > settled ? since : settled
}

const listPage = ({ ask, namespace }: NamespaceSession, query: string, nextPageToken: Uint8Array) =>
  ask(({ workflowService }) => workflowService.listWorkflowExecutions({ namespace, query, pageSize: 1000, nextPageToken }))

async function* listRuns(session: NamespaceSession, query: string): AsyncGenerator<ExecutionInfo> {
  let nextPageToken: Uint8Array = new Uint8Array()
  do {
    const page = await listPage(session, query, nextPageToken)
    yield* page.executions
    nextPageToken = page.nextPageToken
  } while (nextPageToken.length > 0)
}

/** Limit on the total size of the histories fetched concurrently. It leaves room for one history of the maximum size. */
const MAX_IN_FLIGHT_BYTES = 64 * 1024 * 1024

async function* fetchHistories(work: ExportState, group: RunGroup, query: string): AsyncGenerator<FetchedHistory> {
  const { session, context, config } = work
  const weight = ({ historySizeBytes }: ExecutionInfo) => Number(historySizeBytes ?? 0)
  const how = { width: config.concurrency, weight, most: MAX_IN_FLIGHT_BYTES }
  for await (const history of mapOrdered(listRuns(session, query), how, (info) => fetchHistory(session, info))) {
    if (!history) work.gone += 1
    else {
      work.fetched += 1
      if (work.fetched % 50 === 1) context.onProgress({ phase: `${group} runs`, parts: work.fetched })
      yield history
    }
  }
}

function buildRunInventory({ histories }: TemporalSourceConfig, { bundles }: HistoryCoverage): Inventory {
  return {
    ...(histories.open && { 'open runs': sumBundles(bundles, ['open']) }),
    ...(histories.closed && { 'closed runs': sumBundles(bundles, ['closed', 'recent']) }),
  }
}
