/**
 * Finds the recovery points of a PostgreSQL source that are outside its current history. After a promotion or a restore
 * in place, the newest backup by the clock can belong to a timeline that the source has left.
 *
 * @see https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-TIMELINES
 */
import type { ForkMark, PointSummary, TimelinePosition, TimelineSighting } from '../records/schemas.ts'
import { formatList } from '../format.ts'
import { findReplacedPoints } from './repairs.ts'
import { parseLsn, type TimelineFork } from '../wal/lsns.ts'

/** A timeline that is known only from the WAL archive no longer counts as current after this long without new WAL. */
export const ARCHIVE_SILENCE_MS = 24 * 3_600_000

const WAL_PAGE_BYTES = 8192n
const MAX_PAGE_HEADER_BYTES = 40n

type PositionedPoint = PointSummary & { position: TimelinePosition }

/** One timeline with its ancestry, and the range of the evidence for it. Times are epoch milliseconds. */
interface Branch extends Pick<TimelinePosition, 'timeline' | 'forks'> {
  /** The lowest position at which the timeline was seen. It began no later than this. */
  firstLsn: bigint
  firstSeenAt: number
  lastSeenAt: number
  isOnlyArchived: boolean
}

/**
 * Returns true if the source has left the history of the recovery point, by a new timeline or by a restore in place,
 * or if the recovery point may be of another server. It then counts for no default, freshness or retention rule.
 */
export const isAbandonedPoint = ({ fork }: Pick<PointSummary, 'fork'>): boolean =>
  fork !== undefined && fork.state !== 'undecided'

/** Ignores the order of properties, which differs between a parsed manifest and the canonical JSON of the index. */
const getForksKey = (forks: readonly TimelineFork[]): string =>
  forks.map((fork) => `${fork.timeline}@${fork.lsn}`).join()

/** Returns a key that is equal for positions with the same system identifier, timeline and ancestry. */
export const getBranchKey = ({ systemId, timeline, forks }: TimelinePosition): string =>
  JSON.stringify([systemId, timeline, forks && getForksKey(forks)])

/**
 * Returns the recovery points in the same order, with `fork` set on each point that is, or may be, outside the current
 * history of their source. The current history is the history of the highest timeline in the records. Earlier values
 * of `fork` are replaced.
 *
 * @param points - Recovery points of any sources, in any order.
 * @param others - Further evidence, such as the recovery points in other repositories.
 */
export function markForks<Point extends PointSummary>(
  points: readonly Point[],
  others: readonly PointSummary[] = [],
): Point[] {
  // A backup with an unapplied configuration may come from another server, so it does not count as evidence.
  const evidence = [...points, ...others].filter(({ unappliedConfig }) => !unappliedConfig)
  const positioned = evidence.filter((point): point is PositionedPoint => point.position !== undefined)
  const marks = new Map<PointSummary, ForkMark | undefined>()
  for (const ofSource of Map.groupBy(positioned, ({ source }) => source).values()) {
    const systems = [...Map.groupBy(ofSource.toSorted(oldestFirst), ({ position }) => position.systemId).values()]
    for (const [index, ofSystem] of systems.entries()) {
      const judge = createJudge(ofSystem)
      const rewound = findRewoundPoints(ofSystem)
      // Systems share no history, so nothing shows whether a server that is backed up after its replacement is in use
      // again.
      const replacedAt = Date.parse(systems[index + 1]?.[0]?.completedAt ?? '')
      for (const point of ofSystem) {
        const isContested = rewound.has(point) || Date.parse(point.createdAt) > replacedAt
        marks.set(point, judge(point) ?? (isContested ? { state: 'undecided' } : undefined))
      }
    }
  }

  // A restore in place of anything but a cluster starts no timeline, so only its record shows it.
  for (const ofSource of Map.groupBy([...points, ...others], ({ source }) => source).values())
    for (const [point, mark] of findReplacedPoints(ofSource))
      if (marks.get(point)?.state !== 'abandoned') marks.set(point, mark)
  for (const point of points) if (point.unappliedConfig) marks.set(point, { state: 'unapplied' })
  return points.map((point) => (marks.get(point) || point.fork ? { ...point, fork: marks.get(point) } : point))
}

