/**
 * Combines the backups of a source with the WAL of its server. The status, the page, MCP, drills and every kind of
 * restore take the recoverable moments from {@link buildHistory}. Performs no I/O.
 */
import { findCompleteTime, findStreamedEnd, type ObservedWindows } from '../contract/recovery-windows.ts'
import { isAbandonedPoint } from '../core/points/forked-history.ts'
import { isRegularBackup } from '../core/points/ids.ts'
import { newestFirst } from '../core/points/selection-rules.ts'
import { getDataTime, type PointSummary } from '../core/records/schemas.ts'
import { getWindowEnd, type RecoveryWindow } from '../core/wal/pitr-plan.ts'
import { type LostInterval, listLostIntervals } from './lost-writes.ts'

/** A range in which WAL recovers every moment of a source. All times are ISO 8601. */
export interface HistoryWindow extends RecoveryWindow {
  /** No commit before this time is missing. It is later than `to.time` if the server is known to have been idle. */
  completeAt: string
  /**
   * Why the window ends:
   * - `last-commit`: no later WAL of this cluster is stored.
   * - `gap`: the following WAL is missing.
   * - `damage`: the following WAL has failed a replay.
   * - `replaced`: a failover or a restore has started another timeline.
   * - `drop`: the database was dropped, renamed or replaced after `to.time`, when it was last seen.
   * - `moved`: a dump shows the database on another cluster, although the WAL of this one goes on.
   */
  endReason: 'last-commit' | 'gap' | 'damage' | 'replaced' | 'drop' | 'moved'
  /** With `drop`: a time at which the database was already gone. */
  droppedBy?: string
  /** The OID that the database had, if a backup has recorded it. */
  oid?: number
  /** Set if the WAL was read from this replica repository, which may lack the end of the archive. */
  replica?: string
}

/** A database that is not in the cluster whose WAL its `walSource` stores. Both fields are system identifiers. */
export interface ClusterMismatch {
  systemId: string
  walSystemId: string
  /** True if both servers have just said so. Otherwise the newest dump shows it. */
  isLive?: boolean
}

/** The recoverable moments of a source. */
export interface RecoveryHistory {
  source: string
  /** The source's own recovery points. */
  points: readonly PointSummary[]
  /** Set for a database whose WAL another source has. */
  walSource?: string
  /** The base backups from which the WAL is replayed. */
  bases: readonly PointSummary[]
  /** Sorted by their ends. */
  windows: HistoryWindow[]
  /** The windows of the whole server, and whether a gap or damage lies between them. */
  server: { windows: HistoryWindow[]; isBroken: boolean }
  /** The windows of abandoned timelines, with their discarded commits. Only a request that names a timeline uses them. */
  abandonedWindows: HistoryWindow[]
  /** The writes that a failover or a restore in place has discarded, oldest first. */
  lostWrites: LostInterval[]
  /** Set if all backups that have the database are from discarded writes: the timeline of its newest dump. */
  discardedTimeline?: number
  /** The periods (ISO 8601) whose WAL has passed a replay. Any other WAL is only stored. */
  replayed: { from: string; to: string }[]
  /** The reason why the WAL cannot be read. */
  problem?: string
  mismatch?: ClusterMismatch
  /** The time (ISO 8601) of the last takeover of the control plane, as after `recover`, if it was looked up. */
  takeoverAt?: string
  /** How long the test restore of a recovery point took. `walSeconds` estimates a recovery from the WAL. */
  pointSeconds?: number
  walSeconds?: number
}

/** The known facts about a source and its WAL. */
export interface HistoryInput
  extends Pick<RecoveryHistory, 'source' | 'points' | 'problem' | 'pointSeconds' | 'takeoverAt' | 'mismatch'> {
  wal?: ObservedWindows
  /** The source that has the WAL, if it is another one. `pointSeconds` is the time of its last test restore. */
  server?: { source: string; points: readonly PointSummary[]; pointSeconds?: number }
  /** Set if the server has answered without the database at the time `at`, and last with it at `lastSeenAt`. */
  dropped?: { at: string; lastSeenAt?: string }
}

const toIso = (ms: number): string => new Date(ms).toISOString()

/** Returns true unless a backup is known to be of another cluster. */
export const isOfCluster = ({ position }: PointSummary, systemId: string | undefined): boolean =>
  !position || !systemId || position.systemId === systemId

