/**
 * The writes that a failover or a restore in place has discarded: when they were committed, where they are, and how to
 * read them. Combines the stored WAL with the records of failovers and rebuilds. Performs no I/O.
 */
import { describeExport } from '../contract/failover.ts'
import { errors } from '../core/errors.ts'
import { plural } from '../core/format.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import type { LostWritesRecord } from '../core/records/timelines.ts'
import type { DiscardedWal } from '../core/wal/discarded-wal.ts'
import type { RecoveryWindow } from '../core/wal/pitr-plan.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'

/** The discarded writes of one timeline. */
export interface LostInterval {
  systemId?: string
  timeline: number
  /** The period (ISO 8601) in which they were committed, or may have been. Absent if the WAL cannot be read. */
  from?: string
  to?: string
  /** The part that the stored WAL has. */
  stored?: DiscardedWal
  /** The part that the old primary has, or had until its rebuild. Known only after a failover that Holdfast ran. */
  recorded?: LostWritesRecord
}

/**
 * Returns the discarded writes of a source, oldest first.
 *
 * @param points - The recovery points of the source and of its server, which carry the records of failovers.
 */
export function listLostIntervals(
  points: readonly PointSummary[],
  windows: readonly RecoveryWindow[] = [],
): LostInterval[] {
  const intervals = new Map<string, LostInterval>()
  const add = (systemId: string | undefined, timeline: number, part: Partial<LostInterval>) => {
    const key = `${systemId}/${timeline}`
    intervals.set(key, { systemId, timeline, ...intervals.get(key), ...part })
  }

  // The record of a rebuild replaces that of the failover.
  const sightings = points.flatMap(({ sightings = [] }) => sightings)
  for (const { systemId, lostWrites } of sightings.sort((a, b) => Date.parse(a.at) - Date.parse(b.at)))
    if (lostWrites)
      add(systemId, lostWrites.timeline, { recorded: lostWrites.rebuild?.transactions === 0 ? undefined : lostWrites })
  for (const { systemId, timeline, discarded } of windows)
    if (discarded && discarded.commits !== 0) add(systemId, timeline, { stored: discarded })

  return [...intervals.values()]
    .filter(({ stored, recorded }) => stored || recorded)
    .map((interval) => {
      const times = [interval.stored, interval.recorded].flatMap((part) => [part?.from ?? [], part?.to ?? []].flat())
      const sorted = times.sort((a, b) => Date.parse(a) - Date.parse(b))
      return { ...interval, from: sorted[0], to: sorted.at(-1) }
    })
    .sort((a, b) => a.timeline - b.timeline)
}

const isBetween = (time: string, from = '', to = ''): boolean =>
  Date.parse(from) <= Date.parse(time) && Date.parse(time) <= Date.parse(to)

/**
 * Requires a choice between the two histories, if the source had discarded commits at `time` (ISO 8601), and the stored
 * WAL has them. The source had them until the first commit of the next timeline.
 *
 * @throws TARGET_AMBIGUOUS in that case. Its details have the `timelines`.
 */
export function requireOneHistory(intervals: readonly LostInterval[], time: string): void {
  const includesTime = ({ stored, to }: LostInterval) =>
    isBetween(time, stored?.from, Date.parse(time) < Date.parse(stored?.resumedAt ?? '') ? time : to)
  const { timeline, stored, to } = intervals.findLast(includesTime) ?? {}
  if (!stored?.from) return
  const { successor, from } = stored
  throw errors.targetAmbiguous(
    `${time} has two histories, because a failover or a restore has discarded the writes from ${from} to ${to}`,
    {
      object: time,
      next: `add --target timeline=${successor} for the history that went on without these writes, or --target timeline=${timeline} to get them`,
      details: { timelines: [timeline, successor] },
    },
  )
}

/** Returns the last moment (ISO 8601) before the discarded commits of a timeline, if the stored WAL shows it. */
export function findForkTime(intervals: readonly LostInterval[], timeline: number | undefined): string | undefined {
  const from = intervals.findLast((interval) => interval.timeline === timeline)?.stored?.from
  // The time of a commit is rounded up.
  return from && new Date(Date.parse(from) - 2).toISOString()
}

/** Returns a warning if the old primary may have committed writes up to `time` (ISO 8601) that a recovery then lacks. */
export function warnOfLostWrites(intervals: readonly LostInterval[], time: string): Warning[] {
  const { recorded, stored } = intervals.findLast((one) => isBetween(time, one.recorded?.from, one.recorded?.to)) ?? {}
  // A failover knows only the last commit that has survived. The stored WAL shows the first that has not.
  if (!recorded || Date.parse(time) < Date.parse(stored?.from ?? '')) return []
  const lacks = recorded.rebuild?.transactions ? 'lacks the' : 'may lack'
  return toWarnings(
    'lost-writes',
    `This data ${lacks} writes that ${recorded.site} committed from ${recorded.from} on, and that a failover discarded. ${locateRecorded(recorded)}`,
  )
}

function locateRecorded({ site, group, rebuild }: LostWritesRecord): string {
  if (!rebuild) return `The disk of ${site} has all of them. To export them: holdfast standby rebuild ${group}`
  if (rebuild.exported) return describeExport(rebuild.exported)
  return rebuild.transactions === undefined
    ? `The rebuild of ${site} could not export them`
    : `The rebuild of ${site} found no rows to export`
}

/**
 * Describes the discarded writes of a source, and the command that reads them.
 *
 * @param formatTime - Formats a time in ISO 8601.
 * @param isClusterLost - If true, the command names a time, because a new cluster will reuse the number of the timeline.
 */
export function describeLostInterval(
  source: string,
  { timeline, from, to, stored, recorded }: LostInterval,
  formatTime: (time: string) => string,
  isClusterLost = false,
): string {
  const { transactions } = recorded?.rebuild ?? {}
  const storedCommits = stored?.commits && `${stored.isPartial ? 'at least ' : ''}${plural(stored.commits, 'commit')}`
  const amount = transactions ? plural(transactions, 'commit') : recorded && storedCommits ? 'writes' : storedCommits
  const period = from && to ? `, from ${formatTime(from)} to ${formatTime(to)}` : ''
  const cause = recorded ? 'A failover' : 'A failover or a restore'
  const end = isClusterLost && stored?.to ? `--time ${stored.to}` : '--target end-of-log'
  const restore = `holdfast restore ${source} ${end} --target timeline=${timeline}`
  return [
    `${cause} ${amount ? `discarded ${amount}` : 'may have discarded writes'} of timeline ${timeline}${period}`,
    stored && `The stored WAL has ${recorded && storedCommits ? storedCommits : 'them'}. To read them: ${restore}`,
    recorded && locateRecorded(recorded),
  ]
    .filter(Boolean)
    .join('. ')
}