/**
 * Like {@link markForks} for one source, with the timelines in its WAL archives as further evidence. A promoted standby
 * archives WAL long before its first backup, and the backups of an old primary that was cut off cannot know of it.
 *
 * @param copies - The recovery points of the source in all its repositories.
 */
export function markArchivedForks<Point extends PointSummary>(
  points: readonly Point[],
  copies: readonly PointSummary[],
  archives: readonly ({ newestTimeline?: TimelineSighting } | undefined)[],
): Point[] {
  const sightings = archives.flatMap((archive) => archive?.newestTimeline ?? [])
  const carriers = sightings.flatMap(
    ({ systemId }) => copies.find((point) => point.position?.systemId === systemId && !point.unappliedConfig) ?? [],
  )
  return markForks(points, [...copies, ...carriers.map((point) => ({ ...point, sightings }))])
}

const oldestFirst = (a: PointSummary, b: PointSummary): number => Date.parse(a.createdAt) - Date.parse(b.createdAt)

/**
 * Returns a function that compares a recovery point with the highest timelines of its system. `points` must be sorted
 * oldest first.
 */
function createJudge(points: readonly PositionedPoint[]): (point: PositionedPoint) => ForkMark | undefined {
  const branches = collectBranches(points)

  // A copy of the server that was promoted with archiving on also leaves a timeline in the archive, but does not keep
  // writing to it.
  const lastBackupAt = Date.parse(points.at(-1)?.createdAt ?? '')
  const isSilent = ({ isOnlyArchived, lastSeenAt }: Branch) =>
    isOnlyArchived && lastBackupAt - lastSeenAt > ARCHIVE_SILENCE_MS
  const active = [...branches.values()].filter((branch) => !isSilent(branch))
  const timeline = Math.max(...active.map((branch) => branch.timeline))
  const silent = [...branches.values()].filter((branch) => isSilent(branch) && branch.timeline >= timeline)

  // Several servers can have the highest number. A record without the ancestry adds nothing to a record with it.
  const highest = active.filter((branch) => branch.timeline === timeline)
  const heads = highest.some(({ forks }) => forks) ? highest.filter(({ forks }) => forks) : highest

  return (point) => {
    const own = branches.get(getBranchKey(point.position)) as Branch
    const states = heads.map((head) => compareWithBranch(point, own, head))
    if (states.every((state) => state === 'abandoned')) return { state: 'abandoned', currentTimeline: timeline }
    return states.some(Boolean) || silent.some((branch) => compareWithBranch(point, own, branch))
      ? { state: 'undecided' }
      : undefined
  }
}

function collectBranches(points: readonly PositionedPoint[]): Map<string, Branch> {
  const sightings = points.flatMap(({ position, completedAt, sightings = [] }): TimelineSighting[] => [
    { ...position, at: completedAt },
    ...sightings.filter(({ systemId }) => systemId === position.systemId),
  ])
  const branches = new Map<string, Branch>()
  for (const sighting of sightings) {
    const key = getBranchKey(sighting)
    const lsn = parseLsn(sighting.lsn)
    const at = Date.parse(sighting.at)
    const { firstLsn = lsn, firstSeenAt = at, lastSeenAt = at, isOnlyArchived = true } = branches.get(key) ?? {}
    branches.set(key, {
      timeline: sighting.timeline,
      forks: sighting.forks,
      firstLsn: lsn - firstLsn < 0n ? lsn : firstLsn,
      firstSeenAt: Math.min(at, firstSeenAt),
      lastSeenAt: Math.max(at, lastSeenAt),
      isOnlyArchived: isOnlyArchived && sighting.isArchived === true,
    })
  }
  return branches
}

/**
 * Compares a recovery point on the branch `own` with a branch whose number is the same or higher. Returns undefined
 * unless they conflict.
 */
