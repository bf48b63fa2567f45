/** Calculations on PostgreSQL WAL: LSNs, segment names, timelines and their forks. */
import { errors } from '../errors.ts'

/** PostgreSQL's default WAL segment size, 16 MiB. */
export const DEFAULT_SEGMENT_BYTES = 16 * 1024 * 1024
const XLOG_ID_BYTES = 0x1_0000_0000

/**
 * Converts an LSN such as `16/B374D848` to a byte position.
 *
 * @throws INPUT_INVALID if the text is not an LSN.
 */
export function parseLsn(text: string): bigint {
  const found = /^([0-9A-Fa-f]{1,8})\/([0-9A-Fa-f]{1,8})$/.exec(text)
  if (!found)
    throw errors.inputInvalid(`"${text}" is not a WAL position`, { object: text, next: 'write it as 16/B374D848' })
  return (BigInt(`0x${found[1]}`) << 32n) | BigInt(`0x${found[2]}`)
}

/** Formats a byte position as an LSN, such as `16/B374D848`. */
export function formatLsn(lsn: bigint): string {
  return `${(lsn >> 32n).toString(16).toUpperCase()}/${(lsn & 0xffff_ffffn).toString(16).toUpperCase()}`
}

/**
 * Identifies a WAL segment. Consecutive segments have consecutive numbers, even where the low part of the file name
 * wraps around.
 */
export interface WalSegmentId {
  timeline: number
  number: number
}

const hex8 = (value: number) => value.toString(16).toUpperCase().padStart(8, '0')

/** Returns the 24-digit file name of a segment. */
export function segmentName({ timeline, number }: WalSegmentId, segmentBytes = DEFAULT_SEGMENT_BYTES): string {
  const perId = XLOG_ID_BYTES / segmentBytes
  return hex8(timeline) + hex8(Math.floor(number / perId)) + hex8(number % perId)
}

/**
 * Parses a segment file name. Returns undefined for other files, such as `.history`, `.backup` and `.partial` files.
 */
export function parseSegmentName(name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): WalSegmentId | undefined {
  if (!/^[0-9A-F]{24}$/.test(name)) return undefined
  const [timeline, id, rest] = [0, 8, 16].map((at) => Number.parseInt(name.slice(at, at + 8), 16)) as [
    number,
    number,
    number,
  ]
  const perId = XLOG_ID_BYTES / segmentBytes
  return rest < perId ? { timeline, number: id * perId + rest } : undefined
}

/** Returns the timeline in a segment name, regardless of the segment size. */
export const parseSegmentTimeline = (wal: string): number => Number.parseInt(wal.slice(0, 8), 16)

const SEGMENT_SIZES = Array.from({ length: 11 }, (_, power) => 2 ** (20 + power))

/**
 * Infers the segment size from LSNs and the names of the segments that contain them. initdb allows any power of two
 * from 1 MiB to 1 GiB.
 *
 * @returns The size in bytes, or undefined unless exactly one size fits.
 */
export function inferSegmentBytes(known: readonly { wal: string; lsn: string }[]): number | undefined {
  const nameAt = ({ wal, lsn }: { wal: string; lsn: string }, size: number) =>
    segmentName({ timeline: parseSegmentTimeline(wal), number: segmentNumberAt(parseLsn(lsn), size) }, size)
  const [only, ...others] = SEGMENT_SIZES.filter((size) => known.every((sample) => nameAt(sample, size) === sample.wal))
  return others.length === 0 ? only : undefined
}

/** Returns the number of the segment that contains the byte at this LSN. */
export function segmentNumberAt(lsn: bigint, segmentBytes = DEFAULT_SEGMENT_BYTES): number {
  return Number(lsn / BigInt(segmentBytes))
}

/**
 * Returns the number of the segment that contains the last byte before this LSN. Use it for the end LSN of a record.
 */
export function segmentNumberBefore(lsn: bigint, segmentBytes = DEFAULT_SEGMENT_BYTES): number {
  return lsn === 0n ? 0 : segmentNumberAt(lsn - 1n, segmentBytes)
}