/**
 * Returns the moments to which a source can be recovered. A gap, proven damage, and the time before a database existed,
 * after it was dropped, or while it was on another cluster are outside its windows.
 */
export function buildHistory(input: HistoryInput): RecoveryHistory {
  const { source, points, wal, server, problem, pointSeconds, takeoverAt } = input
  const bases = server?.points ?? points
  const keepIntact = (all: HistoryWindow[]) => all.flatMap((window) => omitDamage(window, bases)).sort(byEnd)
  const keepOwn = (all: HistoryWindow[]) =>
    server
      ? all
          .flatMap((window) => limitToDatabase(window, input))
          .flatMap((window) => omitOtherClusters(window, points))
          .sort(byEnd)
      : all

  const ofServer = keepIntact(wal ? listServerWindows(wal) : [])
  const isBroken = wal?.gaps.some(({ expired }) => !expired) || ofServer.some(({ endReason }) => endReason === 'damage')
  return {
    ...{ source, points, walSource: server?.source, bases, problem, pointSeconds, takeoverAt },
    windows: keepOwn(ofServer),
    server: { windows: ofServer, isBroken },
    abandonedWindows: keepOwn(keepIntact(wal ? listAbandonedWindows(wal) : [])),
    lostWrites: listLostIntervals([...points, ...(server?.points ?? [])], wal?.windows),
    discardedTimeline: findDiscardedTimeline(input),
    mismatch: input.mismatch ?? findStoredMismatch(input),
    replayed: listReplayedPeriods(bases),
    walSeconds: estimateWalSeconds(input),
  }
}

function findDiscardedTimeline({ points, server }: HistoryInput): number | undefined {
  if (!server) return undefined
  const name = findDatabaseName(points)
  const dumps = points.filter(isRegularBackup).sort(newestFirst)
  const bases = server.points.filter(({ databases }) => databases?.some((database) => database.name === name))
  return [...dumps, ...bases].every(isAbandonedPoint) ? dumps[0]?.position?.timeline : undefined
}

const byEnd = (a: HistoryWindow, b: HistoryWindow): number =>
  getWindowEnd(a) - getWindowEnd(b) || a.timeline - b.timeline

function listAbandonedWindows(wal: ObservedWindows): HistoryWindow[] {
  const abandoned = wal.windows.filter(({ discarded, replacedAt }) => discarded || replacedAt !== undefined)
  return abandoned.flatMap(({ replacedAt: _, ...window }) =>
    listServerWindows({ ...wal, windows: [window], newestTimeline: undefined }),
  )
}

function listServerWindows(wal: ObservedWindows): HistoryWindow[] {
  const { windows, gaps, newestTimeline, replica } = wal
  return windows
    .filter(({ isBackupOnly }) => !isBackupOnly)
    .map((window) => {
      const isReplaced = [...windows, ...(newestTimeline ? [newestTimeline] : [])].some(
        ({ systemId, timeline }) => systemId === window.systemId && timeline > window.timeline,
      )
      const hasGap = gaps.some(({ afterWal }) => afterWal === window.to.wal)
      // The receiver may be ahead of a cached listing.
      const end = Math.max(getWindowEnd(window), Date.parse(findStreamedEnd(wal, window)?.lastCommitAt ?? '') || 0)
      return {
        ...window,
        replica,
        to: { ...window.to, time: toIso(end) },
        completeAt: toIso(Math.max(end, findCompleteTime(wal, window))),
        endReason: isReplaced || window.replacedAt ? 'replaced' : hasGap ? 'gap' : 'last-commit',
      }
    })
}

/** Returns the part of a window between two times (epoch milliseconds), if any. `end` applies if it is cut short. */
function clip(window: HistoryWindow, from: number, to: number, end: Partial<HistoryWindow> = {}): HistoryWindow[] {
  const completeAt = Date.parse(window.completeAt)
  const start = Math.max(from, Date.parse(window.from.time))
  // Without a later commit, the state of the last one lasts until `completeAt`.
  if (start > Math.min(to, completeAt)) return []
  const last = Math.max(start, Math.min(to, getWindowEnd(window)))
  const times = { from: { ...window.from, time: toIso(start) }, to: { ...window.to, time: toIso(last) } }
  return [{ ...window, ...times, ...(to <= completeAt && { ...end, completeAt: toIso(to) }) }]
}

