/**
 * Decides which WAL can be pruned without affecting the recovery window or any backup.
 *
 * Holdfast deletes the files of a `holdfast wal push` archive itself (`planArchivePruning`). pgBackRest deletes its own
 * WAL by a count of full backups, so `planWalExpiry` computes that count and predicts its effect.
 */
import { listBasesInRange, isInTimelineHistory, type PitrBase } from './pitr-plan.ts'
import {
  type WalArchiveListing,
  listBranchTimelines,
  parseLsn,
  parseSegmentName,
  type SegmentRange,
  listContiguousRanges,
  listTimelineSpans,
} from './lsns.ts'
import type { EntryGap } from './entry-ranges.ts'

/** The files to prune from a `holdfast wal push` archive. */
export interface WalPrunePlan {
  /** The names of the files that can be deleted, oldest first. */
  prunable: string[]
  /**
   * Set if segments past the retention period must be kept: their number, and the ID of the recovery point that needs
   * them.
   */
  needed?: { segments: number; by: string }
  /** The reason why no WAL can be pruned. */
  skipReason?: string
  /**
   * The gaps in the WAL that follows a recovery point, whose ID is `after`. Replay from that recovery point stops at
   * the first gap.
   */
  missing?: { gaps: EntryGap[]; after: string }
}

/** The entry of a retention report that summarizes the pruning of one WAL archive. */
export interface WalPruneReport extends Pick<WalPrunePlan, 'needed' | 'skipReason'> {
  archive: string
  keep: string
  segments: number
  bytes: number
  /** The name of the first segment to prune. `last` is the name of the last segment. */
  first?: string
  last?: string
  /** True if pruning was skipped because of a problem that will not go away by itself. */
  unhealthy?: true
  /** The segment whose object lock stopped the pruning. Only the segments before it were deleted. */
  locked?: string
}

interface ArchivePruneRules {
  /** The retention cutoff. Files that were archived before this time have expired. */
  before: Date
  /**
   * The earliest WAL position that any recovery point needs, and the ID of that recovery point. Absent if no recovery
   * point uses the archive.
   */
  oldest?: { id: string; position: number }
  /** True if the source still writes to the archive. */
  isCurrent: boolean
}

/**
 * Selects the files to prune from the start of a WAL archive. Stops at the first file that has not expired or that a
 * recovery point needs.
 *
 * @param files - In WAL order. `position` is the last position in a file, in the driver's unit, such as a segment or
 *   entry number.
 */
export function planArchivePruning(
  files: readonly { name: string; position: number; archivedAt: Date }[],
  { before, oldest, isCurrent }: ArchivePruneRules,
): WalPrunePlan {
  // If no recovery point uses a former archive, it can be pruned. The current archive is kept, because its first backup
  // may be running.
  if (!oldest && isCurrent) return { prunable: [], skipReason: 'no recovery point uses it yet' }
  const expired = takeWhile(files, ({ archivedAt }) => archivedAt < before)
  const prunable = takeWhile(expired, ({ position }) => !oldest || position < oldest.position).map(({ name }) => name)
  const segments = expired.length - prunable.length
  return { prunable, needed: oldest && segments > 0 ? { segments, by: oldest.id } : undefined }
}

function takeWhile<T>(items: readonly T[], predicate: (item: T) => boolean): readonly T[] {
  const end = items.findIndex((item) => !predicate(item))
  return end < 0 ? items : items.slice(0, end)
}

/** A backup in the pgBackRest repository, whether or not a recovery point references it. */
export interface ArchivedBackup extends PitrBase {
  type: 'full' | 'incremental' | 'differential'
  /** Labels of the backups that this backup depends on, oldest first. */
  needs: string[]
  /**
   * True if point-in-time recovery can start from this backup: it belongs to a Holdfast recovery point that has not
   * failed verification.
   */
  base: boolean
}

type WalExpiry =
  | {
      /**
       * The number of newest full backups whose subsequent WAL is kept completely. Older backups keep only the WAL that
       * makes them consistent.
       */
      keepFulls: number
      /** Names of the WAL segments to prune, oldest first. */
      segments: string[]
      /**
       * Labels of the backups whose subsequent WAL is pruned. They remain restorable, but not to a later point in time.
       */
      backupsOnly: string[]
    }
  | { skipReason: string; unhealthy?: true }

/**
 * Plans the pruning of a pgBackRest archive.
 *
 * @param backups - Oldest first.
 * @param windowStart - The earliest time that must remain recoverable, in epoch milliseconds.
 * @returns The plan, or in `skipReason` the reason why nothing can be pruned.
 */
