/** Brings the databases of `recover` to one moment, with one replay for each server, and checks them before any load. */
import { findEventsConfig, getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import {
  clusterChangeMessage,
  findLastIntactMoment,
  type ReplayPlan,
  type RoutePlan,
} from '../../contract/wal-recovery.ts'
import { amendError, errors, HoldfastError, hasErrorCode, messageOf } from '../../core/errors.ts'
import { describeLostInterval, findForkTime } from '../../history/lost-writes.ts'
import { isRegularBackup } from '../../core/points/ids.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import type { DriverContext } from '../../core/progress.ts'
import { parseShrinkThreshold } from '../../core/retention/shrink.ts'
import { describeTableLoss, selectHoldingShrinks } from '../../core/retention/table-shrinks.ts'
import { formatBytes, formatList } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { checkSize } from '../../drivers/check-size.ts'
import { getTraits } from '../../drivers/registry.ts'
import { readHistory } from '../../history/read-history.ts'
import {
  findDatabaseName,
  isOfCluster,
  listCurrentLostWrites,
  type RecoveryHistory,
} from '../../history/recovery-history.ts'
import { createWalInspector } from '../../history/recovery-windows.ts'
import { findClusterChange } from '../../history/choose-route.ts'
import { type RecoveredPoint, saveDatabase, withReplayJob } from '../offline/from-wal.ts'
import {
  findDataTime,
  findReplayedName,
  hasDatabase,
  type ReplayedServer,
  type ReplayJob,
  removeServer,
  replayServer,
} from '../wal/dump-from-wal.ts'
import { createRoutePlanner, type WalRecoveryContext, warnIfUnlinked } from '../wal/plan-replay.ts'
import type { TemporaryRepository } from '../wal/temporary-repository.ts'
import type { PlannedSource } from './recover-source.ts'

/**
 * Returns the functions that plan a route to `time` (ISO 8601), or to the last stored commit. They read each WAL archive
 * once.
 *
 * @param startedAt - As in `RecoveryState`.
 */
export function createWalPlanner(context: WalRecoveryContext, time: string | undefined, startedAt?: string) {
  const inspectWal = createWalInspector(context)
  const planRoute = createRoutePlanner(context)
  const moment = { time: time ?? new Date().toISOString(), isLastCommit: time === undefined }

  /** Omits the WAL of the new server, which streams while some databases still wait, and may have their names. */
  async function readLostHistory(source: string): Promise<RecoveryHistory> {
    const history = await readHistory(context, source, { inspectWal })
    if (startedAt === undefined) return history
    const earlier = history.bases.filter(({ completedAt }) => Date.parse(completedAt) < Date.parse(startedAt))
    const windows = history.windows.filter(({ systemId }) => earlier.some((base) => isOfCluster(base, systemId)))
    return { ...history, windows }
  }

  const planMoment = (history: RecoveryHistory): Promise<RoutePlan> =>
    planRoute(history, moment).catch(adviseWithoutTimeline(history, moment.time))

  /** Plans the replay of a whole server. Its notes name the writes up to the moment that a failover has discarded. */
  async function planServer(walSource: string): Promise<RoutePlan & { notes: string[] }> {
    const history = await readLostHistory(walSource)
    const notes = listCurrentLostWrites(history)
      .filter(({ from }) => from === undefined || Date.parse(from) <= Date.parse(moment.time))
      .map((interval) => `LOST WRITES of ${walSource}: ${describeLostInterval(walSource, interval, String, true)}`)
    return { ...(await planMoment({ ...history, walSource, points: [] })), notes }
  }

  /** @throws TARGET_AMBIGUOUS if no time is given and the database exists in a new cluster. */
  async function planSource(source: string): Promise<RoutePlan & Pick<PlannedSource, 'discardedDumpId'>> {
    const { walSource } = getTraits(getSourceConfig(context.config, source))
    if (walSource === undefined) return { warnings: await warnIfUnlinked(context, source) }

    // Without a dump of the history that went on, only a replay can tell whether the database existed.
    const history = await readLostHistory(source)
    const { points, discardedTimeline } = history
    if (points.length === 0 || discardedTimeline !== undefined) {
      const { replay, isVerified, warnings } = await planServer(walSource)
      const name = findDatabaseName(points) ?? context.config.discovered?.get(source)?.database
      const discardedDumpId = points.filter(isRegularBackup).sort(newestFirst)[0]?.id
      return { replay: replay && { ...replay, source, name }, isVerified, warnings, discardedDumpId }
    }

    const change = time === undefined && findClusterChange(history)
    if (!change) return planMoment(history)
    const { message, next } = clusterChangeMessage(source, change, (choice) =>
      'id' in choice ? `add --point ${source}=${choice.id}` : `add --time ${choice.time}`,
    )
    throw errors.targetAmbiguous(message, { object: source, next })
  }
  return { planServer, planSource }
}

/** `recover` cannot name a timeline, so it needs other advice for a time that has two histories. */
const adviseWithoutTimeline =
  ({ source, lostWrites }: RecoveryHistory, time: string) =>
  (error: unknown) => {
    if (!hasErrorCode(error, 'TARGET_AMBIGUOUS') || !error.details['timelines']) throw error
    const { timelines } = error.details as { timelines: number[] }
    const discarded = timelines.at(-2) ?? timelines[0]
    const forkTime = findForkTime(lostWrites, discarded)
    const choice = forkTime
      ? `for the last state without these writes, use --time ${forkTime} instead`
      : 'choose another time, or none'
    const read = `holdfast restore ${source} --time ${time} --target timeline=${discarded}`
    throw amendError(error, { next: `${choice}. To read the discarded writes afterwards: ${read}` })
  }

/** A database that is recovered from the WAL of its server. */
export type WalSource = PlannedSource & { replay: ReplayPlan }

/** The search of a replayed server for databases that have no source yet. */
export interface DatabaseSearch {
  replay: ReplayPlan
  /** If false, the server is searched only if a database needs the same replay. */
  isRequired: boolean
  /** Returns the further databases to recover from `server`, and the configuration that has their sources. */
  run(job: ReplayJob, server: ReplayedServer): Promise<{ config: Config; sources: WalSource[] }>
}

/** The result of all replays. The keys are the names of sources. */
export interface RecoveredDatabases {
  recovered: Map<string, RecoveredPoint>
  failures: Map<string, HoldfastError>
  /** The planned databases, and the databases that a search has found. */
  sources: WalSource[]
  /** The searches that have failed. */
  warnings: Warning[]
}

/** A reason to distrust the last commit of a database, and the dump from before it. */
type Suspicion = { source: string; problem: string; dumpId: string | undefined }

/**
 * Recovers the databases, and calls `load` with their dumps. A database that fails does not stop the others.
 *
 * @param context - `isLastCommit` is true if the user has named no time. The last commit may be an attacker's.
 * @throws NOT_READY, before `load`, if the last commit lacks a database, or much of its data.
 * @throws The error of a failed replay, before `load`, if no database was recovered. Its advice has the options for the
 *   last intact moment and for the dumps.
 */
export async function withRecoveredDatabases<T>(
  context: WalRecoveryContext & DriverContext & { isLastCommit: boolean },
  { planned, searches }: { planned: readonly PlannedSource[]; searches: readonly DatabaseSearch[] },
  load: (databases: RecoveredDatabases) => Promise<T>,
): Promise<T> {
  const sources = planned.filter((source): source is WalSource => source.replay !== undefined)
  const result: RecoveredDatabases = { recovered: new Map(), failures: new Map(), sources, warnings: [] }
  const first = sources[0] ?? searches.find(({ isRequired }) => isRequired)
  if (!first) return load(result)

  return withReplayJob(context, first.replay, async (job, temporary) => {
    const config = await replayAll({ ...job, temporary, isLastCommit: context.isLastCommit }, searches, result)
    const remaining = sources.filter(({ name }) => !result.failures.has(name))
    const suspicions = context.isLastCommit
      ? await listSuspicions({ ...context, config }, remaining, result.recovered)
      : []
    if (suspicions.length > 0) throw suspicionError(suspicions, findLastCommit(sources, searches))
    return load(result)
  })
}

const formatPointOptions = (dumps: Pick<Suspicion, 'source' | 'dumpId'>[]): string =>
  dumps.map(({ source, dumpId }) => (dumpId ? `--point ${source}=${dumpId}` : `--to ${source}=skip`)).join(' ')

/** Returns the error of a recovery from the WAL, with the options that restore `sources` in another way. */
function adviseAlternatives(error: HoldfastError, sources: readonly WalSource[]): HoldfastError {
  const time = findLastIntactMoment(error)
  const dumps = formatPointOptions(sources.map(({ name, choice }) => ({ source: name, dumpId: choice?.id })))
  const next = [
    time ? `for the last intact moment, add --time ${time}` : error.next,
    sources.some(({ choice }) => choice)
      ? `to restore the dumps instead, which lack the writes after them, add ${dumps}`
      : [],
  ]
  return amendError(error, {
    message: `the recovery from the WAL failed: ${error.message}`,
    next: next.flat().join('\n'),
  })
}

/** Databases share a replay unless one was dropped earlier, or its history ends elsewhere. */
const getReplayKey = ({ base, timeline, stopTime, replaysAll, isDropped, oid }: ReplayPlan): string =>
  [base.source, base.id, timeline, stopTime, replaysAll, isDropped ? oid : ''].join()

type RecoveryJob = ReplayJob & { temporary: TemporaryRepository; isLastCommit: boolean }

/**
 * Fills `result`. At the last commit, a database with dumps that is gone gets neither a dump nor a failure.
 *
 * @returns The configuration with the sources that the searches have found.
 */
async function replayAll(
  job: RecoveryJob,
  searches: readonly DatabaseSearch[],
  { sources, recovered, failures, warnings }: RecoveredDatabases,
): Promise<Config> {
  const { isLastCommit } = job
  let { config } = job
  const report = (source: string) => ({
    ...job,
    config,
    onProgress: ({ phase }: { phase: string }) => job.onProgress({ phase: `${source}: ${phase}` }),
  })
  const toFailure = (error: unknown): HoldfastError => {
    if (job.signal.aborted) throw error
    return error instanceof HoldfastError ? error : errors.unexpected(messageOf(error), { cause: error })
  }
  const warnOfSearch = ({ replay }: DatabaseSearch, error: HoldfastError) => {
    const { message, next } = adviseAlternatives(error, [])
    const problem = `${replay.base.source} may have further databases, but ${message}. Next: ${next}`
    warnings.push({ id: 'not-checked', message: problem })
  }

  const needed = sources.filter(({ replay }) => !(replay.isDropped && isLastCommit))
  const groups = Map.groupBy(needed, ({ replay }) => getReplayKey(replay))
  const replays = [...groups.values()].map((shared) => ({ plan: (shared[0] as WalSource).replay, shared }))
  for (const { replay, isRequired } of searches)
    if (isRequired && !groups.has(getReplayKey(replay))) replays.push({ plan: replay, shared: [] })

  const failedReplays: HoldfastError[] = []
  for (const { plan, shared } of replays) {
    const search = searches.find(({ replay }) => getReplayKey(replay) === getReplayKey(plan))
    const names = shared.length > 0 ? formatList(shared.map(({ name }) => name)) : 'the list of its databases'
    job.onProgress({ phase: `${plan.base.source}: recover ${names}` })
    const server = await replayServer(report(plan.base.source), plan).catch(toFailure)
    if (server instanceof HoldfastError) {
      const failure = adviseAlternatives(server, shared)
      for (const { name } of shared) failures.set(name, failure)
      if (shared.length > 0) failedReplays.push(failure)
      else if (search) warnOfSearch(search, server)
      await removeServer(job, plan)
      continue
    }

    const found = await search
      ?.run(report(plan.base.source), server)
      .catch((error) => warnOfSearch(search, toFailure(error)))
    config = found?.config ?? config
    sources.push(...(found?.sources ?? []))

    const recover = async (source: WalSource) => {
      const outcome = await recoverDatabase(report(source.name), server, source, sources)
      if (outcome instanceof HoldfastError) failures.set(source.name, outcome)
      else if (outcome === 'dropped') {
        const dropped = { ...source.replay, isDropped: true }
        if (!isLastCommit) replays.push({ plan: dropped, shared: [{ ...source, replay: dropped }] })
      } else recovered.set(source.name, outcome)
    }
    for (const source of [...shared, ...(found?.sources ?? [])])
      await recover(source).catch((error) => failures.set(source.name, adviseAlternatives(toFailure(error), [source])))
    await removeServer(job, plan)
  }

  // An earlier moment can then still apply to all sources.
  const [failure] = failedReplays
  if (failure && recovered.size === 0)
    throw amendError(failure, { message: `Nothing was restored, because ${failure.message}` })
  return config
}

/**
 * Dumps one database of a replayed server. Returns `dropped` if it is gone from there, or the reason why it is not
 * restored.
 *
 * @param all - All databases that this run recovers.
 */
async function recoverDatabase(
  job: RecoveryJob,
  server: ReplayedServer,
  source: WalSource,
  all: readonly WalSource[],
): Promise<RecoveredPoint | HoldfastError | 'dropped'> {
  const { temporary, isLastCommit } = job
  const { name, replay, choice, discardedDumpId } = source
  const save = () => saveDatabase(job, temporary, { server, plan: replay }, { isLastCommit, fillsUnlogged: true })
  if (await hasDatabase(job, server, replay)) return save()

  const time = findDataTime(server, replay)
  const missing = (reason: string, advice: string, isAbsent = true) =>
    errors.notFound(reason, {
      object: name,
      next: `${advice}. To go on without it, add --to ${name}=keep`,
      details: { isAbsent },
    })
  const absence = `the server had no database of ${name} at ${time}`
  if (discardedDumpId !== undefined)
    return missing(
      `${absence}, and all its dumps are from writes that a failover discarded`,
      `to restore the newest of them, add --point ${name}=${discardedDumpId}. Or choose a --time at which it existed`,
    )
  if (isLastCommit && choice) return 'dropped'

  // A renamed database must not come back twice.
  const newName = await findReplayedName(job, server, replay)
  if (newName && replay.name && newName !== replay.name) {
    const renaming = `the database of ${name} was named ${newName} at ${time}`
    const twin = all.find((other) => other.replay.base.source === replay.base.source && other.replay.name === newName)
    if (twin) return missing(renaming, `its data belongs to the source ${twin.name}`)
    const saved = await save()
    return { ...saved, warnings: [...toWarnings('point-choice', renaming), ...saved.warnings] }
  }
  if (replay.isDropped) return save()
  if (replay.oid !== undefined) return 'dropped'

  const isAbsent = !isLastCommit && Date.parse(time) >= Date.parse(replay.time)
  const error = missing(absence, 'repeat this command with a --time at which it existed', isAbsent)
  return isAbsent ? error : adviseAlternatives(error, [source])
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
      ? source.choice && (await findShrink(context, source, manifest))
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

/** Returns a time (ISO 8601) that includes the last stored commit of all servers, and is not needlessly later. */
function findLastCommit(sources: readonly WalSource[], searches: readonly DatabaseSearch[]): string | undefined {
  const plans = [...sources, ...searches].map(({ replay }) => replay).filter(({ isDropped }) => !isDropped)
  const ends = sources.flatMap(({ replay: { base, time } }) => {
    const known = plans.flatMap((plan) => (plan.base.source === base.source && plan.completeAt) || [])
    return known.length > 0 ? known : time
  })
  return ends.sort().at(-1)
}

function suspicionError(suspicions: Suspicion[], lastCommit: string | undefined): HoldfastError {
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
