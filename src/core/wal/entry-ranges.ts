/** Parses WAL segment names that contain a range of entry numbers, and detects gaps between the segments. */

/** Matches the name of a Raft cluster's WAL segment, such as `101-200.wal`. */
export const ENTRY_RANGE_PATTERN = '^(?<first>\\d+)-(?<last>\\d+)\\.wal$'

/** The first and last entry number of a WAL segment, inclusive. */
export interface EntryRange {
  first: number
  last: number
}

/**
 * Parses the numbers of a WAL segment's first and last log entry from its file name, such as `101-200.wal`. The regular
 * expression `names` must capture these numbers in the groups `first` and `last`. Returns undefined if the name does
 * not match.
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

/** An archived WAL segment. */
export interface EntrySegment extends EntryRange {
  name: string
  /** The time at which the segment was archived. All its entries were written by this time. */
  archivedAt: Date
}