/** Returns the first LSN after the segment. */
export function segmentEnd(number: number, segmentBytes = DEFAULT_SEGMENT_BYTES): bigint {
  return BigInt(number + 1) * BigInt(segmentBytes)
}

/** An ancestor timeline, and the LSN at which its child forked from it. */
export interface TimelineFork {
  timeline: number
  lsn: string
}

/** Parses a timeline history file. The oldest ancestor comes first. */
export function parseHistory(text: string): TimelineFork[] {
  return text.split('\n').flatMap((line) => {
    const found = /^\s*(\d+)\s+([0-9A-Fa-f]+\/[0-9A-Fa-f]+)/.exec(line)
    return found ? [{ timeline: Number(found[1]), lsn: formatLsn(parseLsn(found[2] as string)) }] : []
  })
}

/** A JSON-serializable listing of a WAL archive. */
export interface WalArchiveListing {
  segmentBytes: number
  /** The WAL segments in the archive, in any order. If only the start of one was streamed, `endOffset` is its length. */
  segments: { wal: string; storedAt: string; bytes?: number; endOffset?: number }[]
  /** The ancestors of each timeline. Timeline 1 has none. */
  histories: Record<number, TimelineFork[]>
  /** The archived segments that `segments` lacks wholly or in part because of damage, sorted by name. */
  unreadable?: string[]
}

/**
 * The WAL segments that a recovery reads from one timeline, as inclusive segment numbers. For the timeline on which the
 * recovery ends, `to` is Infinity.
 */
interface TimelineSpan {
  timeline: number
  from: number
  to: number
}

/**
 * Returns the timelines that replay follows to reach the given timeline, oldest first, each with its segment range. The
 * segment that contains a fork belongs to the child timeline, which has a copy of the parent's bytes before the fork.
 */
export function listTimelineSpans(
  timeline: number,
  archive: Pick<WalArchiveListing, 'histories' | 'segmentBytes'>,
): TimelineSpan[] {
  let from = 0
  const spans: TimelineSpan[] = []
  for (const fork of archive.histories[timeline] ?? []) {
    const forkSegment = segmentNumberAt(parseLsn(fork.lsn), archive.segmentBytes)
    if (forkSegment > from) spans.push({ timeline: fork.timeline, from, to: forkSegment - 1 })
    from = Math.max(from, forkSegment)
  }
  return [...spans, { timeline, from, to: Number.POSITIVE_INFINITY }]
}

/** Returns the name of the file from which a replay towards `timeline` reads the segment with this number. */
export function segmentNameInHistory(number: number, timeline: number, archive: WalArchiveListing): string {
  const span = listTimelineSpans(timeline, archive).find(({ to }) => number <= to)
  return segmentName({ timeline: span?.timeline ?? timeline, number }, archive.segmentBytes)
}

/** A run of consecutive archived WAL segments. It may begin on an ancestor timeline and continue on a descendant. */
export interface SegmentRange {
  first: WalSegmentId
  last: WalSegmentId
  lastStoredAt: string
  /** The position after the last stored byte. It is inside `last` if that segment is incomplete. */
  endLsn: bigint
}

/** Returns the contiguous ranges of archived segments in the timeline's history, oldest first. */
export function listContiguousRanges(timeline: number, archive: WalArchiveListing): SegmentRange[] {
  const spans = listTimelineSpans(timeline, archive)
  const byNumber = new Map<number, { segment: WalSegmentId; storedAt: string; endOffset: number }>()
  for (const { wal, storedAt, endOffset = archive.segmentBytes } of archive.segments) {
    const segment = parseSegmentName(wal, archive.segmentBytes)
    if (
      !segment ||
      !spans.some((s) => s.timeline === segment.timeline && s.from <= segment.number && segment.number <= s.to)
    )
      continue
    byNumber.set(segment.number, { segment, storedAt, endOffset })
  }
  const ranges: SegmentRange[] = []
  for (const [number, { segment, storedAt, endOffset }] of [...byNumber].sort(([a], [b]) => a - b)) {
    const open = ranges.at(-1)
    const start = segmentEnd(number - 1, archive.segmentBytes)
    const end = { last: segment, lastStoredAt: storedAt, endLsn: start + BigInt(endOffset) }
    if (open?.endLsn === start) Object.assign(open, end)
    else ranges.push({ first: segment, ...end })
  }
  return ranges
}

