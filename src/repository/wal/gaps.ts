/**
 * Detects missing files in a WAL archive. For PostgreSQL, the search follows the timeline history.
 *
 * For other databases, gaps are inferred from the numbers in the file names. A number could also be a timestamp, so
 * files are checked only if they match a configured pattern, or if at least half of their numbers are consecutive.
 */
import {
  compareEntryRanges,
  type EntryRange,
  parseEntryRange,
  type EntryGap,
  findEntryGaps,
} from '../../core/wal/entry-ranges.ts'
import {
  listBranchTimelines,
  listContiguousRanges,
  listTimelineSpans,
  segmentName,
  segmentNumberAt,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'

/** A range of missing WAL segments. A recovery that needs these segments stops before the segment `from`. */
export interface WalGap {
  from: string
  to: string
  segments: number
}

/**
 * Returns the ranges of missing segments in a PostgreSQL WAL archive, following the history of each timeline branch. A
 * gap that several branches share is reported once.
 */
export function findWalGaps(archive: WalArchiveListing): WalGap[] {
  const gaps = new Map<string, WalGap>()
  for (const timeline of listBranchTimelines(archive)) {
    const spans = listTimelineSpans(timeline, archive)
    const nameAt = (number: number) => {
      const on = spans.find(({ from, to }) => from <= number && number <= to)?.timeline ?? timeline
      return segmentName({ timeline: on, number }, archive.segmentBytes)
    }
    const ranges = listContiguousRanges(timeline, archive)
    for (const [index, { first }] of ranges.entries()) {
      const before = ranges[index - 1]
      if (!before) continue
      const from = segmentNumberAt(before.endLsn, archive.segmentBytes)
      const to = first.number - 1
      gaps.set(`${nameAt(from)} ${nameAt(to)}`, { from: nameAt(from), to: nameAt(to), segments: to - from + 1 })
    }
  }
  return [...gaps.values()].sort((a, b) => (a.from < b.from ? -1 : 1))
}

export interface SegmentSeries {
  /**
   * The pattern of the sequence's file names, such as `log-*.wal`, or the user's regular expression if that matched
   * them.
   */
  form: string
  counts: 'decimal' | 'hexadecimal' | 'entries'
  files: number
  first: string
  last: string
  /**
   * The gaps in the sequence. `from` and `to` are the first and last missing file name. If each file is named after a
   * range of log entries, such as `100-199.wal`, they are the first and last missing entry number.
   */
  gaps: { from: string; to: string; missing: number }[]
}

/**
 * Groups archived log files into sequences by the numbers in their names, and finds the gaps in each sequence.
 *
 * @param all - The names of the archived files.
 * @param names - A regular expression that parses a file name. The capture groups `first` and `last` must match the
 *   numbers of the file's first and last log entry.
 * @returns The sequences in `series`. `unread` lists the files that belong to no sequence and were therefore not
 *   checked for gaps.
 */
export function detectSeries(all: readonly string[], names?: string): { series: SegmentSeries[]; unread: string[] } {
  const series: SegmentSeries[] = []
  let unread = [...all]
  const take = (groups: NameGroup[]) => {
    const taken = new Set(groups.flat().map(({ name }) => name))
    series.push(...groups.map(summarizeSeries))
    unread = unread.filter((name) => !taken.has(name))
  }
  if (names !== undefined) take(groupByForm(all, createPatternParser(names)))
  for (const parser of [
    parseRangeName,
    createCounterParser('hexadecimal', HEX),
    createCounterParser('decimal', DECIMAL),
  ])
    take(groupByForm(unread, parser).filter(isSequence))
  return { series, unread }
}

type ParsedName = EntryRange & {
  counts: SegmentSeries['counts']
  /** The text before the sequence number, such as `log-` in `log-0042.wal`. */
  prefix: string
  digits: string
  suffix: string
  form: string
}
/** WAL file names that differ only in their sequence number, parsed and sorted by that number. Never empty. */
type NameGroup = (ParsedName & { name: string })[]

function groupByForm(all: readonly string[], parse: (name: string) => ParsedName | undefined): NameGroup[] {
  const valid = all.flatMap((name) => {
    const parsed = parse(name)
    return !parsed || !Number.isSafeInteger(parsed.last) || parsed.first > parsed.last ? [] : [{ name, ...parsed }]
  })
  return [...Map.groupBy(valid, ({ form }) => form).values()].map((members) => members.sort(compareEntryRanges))
}

/**
 * Returns true if the numbers in a group of file names form a sequence: no ranges overlap, and at least half directly
 * follow their predecessor. Unrelated numbers, such as timestamps, fail this test.
 */
function isSequence(members: NameGroup): boolean {
  const [sample] = members
  if (sample?.counts === 'hexadecimal') {
    if (
      !members.some(({ digits }) => /[a-f]/i.test(digits)) ||
      members.some(({ digits }) => digits.length !== sample.digits.length)
    )
      return false
  }
  // Dates appear consecutive, but would show a false gap at the end of each month.
  if (members.every(({ digits }) => isCalendarDate(digits))) return false
  const steps = members.slice(1).map(({ first }, index) => first - (members[index]?.last ?? 0))
  return (
    steps.length > 0 && steps.every((step) => step > 0) && 2 * steps.filter((step) => step === 1).length >= steps.length
  )
}

function isCalendarDate(digits: string): boolean {
  const [, year, month, day] = /^((?:19|20)\d\d)(\d\d)(\d\d)$/.exec(digits) ?? []
  return year !== undefined && !Number.isNaN(Date.parse(`${year}-${month}-${day}`))
}

function summarizeSeries(members: NameGroup): SegmentSeries {
  const { form = '', counts = 'entries', name: first = '' } = members[0] ?? {}
  const gaps = findEntryGaps(members).map(({ from, to }: EntryGap) => ({
    from: formatMissingName(from, members),
    to: formatMissingName(to, members),
    missing: to - from + 1,
  }))
  return { form, counts, files: members.length, first, last: members.at(-1)?.name ?? '', gaps }
}

/**
 * Returns the name of a missing file, formatted like the neighboring file names. If names are ranges of entries,
 * returns just the number.
 */
function formatMissingName(number: number, members: NameGroup): string {
  const before = members.findLast(({ last }) => last < number)
  if (!before || before.counts === 'entries') return String(number)
  const written = number.toString(before.counts === 'decimal' ? 10 : 16).padStart(before.digits.length, '0')
  return (
    before.prefix +
    (members.some(({ digits }) => /[A-F]/.test(digits)) ? written.toUpperCase() : written) +
    before.suffix
  )
}

function createPatternParser(names: string): (name: string) => ParsedName | undefined {
  const expression = new RegExp(names)
  return (name) => {
    const entries = parseEntryRange(expression, name)
    return entries && { ...entries, counts: 'entries', form: names, prefix: '', digits: '', suffix: '' }
  }
}

/** Matches the extensions at the end of a file name, such as `.wal.lz4`. An extension may contain digits. */
const EXTENSIONS = /(?:\.[A-Za-z][A-Za-z0-9]*)*$/
const RANGE = /^(\D*|.*\D)(\d+)([-_])(\d+)$/
const DECIMAL = /^(|.*\D)(\d+)$/
const HEX = /^(|.*[^0-9a-fA-F])([0-9a-f]{4,}|[0-9A-F]{4,})$/

function splitExtensions(name: string): [stem: string, suffix: string] {
  const [suffix = ''] = EXTENSIONS.exec(name) ?? []
  return [name.slice(0, name.length - suffix.length), suffix]
}

function parseRangeName(name: string): ParsedName | undefined {
  const [stem, suffix] = splitExtensions(name)
  const [, prefix = '', first, between = '', last] = RANGE.exec(stem) ?? []
  if (first === undefined || last === undefined) return undefined
  const form = `${prefix}*${between}*${suffix}`
  return { first: Number(first), last: Number(last), counts: 'entries', form, prefix, digits: '', suffix }
}

const createCounterParser =
  (counts: 'decimal' | 'hexadecimal', expression: RegExp) =>
  (name: string): ParsedName | undefined => {
    const [stem, suffix] = splitExtensions(name)
    const [, prefix = '', digits] = expression.exec(stem) ?? []
    if (digits === undefined) return undefined
    const value = Number.parseInt(digits, counts === 'decimal' ? 10 : 16)
    return { first: value, last: value, counts, form: `${prefix}*${suffix}`, prefix, digits, suffix }
  }