function compareWithBranch(
  { position, createdAt }: PositionedPoint,
  own: Branch,
  head: Branch,
): ForkMark['state'] | undefined {
  const { timeline, forks, isStandby } = position
  if (!head.forks) {
    if (timeline === head.timeline) return undefined
    if (getRecordEnd(position.lsn) > head.firstLsn) return 'abandoned'
    if (Date.parse(createdAt) <= head.firstSeenAt) return undefined
    // The server was still on its timeline after a later one had begun. A standby may only be slow to report the
    // switch.
    return isStandby ? 'undecided' : 'abandoned'
  }
  if (isInHistory(position, head)) return undefined
  if (timeline === head.timeline) return 'undecided'

  // If two servers chose the same number, they did not know of each other, and the higher number need not be the later
  // promotion.
  const listStarts = (branch: Branch) =>
    (branch.forks ?? []).map((fork, index, all) => ({ fork, timeline: all[index + 1]?.timeline ?? branch.timeline }))
  const isNumberReused = listStarts(own).some((a) =>
    listStarts(head).some((b) => a.timeline === b.timeline && getForksKey([a.fork]) !== getForksKey([b.fork])),
  )
  return forks && isNumberReused && own.lastSeenAt > head.firstSeenAt ? 'undecided' : 'abandoned'
}

/** Returns true if `position` is in the history of the timeline `head`, as far as their ancestries are known. */
export function isInHistory(
  position: Omit<TimelinePosition, 'systemId'>,
  head: Pick<TimelinePosition, 'timeline' | 'forks'>,
): boolean {
  if (!head.forks) return position.timeline <= head.timeline
  const depth =
    position.timeline === head.timeline
      ? head.forks.length
      : head.forks.findIndex((f) => f.timeline === position.timeline)
  if (depth < 0) return false
  if (position.forks && getForksKey(position.forks) !== getForksKey(head.forks.slice(0, depth))) return false
  const end = head.forks[depth]
  return end === undefined || getRecordEnd(position.lsn) <= parseLsn(end.lsn)
}

/**
 * The insert position on an empty WAL page follows the page header, but a timeline that forks there begins before the
 * header.
 */
function getRecordEnd(text: string): bigint {
  const lsn = parseLsn(text)
  return lsn % WAL_PAGE_BYTES <= MAX_PAGE_HEADER_BYTES ? lsn - (lsn % WAL_PAGE_BYTES) : lsn
}

/**
 * Returns the recovery points that have a lower position than an earlier backup with the same timeline number, and
 * those earlier backups. One server never goes back on a timeline. This finds two servers whose histories are equal or
 * unknown. `points` must be oldest first.
 */
function findRewoundPoints(points: readonly PositionedPoint[]): Set<PointSummary> {
  const rewound = new Set<PointSummary>()
  const ofPrimaries = points.filter(({ position }) => !position.isStandby)
  for (const ofBranch of Map.groupBy(ofPrimaries, ({ position }) => getBranchKey(position)).values()) {
    let furthest: PositionedPoint | undefined
    for (const point of ofBranch) {
      if (!furthest || getRecordEnd(point.position.lsn) >= getRecordEnd(furthest.position.lsn)) furthest = point
      else if (Date.parse(point.createdAt) > Date.parse(furthest.completedAt)) rewound.add(point).add(furthest)
    }
  }
  return rewound
}

/** The short labels of the marks, for lists. */
export const FORK_LABELS: Record<ForkMark['state'], string> = {
  abandoned: 'abandoned timeline',
  replaced: 'replaced by a restore',
  unapplied: 'unapplied configuration',
  undecided: 'history in doubt',
}

/**
 * Returns the warning about a recovery point that is, or may be, outside the current history. Returns undefined for any
 * other.
 */
export function describeFork({ source, id, fork, position, unappliedConfig }: PointSummary): string | undefined {
  if (unappliedConfig)
    return `${id} was taken by the worker ${unappliedConfig.worker}, whose configuration differed from the applied one in the ${formatList(unappliedConfig.parts)}. It is used only if you name it`
  if (fork?.state === 'replaced')
    return `${id} has data that the restore in place at ${fork.at} replaced, so it may contain the mistake that was repaired`
  if (!fork || !position) return undefined
  return fork.state === 'abandoned'
    ? `${id} is on the abandoned timeline ${position.timeline}. It lacks the commits of timeline ${fork.currentTimeline}, and may have commits that were discarded`
    : `${id} may be outside the current history: ${source} has had two histories, and their timelines do not show which is current. Check the data before you use it`
}
