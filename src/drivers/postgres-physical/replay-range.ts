/** Plans the replay with which a verification tests the archived WAL after a base backup. */
import type { Manifest } from '../../core/records/schemas.ts'
import {
  formatLsn,
  listContiguousRanges,
  parseLsn,
  parseSegmentName,
  parseSegmentTimeline,
  segmentEnd,
  segmentNameInHistory,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'
import { isInTimelineHistory, listBasesInRange } from '../../core/wal/pitr-plan.ts'
import type { WalReplayRange } from '../../driver-kit/capabilities.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'

/**
 * Plans a replay from the base backup `from` up to the base backup `to`, or without `to` up to the end of the archive.
 *
 * @param listing - The WAL of the cluster of `from`.
 */
export function planReplayRange(listing: WalArchiveListing, from: Manifest, to?: Manifest): WalReplayRange {
  const { segmentBytes } = listing
  const base = pitrBaseFromManifest(from)
  const end = to && pitrBaseFromManifest(to)
  const since = base.stoppedAt
  if (end && end.systemId !== base.systemId)
    return { since, segments: [], skipReason: `${from.id} is a backup of another cluster`, isOtherHistory: true }

  const timeline =
    end?.timeline ??
    listing.segments.reduce((highest, { wal }) => Math.max(highest, parseSegmentTimeline(wal)), base.timeline)
  if (!isInTimelineHistory(base, timeline, listing))
    return {
      since,
      segments: [],
      skipReason: `${from.id} is not in the history of timeline ${timeline}`,
      isOtherHistory: true,
    }

  const numberOf = (wal: string) => parseSegmentName(wal, segmentBytes)?.number ?? -1
  const first = numberOf(base.walStart)
  const endLsn = end && parseLsn(end.restorePoint?.lsn ?? end.lsnStop)
  const isInRange = (wal: string, number = numberOf(wal)) =>
    number >= first &&
    (endLsn === undefined || segmentEnd(number - 1, segmentBytes) < endLsn) &&
    wal === segmentNameInHistory(number, timeline, listing)
  const segments = listing.segments
    .filter(({ wal }) => isInRange(wal))
    .sort((a, b) => numberOf(a.wal) - numberOf(b.wal))

  const ranges = listContiguousRanges(timeline, listing)
  const range = ranges.find((each) => listBasesInRange(each, timeline, listing, [base]).length > 0)
  const isComplete =
    endLsn === undefined
      ? range === ranges.at(-1) && !listing.unreadable?.some((wal) => isInRange(wal))
      : (range?.endLsn ?? 0n) >= endLsn
  if (!range || !isComplete)
    return { since, segments, skipReason: `the WAL after ${from.id} has a gap, or has expired` }
  if (!end) return { since, segments, target: { endOfLog: true, timeline } }

  // Replay stops at an LSN only if a record follows it, which is not certain for the end of a backup.
  const lastSegmentStart = segmentEnd(numberOf(end.walStop) - 1, segmentBytes)
  if ((end.restorePoint ? parseLsn(end.restorePoint.lsn) : lastSegmentStart) <= parseLsn(base.lsnStop))
    return { since, segments, skipReason: `no WAL leads from ${from.id} to ${to.id}` }
  const stop = end.restorePoint ? { name: end.restorePoint.name } : { lsn: formatLsn(lastSegmentStart) }
  return { since, segments, target: { ...stop, timeline } }
}