/** Removes the time from proven damage up to the next base backup. */
function omitDamage(window: HistoryWindow, bases: readonly PointSummary[]): HistoryWindow[] {
  let parts = [window]
  for (const base of bases.filter((point) => isOfCluster(point, window.systemId))) {
    const damagedAfter = Date.parse(base.walReplay?.damagedAfter ?? '')
    if (Number.isNaN(damagedAfter)) continue
    const later = bases.map(({ completedAt }) => Date.parse(completedAt)).filter((at) => at > damagedAfter)
    parts = parts.flatMap((part) => [
      ...clip(part, 0, damagedAfter, { endReason: 'damage' }),
      ...clip(part, Math.min(...later), Number.POSITIVE_INFINITY),
    ])
  }
  return parts
}

const getDumpTime = (dump: PointSummary): number => Date.parse(getDataTime(dump))

/** Returns the backups that have recorded their cluster, the oldest first. */
const listLocatedPoints = (points: readonly PointSummary[]): PointSummary[] =>
  points.filter(({ position }) => position).sort((a, b) => getDumpTime(a) - getDumpTime(b))

/** Removes the time from each dump of another cluster up to the next dump of the window's own. */
function omitOtherClusters(window: HistoryWindow, points: readonly PointSummary[]): HistoryWindow[] {
  const parts: HistoryWindow[] = []
  const start = Date.parse(window.from.time)
  let from: number | undefined = start
  for (const dump of listLocatedPoints(points).filter((point) => getDumpTime(point) >= start)) {
    if (isOfCluster(dump, window.systemId)) from ??= getDumpTime(dump)
    else if (from !== undefined) {
      // The window ends before the dump, so that the dump is the closer route to every later moment.
      parts.push(...clip(window, from, getDumpTime(dump) - 1, { endReason: 'moved' }))
      from = undefined
    }
  }
  return from === undefined ? parts : [...parts, ...clip(window, from, Number.POSITIVE_INFINITY)]
}

/** Compares the cluster of the newest dump with the cluster whose WAL is stored now. */
function findStoredMismatch({ points, server, wal }: HistoryInput): ClusterMismatch | undefined {
  const dump = listLocatedPoints(points).at(-1)
  const bases = listLocatedPoints(server?.points ?? [])
  const [systemId, walSystemId] = [dump, bases.at(-1)].map((point) => point?.position?.systemId)
  if (!dump || !systemId || !walSystemId) return undefined

  // When both move to a new cluster, as in an upgrade, its WAL precedes its first base backup and its first dump.
  if ([walSystemId, wal?.streamed?.systemId, wal?.clusterWithoutBackup].includes(systemId)) return undefined
  const isDumpLater = bases.some((base) => isOfCluster(base, walSystemId) && getDumpTime(base) < getDumpTime(dump))
  return isDumpLater ? { systemId, walSystemId } : undefined
}

/** Returns the name of the database, as its newest dump has recorded it. */
export const findDatabaseName = (dumps: readonly PointSummary[]): string | undefined =>
  dumps.toSorted(newestFirst).find(({ databases }) => databases)?.databases?.[0]?.name

/** An observation of a cluster at the time `at` (epoch milliseconds). */
type Sighting = { at: number; exists: boolean; oid?: number }

/** Returns the parts of a server's window in which the database is known to have existed. */
function limitToDatabase(window: HistoryWindow, input: HistoryInput): HistoryWindow[] {
  const parts: HistoryWindow[] = []
  let seen: Sighting[] = []
  const getOid = () => seen.findLast((sighting) => sighting.oid !== undefined)?.oid
  const close = (droppedBy?: number) => {
    const [first, last] = [seen[0], seen.at(-1)]
    if (!first || !last) return
    const end = droppedBy === undefined ? undefined : ({ endReason: 'drop', droppedBy: toIso(droppedBy) } as const)
    parts.push(...clip({ ...window, oid: getOid() }, first.at, end ? last.at : Number.POSITIVE_INFINITY, end))
    seen = []
  }

  // Another OID under the same name is another database, and the name may have been free in between.
  for (const sighting of listSightings(window, input).sort((a, b) => a.at - b.at)) {
    const { at, exists, oid } = sighting
    if (!exists || (oid !== undefined && oid !== (getOid() ?? oid))) close(at)
    if (exists) seen.push(sighting)
  }
  close()
  return parts
}

