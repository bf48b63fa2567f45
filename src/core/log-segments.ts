/** Gap detection and retention planning for log segments whose names contain a range of entry numbers. */

/** Matches the name of a Raft cluster's WAL segment, such as `101-200.wal`. */
export const ENTRY_RANGE_PATTERN = '^(?<first>\\d+)-(?<last>\\d+)\\.wal$'

/** The first and last entry number of a log segment, inclusive. */
export interface EntryRange {
  first: number
  last: number
}

/**
 * Reads the entry range from a segment name, using a pattern with the groups `first` and `last`. Returns undefined if the name does not
 * match.
 */
export function parseEntryRange(names: RegExp, name: string): EntryRange | undefined {
  const { first, last } = names.exec(name)?.groups ?? {}
  return first !== undefined && last !== undefined ? { first: Number(first), last: Number(last) } : undefined
}

/** Comparator that sorts segments by first entry, then by last entry. */
export const compareEntryRanges = (a: EntryRange, b: EntryRange): number => a.first - b.first || a.last - b.last

/** A range of missing entry numbers, inclusive. */
export interface EntryGap {
  from: number
  to: number
}

/**
 * Returns the ranges of entries that no segment contains.
 *
 * @param segments - Sorted with `compareEntryRanges`. They may overlap.
 * @param after - Entries up to this number count as present. By default, the search starts at the first segment.
 */
export function findEntryGaps(segments: readonly EntryRange[], after = (segments[0]?.first ?? 1) - 1): EntryGap[] {
  const gaps: EntryGap[] = []
  let through = after
  for (const { first, last } of segments) {
    if (first > through + 1) gaps.push({ from: through + 1, to: first - 1 })
    through = Math.max(through, last)
  }
  return gaps
}

/** An archived log segment. */
export interface LogSegment extends EntryRange {
  name: string
  /** No entry in the segment was written after this time. */
  archivedAt: Date
}

export interface LogExpiry {
  /** Names of the segments to prune, oldest first. */
  go: string[]
  /** Number of expired segments that are kept because a recovery point needs them or an earlier segment. */
  needed: number
}

/** The segments to prune from one archive, and the reasons for keeping the others. */
export interface LogPrunePlan {
  archive: string
  keep: string
  segments: number
  bytes: number
  /** `first` and `last` are the names of the first and last segment to prune. */
  first?: string
  last?: string
  needed?: { segments: number; by: string }
  /** The reason why nothing can be pruned. `unhealthy` is set if waiting will not resolve it. */
  left?: string
  unhealthy?: true
  /** The segment whose object lock stopped the pruning. Only the segments before it were deleted. */
  locked?: string
}

/**
 * Selects the oldest segments that have expired and that no recovery point needs. Pruning them leaves no gap.
 *
 * @param segments - Sorted by entry number.
 * @param through - No recovery point needs the entries up to and including this number.
 * @param before - Segments that were archived before this time have expired.
 */
export function planLogExpiry(segments: readonly LogSegment[], through: number, before: Date): LogExpiry {
  const old = takeWhile(segments, ({ archivedAt }) => archivedAt < before)
  const go = takeWhile(old, ({ last }) => last <= through)
  return { go: go.map(({ name }) => name), needed: old.length - go.length }
}

/** Returns the leading items that satisfy the predicate. */
function takeWhile<T>(all: readonly T[], predicate: (one: T) => boolean): readonly T[] {
  const at = all.findIndex((one) => !predicate(one))
  return at < 0 ? all : all.slice(0, at)
}
