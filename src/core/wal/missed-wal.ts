/** Compares the WAL archives of one cluster in several repositories. */
import { computePitrWindows, isInTimelineHistory, type PitrBase } from './pitr-plan.ts'
import { listTimelineSpans, parseSegmentName, parseSegmentTimeline, type WalArchiveListing } from './lsns.ts'

/**
 * Lists the files that a repository needs to recover its backups up to the segment `last`, lacks, and can get from
 * `others`. Omits WAL that the repository has pruned, and WAL outside the history of `last`, such as the segments that
 * an old primary wrote after a failover.
 *
 * @returns The timelines whose history file is missing, and the names of the missing segments, each in ascending order.
 */
export function listMissedWal(
  own: { archive: WalArchiveListing; backups: readonly PitrBase[] },
  others: readonly { archive: WalArchiveListing }[],
  last: string,
): { timelines: number[]; segments: string[] } {
  const archive = {
    ...own.archive,
    histories: Object.assign({}, ...[...others, own].map((each) => each.archive.histories)),
  }
  const numberOf = (wal: string) => parseSegmentName(wal, archive.segmentBytes)?.number ?? -1
  const timeline = parseSegmentTimeline(last)
  const spans = listTimelineSpans(timeline, archive)
  const bases = own.backups.filter((base) => isInTimelineHistory(base, timeline, archive))
  const first = Math.min(...bases.map(({ walStart }) => numberOf(walStart)))
  const pruned = computePitrWindows(archive, bases).gaps.filter(({ expired }) => expired)
  const stored = new Set(archive.segments.map(({ wal }) => wal))
  const isMissed = (wal: string) => {
    if (stored.has(wal) || wal > last) return false
    const number = numberOf(wal)
    const isInHistory = spans.find(({ to }) => number <= to)?.timeline === parseSegmentTimeline(wal)
    return (
      number >= first && isInHistory && !pruned.some(({ afterWal, beforeWal }) => afterWal < wal && wal < beforeWal)
    )
  }
  // pgBackRest prunes the history files that precede its oldest backup.
  const oldestTimeline = Math.min(timeline, ...bases.map((base) => base.timeline))
  const timelines = Object.keys(archive.histories)
    .map(Number)
    .filter((each) => each >= oldestTimeline && each <= timeline && !own.archive.histories[each])
  return {
    timelines,
    segments: [...new Set(others.flatMap((other) => other.archive.segments.map(({ wal }) => wal)))]
      .filter(isMissed)
      .sort(),
  }
}
