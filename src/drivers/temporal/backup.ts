/**
 * Exports the settings, schedules and workflow histories of a namespace. An incremental backup reuses the histories of
 * closed runs that its base backup stored.
 */
import { Readable } from 'node:stream'
import { messageOf } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { createOmissions, excludedBy } from '../../core/points/omissions.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import { mapOrdered } from '../../util/concurrency/parallel.ts'
import { run } from '../../util/process/run.ts'
import { type ExecutionInfo, type NamespaceSession, paginate } from './source-namespace.ts'
import type { BackupJob, PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { noteCheck, warningCheck } from '../../driver-kit/checks.ts'
import {
  getBundleArtifacts,
  type HistoryCoverage,
  RUN_CATEGORIES,
  type RunGroup,
  SETTINGS_PARTS,
  storeBundles,
  sumBundles,
  sumPlainBytes,
} from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import { CLOSED_STATUSES, type FetchedHistory, fetchHistory } from './history.ts'
import {
  readNamespace,
  readSearchAttributes,
  summarizeNamespace,
  type TemporalJob,
  withLiveNamespace,
} from './namespace.ts'
import { hashSchedule, isPaused, readSchedules, summarizeSchedules } from './schedules.ts'

type TemporalBackupJob = BackupJob<TemporalSourceConfig>

/**
 * Maximum total size in bytes of the workflow histories that are downloaded at the same time. It is large enough for
 * the largest history that Temporal allows.
 */
const MAX_IN_FLIGHT_BYTES = 64 * 1024 * 1024

const IS_CLOSED = `(${CLOSED_STATUSES.map((status) => `ExecutionStatus = "${status}"`).join(' OR ')})`
const IS_OPEN = CLOSED_STATUSES.map((status) => `ExecutionStatus != "${status}"`).join(' AND ')

export function backup(job: TemporalBackupJob): Promise<BackupOutput> {
  const time = new Date().toISOString()
  return withLiveNamespace(job, async (session) => {
    job.onProgress({ phase: 'namespace' })
    const settings = await exportSettings(job, session)
    const { reused, stored, vanished, ...coverage } = await exportRuns(job, session)
    const inventory: Inventory = settings.inventory
    const omissions = createOmissions()
    omissions.add(
      {
        id: 'expired-runs',
        cause: 'vanished',
        reason: 'runs that the namespace retention policy deleted during the backup',
      },
      [],
      vanished,
    )
    for (const { state, name, groups } of RUN_CATEGORIES) {
      if (job.config.histories[state]) inventory[name] = sumBundles(coverage.bundles, groups)
      else omissions.add(excludedBy('histories'), [name])
    }
    const artifacts = [...settings.artifacts, ...reused, ...stored]
    return {
      artifacts,
      consistency: { time, ...coverage },
      inventory,
      counts: { schedules: settings.inventory.schedules.schedules },
      sizeBytes: sumPlainBytes(artifacts),
      storedBytes: [...settings.artifacts, ...stored].reduce((sum, { storedBytes }) => sum + storedBytes, 0),
      fileCount: artifacts.length,
      warnings: [],
      omissions: omissions.list(),
    }
  })
}

async function exportSettings({ sink }: TemporalBackupJob, session: NamespaceSession) {
  const namespace = await readNamespace(session)
  const attributes = await readSearchAttributes(session)
  const json = (value: unknown) => Buffer.from(JSON.stringify(value, null, 2))
  const digests: string[] = []
  let paused = 0
  async function* encodeSchedules(): AsyncGenerator<Buffer> {
    for await (const record of readSchedules(session)) {
      digests.push(hashSchedule(record))
      if (isPaused(record)) paused += 1
      yield Buffer.from(`${JSON.stringify(record)}\n`)
    }
  }
  const artifacts = [
    await sink.storeBytes({ ...SETTINGS_PARTS.namespace, bytes: json(namespace) }),
    await sink.storeBytes({ ...SETTINGS_PARTS.attributes, bytes: json(attributes) }),
    await sink.storeStream({
      ...SETTINGS_PARTS.schedules,
      stream: Readable.from(encodeSchedules(), { objectMode: false }),
    }),
  ]
  const schedules = summarizeSchedules(digests, paused)
  return {
    artifacts,
    inventory: { namespace: summarizeNamespace(namespace), 'search attributes': attributes, schedules },
  }
}

/**
 * Exports the histories of the namespace's workflow runs. Open runs are exported first, so that a run that closes
 * during the export is stored twice instead of missed. In the result, `vanished` counts the runs that were deleted
 * before their history could be fetched.
 */
async function exportRuns(job: TemporalBackupJob, session: NamespaceSession) {
  const { config, request } = job
  const base = request.kind === 'incremental' && config.histories.closed ? request.base : undefined
  const { through: since, bundles: baseBundles = {} } = (base?.consistency ?? {}) as Partial<HistoryCoverage>
  // The base's bundles of closed runs never change, so the new backup reuses them.
  const bundles = Object.fromEntries(Object.entries(baseBundles).filter(([, { group }]) => group === 'closed'))
  const reused = base ? getBundleArtifacts(base, bundles) : []
  const stored: Artifact[] = []
  let fetched = 0
  let vanished = 0

  async function* fetchHistories(group: RunGroup, query: string): AsyncGenerator<FetchedHistory> {
    const weight = ({ historySizeBytes }: ExecutionInfo) => Number(historySizeBytes ?? 0)
    const limits = { concurrency: config.concurrency, weight, maxWeight: MAX_IN_FLIGHT_BYTES }
    for await (const history of mapOrdered(listRuns(session, query), limits, (info) => fetchHistory(session, info))) {
      if (history && fetched++ % 50 === 0) job.onProgress({ phase: `${group} runs`, parts: fetched })
      if (history) yield history
      else vanished += 1
    }
  }
  const store = async (group: RunGroup, query: string) =>
    stored.push(...(await storeBundles(job, group, fetchHistories(group, query), bundles)))
  // The status filter is required: on a Temporal server with SQLite, a `CloseTime` filter alone also matches open runs.
  const closedSince = (time: string | undefined) =>
    time === undefined ? IS_CLOSED : `${IS_CLOSED} AND CloseTime >= "${time}"`

  if (config.histories.open) await store('open', IS_OPEN)
  const through = config.histories.closed ? await findSettledTime(job, session, since) : undefined
  if (config.histories.closed) await store('recent', closedSince(through))
  if (through !== undefined) await store('closed', `${closedSince(since)} AND CloseTime < "${through}"`)
  return { reused, stored, vanished, bundles, ...(through !== undefined && { through }) }
}

/**
 * Returns the time up to which Temporal's list of closed runs is assumed to be complete. The list is eventually
 * consistent, so the result is the newest listed close time minus the configured delay. The worker's clock is not used,
 * because it may differ from the server's.
 */
async function findSettledTime(
  { config }: TemporalBackupJob,
  session: NamespaceSession,
  since?: string,
): Promise<string | undefined> {
  const { executions } = await listPage(session, IS_CLOSED)
  if (executions.length === 0) return since
  const closeTimes = executions.map(
    ({ closeTime }) => Number(closeTime?.seconds ?? 0) * 1000 + Math.floor((closeTime?.nanos ?? 0) / 1e6),
  )
  const settled = new Date(Math.max(...closeTimes) - parseDurationMs(config.visibilityDelay)).toISOString()
  return since !== undefined && since > settled ? since : settled
}

const listPage = ({ call, namespace }: NamespaceSession, query: string, nextPageToken?: Uint8Array) =>
  call(({ workflowService }) =>
    workflowService.listWorkflowExecutions({ namespace, query, pageSize: 1000, nextPageToken }),
  )

async function* listRuns(session: NamespaceSession, query: string): AsyncGenerator<ExecutionInfo> {
  for await (const page of paginate((token) => listPage(session, query, token))) yield* page.executions
}

/** Assumed average size of an uncompressed workflow history, used to estimate the size of a backup. */
const ESTIMATED_HISTORY_BYTES = 5000

/** Checks, without changing anything, that a namespace can be backed up. */
export async function preflight(job: TemporalJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  return withLiveNamespace(job, async (session) => {
    const { namespace } = session
    const cluster = await session.call(({ workflowService }) => workflowService.getClusterInfo({}))
    await readNamespace(session)
    await readSearchAttributes(session)
    const { count } = await session.call(({ workflowService }) =>
      workflowService.countWorkflowExecutions({ namespace }),
    )
    return {
      versions: { temporal: cluster.serverVersion ?? '' },
      estimateBytes: (1 + Number(count)) * ESTIMATED_HISTORY_BYTES,
      checks: [warningCheck('runs', true, `${count} runs in ${namespace}`), await checkTemporalCli(job)],
    }
  })
}

/** Checks that the Temporal CLI is installed on the worker. Only verification needs the CLI, to start a dev server. */
async function checkTemporalCli({ config, signal }: TemporalJob): Promise<SourcePreflightCheck> {
  try {
    const { stdout } = await run(
      { program: config.programs.temporal, args: ['--version'] },
      { signal, timeoutMs: 30_000 },
    )
    return noteCheck('scratch server', true, stdout.trim())
  } catch (error) {
    if (signal.aborted) throw error
    const next = 'install the Temporal CLI on the worker, or set programs.temporal of the source'
    return noteCheck('scratch server', false, `backups cannot be verified on this worker: ${messageOf(error)}`, next)
  }
}
