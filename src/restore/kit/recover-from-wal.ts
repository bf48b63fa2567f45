/** Brings the databases of `recover` to one moment, with one replay for each server, and checks them before any load. */
import { findEventsConfig, getSourceConfig } from '../../config/lookup.ts'
import { clusterChangeMessage, type ReplayPlan, type RoutePlan } from '../../contract/wal-recovery.ts'
import { amendError, errors, HoldfastError, hasErrorCode } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { parseShrinkThreshold } from '../../core/retention/shrink.ts'
import { describeTableLoss, selectHoldingShrinks } from '../../core/retention/table-shrinks.ts'
import { formatBytes, formatList } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { checkSize } from '../../drivers/check-size.ts'
import { getTraits } from '../../drivers/registry.ts'
import { readHistory } from '../../history/read-history.ts'
import { createWalInspector } from '../../history/recovery-windows.ts'
import { findClusterChange } from '../../history/choose-route.ts'
import { type RecoveredPoint, saveDatabase, withReplayJob } from '../offline/from-wal.ts'
import { hasDatabase, type ReplayJob, removeServer, replayServer } from '../wal/dump-from-wal.ts'
import { createRoutePlanner, type WalRecoveryContext, warnIfUnlinked } from '../wal/plan-replay.ts'
import type { TemporaryRepository } from '../wal/temporary-repository.ts'
import type { PlannedSource } from './recover-source.ts'

/**
 * Returns a function that plans the route of a source to `time` (ISO 8601), or to its last stored commit. It reads each
 * WAL archive once.
 *
 * @throws TARGET_AMBIGUOUS, from that function, if no time is given and the database exists in a new cluster.
 */
export function createWalPlanner(context: WalRecoveryContext, time: string | undefined) {
  const inspectWal = createWalInspector(context)
  const planRoute = createRoutePlanner(context)
  const moment = { time: time ?? new Date().toISOString(), isLastCommit: time === undefined }
  return async (source: string): Promise<RoutePlan> => {
    if (getTraits(getSourceConfig(context.config, source)).walSource === undefined)
      return { warnings: await warnIfUnlinked(context, source) }

    const history = await readHistory(context, source, { inspectWal })
    const change = time === undefined && findClusterChange(history)
    if (!change) return planRoute(history, moment).catch(adviseWithoutTimeline(source, moment.time))
    const { message, next } = clusterChangeMessage(source, change, (choice) =>
      'id' in choice ? `add --point ${source}=${choice.id}` : `add --time ${choice.time}`,
    )
    throw errors.targetAmbiguous(message, { object: source, next })
  }
}

/** `recover` cannot name a timeline, so it needs other advice for a time that has two histories. */
const adviseWithoutTimeline = (source: string, time: string) => (error: unknown) => {
  if (!hasErrorCode(error, 'TARGET_AMBIGUOUS') || !error.details['timelines']) throw error
  const { timelines, forkTime } = error.details as { timelines: number[]; forkTime?: string }
  const choice = forkTime
    ? `for the last state without these writes, use --time ${forkTime} instead`
    : 'choose another time, or none'
  const read = `holdfast restore ${source} --time ${time} --target timeline=${timelines[0]}`
  throw amendError(error, { next: `${choice}. To read the discarded writes afterwards: ${read}` })
}

type WalSource = PlannedSource & { replay: ReplayPlan }

/** A reason to distrust the last commit of a database, and the dump from before it. */
type Suspicion = { source: string; problem: string; dumpId: string | undefined }

/**
 * Recovers the databases, and calls `load` with their dumps, by source.
 *
 * @param context - `isLastCommit` is true if the user has named no time. The last commit may be an attacker's.
 * @throws NOT_READY, before `load`, if the last commit lacks a database, or much of its data.
 * @throws The error of a failed replay, with the options that restore the dumps instead.
 */
export async function withRecoveredDatabases<T>(
  context: WalRecoveryContext & DriverContext & { isLastCommit: boolean },
  planned: readonly PlannedSource[],
  load: (recovered: ReadonlyMap<string, RecoveredPoint>) => Promise<T>,
): Promise<T> {
  const sources = planned.filter((source): source is WalSource => source.replay !== undefined)
  if (!sources[0]) return load(new Map())

  return withReplayJob(context, sources[0].replay, async (job, temporary) => {
    const recovered = await replayAll({ ...job, temporary, isLastCommit: context.isLastCommit }, sources).catch(
      (error: unknown) => {
        if (!(error instanceof HoldfastError) || job.signal.aborted) throw error
        const dumps = formatPointOptions(sources.map(({ name, choice }) => ({ source: name, dumpId: choice?.id })))
        throw amendError(error, {
          message: `Nothing was restored, because the recovery from the WAL failed: ${error.message}`,
          next: `${error.next}. To restore the dumps instead, which lack the later writes, add ${dumps}`,
        })
      },
    )

    const suspicions = context.isLastCommit ? await listSuspicions(context, sources, recovered) : []
    if (suspicions.length > 0) throw suspicionError(suspicions, sources)
    return load(recovered)
  })
}