export function planWalExpiry(
  archive: WalArchiveListing,
  backups: readonly ArchivedBackup[],
  windowStart: number,
): WalExpiry {
  if (new Set(backups.map(({ systemId }) => systemId)).size > 1)
    return { skipReason: 'the backups belong to more than one database system' }
  const needed: { timeline: number; from: number; base: ArchivedBackup }[] = []
  for (const timeline of listBranchTimelines(archive)) {
    const range = listContiguousRanges(timeline, archive).at(-1)
    if (!range || !isRangeInWindow(range, windowStart)) continue
    // Find the newest base backup in the timeline's history that certainly ended before the window.
    const base = backups
      .filter(
        (backup) => backup.base && isInTimelineHistory(backup, timeline, archive) && endedBefore(backup, windowStart),
      )
      .sort((a, b) => (parseLsn(a.lsnStop) < parseLsn(b.lsnStop) ? -1 : 1))
      .at(-1)
    if (!base) return { skipReason: `no recovery point on timeline ${timeline} is older than the window` }
    const from = parseSegmentName(base.walStart, archive.segmentBytes)?.number ?? 0
    if (range.first.number > from)
      return { skipReason: `WAL is missing on timeline ${timeline} after ${base.walStart}`, unhealthy: true }
    needed.push({ timeline, from, base })
  }
  if (needed.length === 0) return { skipReason: 'nothing was archived within the window' }
  const root = Math.min(
    ...needed.map(({ base }) => backups.findIndex(({ label }) => label === (base.needs[0] ?? base.label))),
  )
  if (root < 0)
    return { skipReason: 'pgBackRest does not list the full backup that a recovery point needs', unhealthy: true }
  const segments = listExpiredSegments(backups, root, archive)
  const lost = segments.find((wal) => needed.some((need) => isNeeded(wal, need.timeline, need.from, archive)))
  if (lost !== undefined)
    return { skipReason: `${lost} is needed for the recovery window, but is older than a backup on another timeline` }
  return {
    keepFulls: backups.slice(root).filter(({ type }) => type === 'full').length,
    segments,
    backupsOnly: backups.slice(0, root).map(({ label }) => label),
  }
}

/**
 * Returns the labels of the base backups that the point-in-time recovery window needs, with their dependencies. On each
 * timeline, every contiguous range of WAL that extends into the window needs one base backup.
 *
 * @param windowStart - The earliest time that must remain recoverable, in epoch milliseconds.
 */
export function listWindowBaseLabels(
  archive: WalArchiveListing,
  backups: readonly ArchivedBackup[],
  windowStart: number,
): string[] {
  const points = backups.filter(({ base }) => base)
  const needed = listBranchTimelines(archive).flatMap((timeline) =>
    listContiguousRanges(timeline, archive)
      .filter((range) => isRangeInWindow(range, windowStart))
      .flatMap((range) => {
        const bases = listBasesInRange(range, timeline, archive, points)
        return bases.findLast((base) => endedBefore(base, windowStart)) ?? bases[0] ?? []
      }),
  )
  return [...new Set(needed.flatMap(({ label, needs }) => [...needs, label]))]
}

// Archive and backup times are truncated to whole seconds.
const isRangeInWindow = ({ lastStoredAt }: SegmentRange, windowStart: number) =>
  Date.parse(lastStoredAt) + 1000 > windowStart
const endedBefore = ({ stoppedAt }: PitrBase, windowStart: number) => Date.parse(stoppedAt) + 1000 <= windowStart

/**
 * Predicts which WAL segments pgBackRest would delete if `backups[root]` were the oldest backup to support
 * point-in-time recovery. The result lists all segments before the start of that backup, except segments written while
 * an older backup was running.
 */
function listExpiredSegments(backups: readonly ArchivedBackup[], root: number, archive: WalArchiveListing): string[] {
  const from = backups[root]?.walStart ?? ''
  const backupsOnly = backups.slice(0, root)
  // Compare names as strings, as pgBackRest does. All segments of an earlier timeline therefore count as older.
  const isKept = (wal: string) =>
    wal >= from || backupsOnly.some(({ walStart, walStop }) => walStart <= wal && wal <= walStop)
  return archive.segments
    .map(({ wal }) => wal)
    .filter((wal) => !isKept(wal))
    .sort()
}

function isNeeded(wal: string, timeline: number, from: number, archive: WalArchiveListing): boolean {
  const segment = parseSegmentName(wal, archive.segmentBytes)
  if (!segment || segment.number < from) return false
  return listTimelineSpans(timeline, archive).some(
    (span) => span.timeline === segment.timeline && segment.number <= span.to,
  )
}
