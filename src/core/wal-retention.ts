/** Decides which WAL can be pruned from a pgBackRest archive without affecting the recovery window or any backup. */
import { listBasesInRange, isInTimelineHistory, type PitrBase } from './pitr-plan.ts'
import {
  type WalArchiveListing,
  listBranchTimelines,
  parseLsn,
  parseSegmentName,
  type SegmentRange,
  listContiguousRanges,
  listTimelineSpans,
} from './wal.ts'

/** A backup in the pgBackRest repository, whether or not a recovery point references it. */
export interface ArchivedBackup extends PitrBase {
  type: 'full' | 'incremental' | 'differential'
  /** Labels of the backups that it depends on, oldest first. */
  needs: string[]
  /** True if it is a recovery point that replay may start from. */
  base: boolean
}

export type WalExpiry =
  | {
      /**
       * All WAL from the start of this many of the newest full backups is kept. Older backups keep only the WAL that makes them consistent.
       */
      keepFulls: number
      /** Names of the segments that this prunes, oldest first. */
      segments: string[]
      /** Labels of the backups that keep only the WAL that makes them consistent. */
      alone: string[]
    }
  | { left: string; unhealthy?: true }

/**
 * Plans the pruning of a WAL archive.
 *
 * @param backups - Oldest first.
 * @param windowStart - The earliest time that must remain recoverable, in epoch milliseconds.
 * @returns The plan, or in `left` the reason why nothing can be pruned.
 */
export function planWalExpiry(archive: WalArchiveListing, backups: readonly ArchivedBackup[], windowStart: number): WalExpiry {
  if (new Set(backups.map(({ systemId }) => systemId)).size > 1) return { left: 'the backups belong to more than one database system' }
  const live = listBranchTimelines(archive).filter((timeline) => isTimelineInWindow(timeline, archive, windowStart))
  if (live.length === 0) return { left: 'nothing was archived within the window' }
  const needed: RequiredWal[] = []
  for (const timeline of live) {
    const base = findBaseBeforeWindow(windowStart, timeline, archive, backups)
    if (!base) return { left: `no recovery point on timeline ${timeline} is older than the window` }
    const from = toSegmentNumber(base.walStart, archive)
    const run = listContiguousRanges(timeline, archive).at(-1)
    if (!run || run.first.number > from) return { left: `WAL is missing on timeline ${timeline} after ${base.walStart}`, unhealthy: true }
    needed.push({ timeline, from, base })
  }
  const root = Math.min(...needed.map(({ base }) => backups.findIndex(({ label }) => label === (base.needs[0] ?? base.label))))
  if (root < 0) return { left: 'pgBackRest does not list the full backup that a recovery point needs', unhealthy: true }
  const segments = listExpiredSegments(backups, root, archive)
  const lost = segments.find((wal) => needed.some((need) => isNeeded(wal, need, archive)))
  if (lost !== undefined)
    return { left: `${lost} is needed to recover to a moment of the window, but is older than a backup on another timeline` }
  return {
    keepFulls: backups.slice(root).filter(({ type }) => type === 'full').length,
    segments,
    alone: backups.slice(0, root).map(({ label }) => label),
  }
}

/**
 * Returns the labels of the base backups that the recovery window needs, with their dependencies. Each contiguous range of WAL that extends
 * into the window needs one base, on each timeline.
 *
 * @param windowStart - The earliest time that must remain recoverable, in epoch milliseconds.
 */
export function listWindowBaseLabels(archive: WalArchiveListing, backups: readonly ArchivedBackup[], windowStart: number): string[] {
  const points = backups.filter(({ base }) => base)
  const needed = listBranchTimelines(archive).flatMap((timeline) =>
    listContiguousRanges(timeline, archive)
      .filter((run) => isRangeInWindow(run, windowStart))
      .flatMap((run) => {
        const bases = listBasesInRange(run, timeline, archive, points)
        return bases.findLast((base) => endedBefore(base, windowStart)) ?? bases[0] ?? []
      }),
  )
  return [...new Set(needed.flatMap(({ label, needs }) => [...needs, label]))]
}

interface RequiredWal {
  timeline: number
  from: number
  base: ArchivedBackup
}

const toSegmentNumber = (wal: string, { segmentBytes }: WalArchiveListing) => parseSegmentName(wal, segmentBytes)?.number ?? 0

/** True if the WAL of the timeline extends into the recovery window. */
function isTimelineInWindow(timeline: number, archive: WalArchiveListing, windowStart: number): boolean {
  const last = listContiguousRanges(timeline, archive).at(-1)
  return last !== undefined && isRangeInWindow(last, windowStart)
}

// Archive and backup times are truncated to whole seconds.
const isRangeInWindow = ({ lastStoredAt }: SegmentRange, windowStart: number) => Date.parse(lastStoredAt) + 1000 > windowStart
const endedBefore = ({ stoppedAt }: PitrBase, windowStart: number) => Date.parse(stoppedAt) + 1000 <= windowStart

/** Returns the newest base backup in the timeline's history that certainly ended before the window. */
function findBaseBeforeWindow(
  windowStart: number,
  timeline: number,
  archive: WalArchiveListing,
  backups: readonly ArchivedBackup[],
): ArchivedBackup | undefined {
  return backups
    .filter((backup) => backup.base && isInTimelineHistory(backup, timeline, archive) && endedBefore(backup, windowStart))
    .sort((a, b) => (parseLsn(a.lsnStop) < parseLsn(b.lsnStop) ? -1 : 1))
    .at(-1)
}

/** Lists the segments that pgBackRest would expire. It compares segment names as strings, so the timeline takes precedence. */
function listExpiredSegments(backups: readonly ArchivedBackup[], root: number, archive: WalArchiveListing): string[] {
  const from = backups[root]?.walStart ?? ''
  const alone = backups.slice(0, root)
  const isKept = (wal: string) => wal >= from || alone.some(({ walStart, walStop }) => walStart <= wal && wal <= walStop)
  return archive.segments
    .map(({ wal }) => wal)
    .filter((wal) => !isKept(wal))
    .sort()
}

function isNeeded(wal: string, { timeline, from }: RequiredWal, archive: WalArchiveListing): boolean {
  const segment = parseSegmentName(wal, archive.segmentBytes)
  if (!segment || segment.number < from) return false
  return listTimelineSpans(timeline, archive).some((stretch) => stretch.timeline === segment.timeline && segment.number <= stretch.to)
}