const formatPointOptions = (dumps: Pick<Suspicion, 'source' | 'dumpId'>[]): string =>
  dumps.map(({ source, dumpId }) => (dumpId ? `--point ${source}=${dumpId}` : `--to ${source}=skip`)).join(' ')

/** Databases share a replay unless one was dropped earlier, or its history ends elsewhere. */
const getReplayKey = ({ base, timeline, stopTime, replaysAll, isDropped, oid }: ReplayPlan): string =>
  [base.source, base.id, timeline, stopTime, replaysAll, isDropped ? oid : ''].join()

/** Returns the recovered dumps. At the last commit, a database that is gone has none. */
async function replayAll(
  job: ReplayJob & { temporary: TemporaryRepository; isLastCommit: boolean },
  sources: readonly WalSource[],
): Promise<Map<string, RecoveredPoint>> {
  const { temporary, isLastCommit } = job
  const recovered = new Map<string, RecoveredPoint>()
  const plans = sources.map(({ replay }) => replay).filter(({ isDropped }) => !(isDropped && isLastCommit))
  const replays = [...Map.groupBy(plans, getReplayKey).values()]
  for (const shared of replays) {
    const first = shared[0] as ReplayPlan
    const report = (source: string) => ({
      ...job,
      onProgress: ({ phase }: { phase: string }) => job.onProgress({ phase: `${source}: ${phase}` }),
    })
    job.onProgress({ phase: `${first.base.source}: recover ${formatList(shared.map(({ source }) => source))}` })
    const server = await replayServer(report(first.base.source), first)
    for (const plan of shared) {
      const isGone = !plan.isDropped && !(await hasDatabase(job, server, plan))
      if (isGone && !isLastCommit) replays.push([{ ...plan, isDropped: true }])
      if (isGone) continue
      const options = { isLastCommit, fillsUnlogged: true }
      recovered.set(plan.source, await saveDatabase(report(plan.source), temporary, { server, plan }, options))
    }
    await removeServer(job, first)
  }
  return recovered
}

async function listSuspicions(
  context: WalRecoveryContext,
  sources: readonly WalSource[],
  recovered: ReadonlyMap<string, RecoveredPoint>,
): Promise<Suspicion[]> {
  const suspicions: Suspicion[] = []
  for (const source of sources) {
    const manifest = recovered.get(source.name)?.point.manifest
    const found = manifest
      ? await findShrink(context, source, manifest)
      : { problem: 'was dropped or renamed', dumpId: source.choice?.id }
    if (found) suspicions.push({ source: source.name, ...found })
  }
  return suspicions
}

/** Compares a recovered dump with the stored ones, as if it were the next backup. */
async function findShrink(
  { config }: WalRecoveryContext,
  { name, choice, repositories }: WalSource,
  manifest: Manifest,
) {
  const catalog = await repositories.catalog(choice?.repository ?? repositories.own)
  const createdAt = manifest.consistency.dataTime ?? manifest.createdAt
  const threshold = parseShrinkThreshold(getSourceConfig(config, name).shrinkThreshold)
  const backup = { ...manifest, kind: 'manual', createdAt } as const
  const points = await catalog.listPoints(name)
  const { shrink, tableWatch } = await checkSize(catalog, backup, points, threshold, findEventsConfig(config, name))

  // Without enough history, the loss of a table raises no alarm, but holds the earlier backup.
  const table = selectHoldingShrinks(tableWatch?.shrinks ?? []).find(
    ({ id, verdict }) => id === manifest.id && verdict === 'unknown',
  )
  const found = shrink ?? (table && { ...table, unit: 'rows' })
  if (!found) return undefined
  const [before, after] = [found.before, found.after].map((size) => (found.unit === 'bytes' ? formatBytes(size) : size))
  const problem =
    found.table === undefined
      ? `shrank from ${before} to ${after}${found.unit === 'bytes' ? '' : ` ${found.unit}`}`
      : `lost rows: ${describeTableLoss({ ...found, table: found.table })}`
  return { problem, dumpId: found.heldId }
}

function suspicionError(suspicions: Suspicion[], sources: readonly WalSource[]): HoldfastError {
  const ends = sources.map(({ replay }) => (!replay.isDropped && replay.completeAt) || replay.time)
  const lastCommit = ends.sort().at(-1)
  const problems = suspicions.map(({ source, problem }) => `${source} ${problem}`).join('; ')
  return errors.notReady(`Nothing was restored, because the last commit may be a mistake or an attack: ${problems}`, {
    object: suspicions[0]?.source,
    next: [
      'if you know when it began, add --time with a moment before it',
      `for the dumps from before the loss, and the last commit of the other databases, add ${formatPointOptions(suspicions)}`,
      `for the last commit of every database, or the last one before its drop, add --time ${lastCommit}`,
    ].join('\n'),
  })
}