function listSightings(window: HistoryWindow, input: HistoryInput): Sighting[] {
  const { points, server, dropped, wal } = input
  const { systemId } = window
  const name = findDatabaseName(points)

  // A dump that was recovered from WAL has no position, so its moment shows its cluster, but not always its timeline.
  const hasTwoHistories = (at: number) =>
    wal?.windows.some(({ discarded: { from = '', to = '' } = {} }) => Date.parse(from) <= at && at <= Date.parse(to))
  const isInWindow = (at: number) =>
    Date.parse(window.from.time) <= at && at <= getWindowEnd(window) && !hasTwoHistories(at)
  // A backup of another history says nothing about the databases of this one.
  const isInHistory = (point: PointSummary) => {
    const { timeline = window.timeline } = point.position ?? {}
    return isOfCluster(point, systemId) && (timeline >= window.timeline || point.fork?.state !== 'abandoned')
  }
  const dumps = points.filter((point) =>
    point.kind === 'recovered' ? isInWindow(Date.parse(getDataTime(point))) : isInHistory(point),
  )
  const sightings: Sighting[] = dumps.map((dump) => ({
    at: Date.parse(getDataTime(dump)),
    exists: true,
    oid: dump.databases?.[0]?.oid,
  }))
  for (const base of server?.points ?? []) {
    if (!base.databases || name === undefined || !isInHistory(base)) continue
    const found = base.databases.find((database) => database.name === name)
    sightings.push({ at: Date.parse(base.completedAt), exists: found !== undefined, oid: found?.oid })
  }

  // A new cluster at the same address lacks the database too, although it was never dropped. So does a new timeline,
  // if the creation of the database was discarded.
  const newestCluster = wal?.clusterWithoutBackup ?? wal?.windows.at(-1)?.systemId
  const isNeverDropped = systemId !== newestCluster || findDiscardedTimeline(input) !== undefined
  if (!dropped || isNeverDropped || !sightings.some(({ exists }) => exists)) return sightings
  const lastSeen = dropped.lastSeenAt === undefined ? [] : [{ at: Date.parse(dropped.lastSeenAt), exists: true }]
  return [...sightings, ...lastSeen, { at: Date.parse(dropped.at), exists: false }]
}

function listReplayedPeriods(bases: readonly PointSummary[]): RecoveryHistory['replayed'] {
  const periods = bases
    .flatMap(({ walReplay, completedAt }) =>
      walReplay?.ok ? { from: walReplay.since, to: walReplay.until ?? completedAt } : [],
    )
    .sort((a, b) => Date.parse(a.from) - Date.parse(b.from))
  const merged: RecoveryHistory['replayed'] = []
  for (const period of periods) {
    const last = merged.at(-1)
    if (!last || Date.parse(period.from) > Date.parse(last.to)) merged.push(period)
    else if (Date.parse(period.to) > Date.parse(last.to)) last.to = period.to
  }
  return merged
}

/** A database is recovered in three steps: the replay of its server, a dump, and the load of that dump. */
function estimateWalSeconds({ points, pointSeconds, server }: HistoryInput): number | undefined {
  const replay = (server?.points ?? points).toSorted(newestFirst).find(({ walReplay }) => walReplay?.ok)?.walReplay
  const replaySeconds = replay?.seconds ?? (server ? server.pointSeconds : pointSeconds)
  if (!server) return replaySeconds

  // A delta takes less time than the whole dump of a recovery.
  const dump = points.toSorted(newestFirst).find((point) => isRegularBackup(point) && point.parents.length === 0)
  if (!dump || replaySeconds === undefined || pointSeconds === undefined) return undefined
  return replaySeconds + (Date.parse(dump.completedAt) - Date.parse(dump.createdAt)) / 1000 + pointSeconds
}

/** Returns the discarded writes of the source's last cluster since the start of its windows. */
export const listCurrentLostWrites = ({ lostWrites, windows }: RecoveryHistory): LostInterval[] =>
  lostWrites.filter(
    ({ systemId, stored, to = '' }) =>
      systemId === findLastWindow(windows)?.systemId &&
      windows.some(({ from }) => (stored && !to) || Date.parse(from.time) <= Date.parse(to)),
  )

/**
 * Returns the window that has the last state of the source, among sorted `windows`. An old primary can write for longer
 * than the timeline that has replaced it.
 */
export function findLastWindow(windows: readonly HistoryWindow[]): HistoryWindow | undefined {
  const ofCluster = windows.filter(({ systemId }) => systemId === windows.at(-1)?.systemId)
  return ofCluster.toSorted((a, b) => a.timeline - b.timeline).at(-1)
}
