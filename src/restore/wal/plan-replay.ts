/** Plans the recovery of a database from the WAL of its server. Workflows, `--offline` and `recover` all use it. */
import { once } from 'node:events'
import { getSourceConfig, listSourceRepositories } from '../../config/lookup.ts'
import { formatWalSourceAdvice } from '../../config/wal-source.ts'
import type { ReplayPlan, RoutePlan } from '../../contract/wal-recovery.ts'
import { errors, HoldfastError, hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import { isFutureDated } from '../../core/points/selection-rules.ts'
import { getWindowEnd } from '../../core/wal/pitr-plan.ts'
import { dedupeWarnings, toWarnings, type Warning } from '../../core/warnings.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { requireOneHistory, warnOfLostWrites } from '../../history/lost-writes.ts'
import { findUnlinkedWalSource } from '../../history/read-history.ts'
import type { CollectorOptions } from '../../history/recovery-windows.ts'
import { type Client, queryRow, withClient } from '../../postgres/connection/client.ts'
import { parseConnection } from '../../postgres/connection/conninfo.ts'
import { chooseRecoveryPoint, listChoiceWarnings, type PointCriteria, type ResolvedPoint } from '../choose-point.ts'
import { chooseRoute, describeWindowEnd, type LiveDatabase, warnIfOtherCluster } from '../../history/choose-route.ts'
import {
  findDatabaseName,
  type HistoryWindow,
  isOfCluster,
  type RecoveryHistory,
} from '../../history/recovery-history.ts'
import { openSourceRepositories, type RepositoryScope } from '../source-repositories.ts'

/** The configuration, the repositories and the drivers. */
export type WalRecoveryContext = Omit<CollectorOptions, 'services'> & { services: Omit<OpenedServices, 'close'> }

/** The moment to recover. */
export interface MomentRequest extends RepositoryScope {
  /** ISO 8601. */
  time: string
  timeline?: number
  /** True if the request names no time, so that `time` is the present. */
  isLastCommit?: boolean
  /** True if the live server is known to lack the database. */
  isDropped?: boolean
  /** True if the live server has just archived its current segment. */
  isSwitched?: boolean
}

/**
 * Returns a function that chooses the route to a moment and, if it leads through the WAL, the base backup. WAL that
 * cannot be used becomes a warning. The databases of one server share the search for their base backup.
 *
 * @throws TARGET_AMBIGUOUS, from that function, if the server had several histories at that time.
 * @throws TARGET_OUT_OF_RANGE if the time is in the future.
 */
export function createRoutePlanner(context: WalRecoveryContext) {
  const searches: PlanningContext['searches'] = new Map()
  return (history: RecoveryHistory, request: MomentRequest) => planRoute({ ...context, searches }, history, request)
}

type PlanningContext = WalRecoveryContext & { searches: Map<string, Promise<ResolvedPoint>> }

async function planRoute(
  context: PlanningContext,
  history: RecoveryHistory,
  request: MomentRequest,
): Promise<RoutePlan> {
  const { time, timeline } = request
  if (isFutureDated({ createdAt: time }, Date.now()))
    throw errors.targetOutOfRange(`Cannot restore the state at ${time}: that time is in the future`, {
      object: time,
      next: 'check the time and its offset from UTC',
    })

  // A request for the last commit, or for a timeline, has chosen its history.
  const lostWrites = timeline === undefined && !request.isLastCommit ? history.lostWrites : []
  requireOneHistory(lostWrites, time)

  const route = chooseRoute(history, time, timeline)
  const withoutWal = (reason: string | undefined): RoutePlan => ({
    warnings: toWarnings('wal-missing', reason && `The WAL of ${history.walSource} is not used: ${reason}`),
  })
  if (route && !route.window) return withoutWal(route.shortfall)

  // Without any route, the database may still have existed before its first backup. Only a replay can tell.
  try {
    const { warnings, ...chosen } = await chooseBase(context, history, request, route?.window)
    const replay = { ...describeReplay(history, request, route?.window), ...chosen, dumpId: route?.point?.id }
    const doubts = [...warnIfOtherCluster(history, route?.window, time), ...warnOfLostWrites(lostWrites, time)]
    return { replay, isVerified: route?.isVerified ?? false, warnings: dedupeWarnings([...doubts, ...warnings]) }
  } catch (error) {
    if (!(error instanceof HoldfastError) || hasErrorCode(error, 'TARGET_AMBIGUOUS', 'CANCELLED')) throw error
    return withoutWal(error.message)
  }
}

function describeReplay(
  { source, points }: RecoveryHistory,
  { time, isDropped, isSwitched, isLastCommit }: MomentRequest,
  window: HistoryWindow | undefined,
): Omit<ReplayPlan, 'base' | 'timeline'> {
  const database = { source, name: findDatabaseName(points), oid: window?.oid }
  if (!window) return { ...database, time, stopTime: time }

  // WAL that is not streamed ends at the time of an upload, which may have had much older commits.
  const { endReason, endsAtCommit, to, droppedBy = '' } = window
  // A dropped database was last seen at the end of its window, but may have had later commits.
  const isComplete = endsAtCommit ? endReason !== 'drop' : isSwitched && endReason === 'last-commit'
  const completeAt = isComplete ? window.completeAt : undefined

  // The WAL after such an end exists, but must not be replayed.
  const isCut =
    Date.parse(time) > getWindowEnd(window) &&
    (endReason === 'damage' || endReason === 'moved' || window.replacedAt !== undefined)
  const isWhole = endReason === 'drop' || (endReason === 'last-commit' && window.replica === undefined)
  return {
    ...{ ...database, time, completeAt },
    stopTime: isCut ? to.time : time,
    replaysAll: (isLastCommit && endReason === 'last-commit' && !isCut) || undefined,
    isDropped: isDropped || Date.parse(droppedBy) <= Date.parse(time),
    shortfall: isWhole ? undefined : describeWindowEnd(window),
  }
}

async function chooseBase(
  context: PlanningContext,
  { walSource: source = '', bases }: RecoveryHistory,
  { time, timeline, repository, host }: MomentRequest,
  window: HistoryWindow | undefined,
): Promise<Pick<ReplayPlan, 'base' | 'timeline'> & { warnings: Warning[] }> {
  const isShared = repository && listSourceRepositories(getSourceConfig(context.config, source)).includes(repository)
  const repositories = openSourceRepositories(context, source, { repository: isShared ? repository : undefined, host })
  const choose = (criteria: PointCriteria) => {
    const key = JSON.stringify([source, criteria])
    const search = context.searches.get(key) ?? chooseRecoveryPoint(repositories, criteria)
    context.searches.set(key, search)
    return search
  }

  // A later base backup lacks a dropped database, or lies beyond the damage.
  const chooseForEnd = ({ systemId, endReason, to, timeline }: HistoryWindow) => {
    const isLimited = endReason !== 'last-commit' && endReason !== 'gap'
    const usable = bases.filter(
      (base) =>
        isOfCluster(base, systemId) &&
        Date.parse(base.completedAt) <= Date.parse(time) &&
        (!isLimited || Date.parse(endReason === 'drop' ? base.completedAt : base.createdAt) <= Date.parse(to.time)),
    )
    return choose({ target: { lsn: to.lsn, timeline }, among: usable.map(({ id }) => id) })
  }
  const among = bases.flatMap((base) => (isOfCluster(base, window?.systemId) ? base.id : []))
  const chooseForTime = () => choose({ target: { time, timeline }, among })

  // The planner compares the time with the time of an upload, which comes from another clock.
  const isInside = window && Date.parse(time) <= getWindowEnd(window)
  const chosen = window
    ? (isInside && (await chooseForTime().catch(ignoreErrorCodes('TARGET_OUT_OF_RANGE')))) ||
      (await chooseForEnd(window))
    : await chooseForTime()
  return {
    base: { source, id: chosen.id, repository: chosen.repository },
    timeline: chosen.timeline as number,
    warnings: listChoiceWarnings(chosen),
  }
}

/** Returns a warning, with the missing line, if a source without `walSource` probably has archived WAL. */
export async function warnIfUnlinked(context: CollectorOptions, source: string): Promise<Warning[]> {
  const walSource = await findUnlinkedWalSource(context, source)
  return toWarnings(
    'wal-missing',
    walSource &&
      `Only the dumps of ${source} are used, although ${walSource} seems to have its WAL. If both back up the same server, ${formatWalSourceAdvice(context.config, source, walSource)}, and repeat the command`,
  )
}

/** The time for which a restore waits for the live server, which may be lost. */
const LIVE_TIMEOUT_MS = 6_000
/** The SQLSTATEs of a login to a missing database, and to an invalid one. */
const MISSING_DATABASE = ['3D000', '55000']

/** Finds out whether the database of a source still exists, and in which cluster. Never throws. */
export async function probeDatabase({ services }: WalRecoveryContext, source: string): Promise<LiveDatabase> {
  const signal = AbortSignal.timeout(LIVE_TIMEOUT_MS)
  const probeWith = async (restore?: object): Promise<LiveDatabase> => {
    const connection = await services.liveConnection(source, restore)
    const { user = '', dbname = user } = parseConnection(connection)
    const read = async (client: Client): Promise<LiveDatabase> => {
      const { exists, systemId } = await queryRow<{ exists: boolean; systemId: string | null }>(
        client,
        PROBE_SQL,
        dbname,
      )
      return { state: exists ? 'exists' : 'missing', systemId: systemId ?? undefined }
    }
    return withClient(connection, { signal }, read).catch((error: unknown) => {
      if (!MISSING_DATABASE.includes(getSqlState(error))) throw error
      const unnamed = { state: getSqlState(error) === '3D000' ? 'missing' : 'unknown' } as const
      return withClient(connection, { signal, database: 'postgres' }, read).catch(() => unnamed)
    })
  }

  // A server that refuses a login is alive. A new cluster may know only the login for restores.
  const probe = probeWith().catch((error: unknown): LiveDatabase | Promise<LiveDatabase> => {
    const isSilent = hasErrorCode(error, 'SOURCE_UNREACHABLE', 'NOT_READY') && !/^\d\w{4}$/.test(getSqlState(error))
    return isSilent || signal.aborted ? { state: 'unreachable' } : probeWith({}).catch(() => ({ state: 'unknown' }))
  })
  return Promise.race([probe, once(signal, 'abort').then((): LiveDatabase => ({ state: 'unreachable' }))])
}

const PROBE_SQL = `select exists (select from pg_database d where d.datname = $1 and d.datconnlimit <> -2) as exists,
  case when has_function_privilege('pg_control_system()', 'execute')
    then (select c.system_identifier::text from pg_control_system() c) end as "systemId"`

const getSqlState = (error: unknown): string =>
  error instanceof HoldfastError ? String(error.details['sqlstate'] ?? '') : ''