/**
 * Removes each incomplete segment whose bytes are all in a child timeline's copy of that segment. The last segment before
 * a promotion stays incomplete for ever, and would otherwise look like a second history.
 */
export function omitContinuedSegments(archive: WalArchiveListing): WalArchiveListing {
  const { segments, histories, segmentBytes } = archive
  const isContinued = ({ wal, endOffset }: WalArchiveListing['segments'][number]) => {
    const segment = endOffset !== undefined && parseSegmentName(wal, segmentBytes)
    if (!segment) return false
    const end = segmentEnd(segment.number - 1, segmentBytes) + BigInt(endOffset)
    const includesAll = ({ timeline, lsn }: TimelineFork) => timeline === segment.timeline && parseLsn(lsn) >= end
    return segments.some(
      (copy) =>
        copy.wal.endsWith(wal.slice(8)) &&
        (copy.endOffset ?? segmentBytes) >= endOffset &&
        histories[parseSegmentTimeline(copy.wal)]?.some(includesAll),
    )
  }
  return { ...archive, segments: segments.filter((segment) => !isContinued(segment)) }
}

/** Returns the name of the timeline's highest archived segment, or undefined if it has none. */
export function newestSegment({ segments }: Pick<WalArchiveListing, 'segments'>, timeline: number): string | undefined {
  const names = segments.map(({ wal }) => wal).filter((wal) => parseSegmentTimeline(wal) === timeline)
  return names.sort().at(-1)
}

/**
 * Returns the timelines that must be followed to cover all archived WAL, in ascending order. An ancestor timeline is
 * included only if it has segments beyond the point where its descendants forked, for example because an old primary
 * kept writing after a failover.
 */
export function listBranchTimelines(archive: WalArchiveListing): number[] {
  const newest = new Map<number, number>()
  for (const { wal } of archive.segments) {
    const segment = parseSegmentName(wal, archive.segmentBytes)
    if (segment) newest.set(segment.timeline, Math.max(segment.number, newest.get(segment.timeline) ?? -1))
  }
  const timelines = [...newest.keys()].sort((a, b) => a - b)
  const covers = (child: number, parent: number) =>
    child !== parent &&
    listTimelineSpans(child, archive).some((span) => span.timeline === parent && (newest.get(parent) ?? -1) <= span.to)
  return timelines.filter((parent) => !timelines.some((child) => covers(child, parent)))
}

/** Returns the LSN at which the histories of two timelines diverge, or undefined if they have no common ancestor. */
export function findDivergenceLsn(a: number, b: number, histories: WalArchiveListing['histories']): bigint | undefined {
  const getTimelineHistory = (timeline: number) => [...(histories[timeline] ?? []), { timeline, lsn: undefined }]
  const left = getTimelineHistory(a)
  const right = getTimelineHistory(b)
  let index = 0
  while (left[index + 1] && left[index + 1]?.timeline === right[index + 1]?.timeline) index += 1
  if (left[index]?.timeline !== right[index]?.timeline) return undefined
  // Both histories include this timeline. They diverge at the earlier of their forks from it.
  const ends = [left[index]?.lsn, right[index]?.lsn].filter((lsn) => lsn !== undefined).map(parseLsn)
  return ends.sort((first, second) => (first < second ? -1 : 1))[0]
}

/** Returns the timeline that contains the LSN in the history of `timeline`. */
export function timelineAt(lsn: string, timeline: number, histories: WalArchiveListing['histories']): number {
  return (histories[timeline] ?? []).find((fork) => parseLsn(lsn) <= parseLsn(fork.lsn))?.timeline ?? timeline
}
