/**
 * Detects gaps in a WAL archive: along the timelines of PostgreSQL, and in the segment names of other engines.
 *
 * The names of other engines form a sequence only if they match the configured pattern, or if at least half of them are consecutive.
 */
import { compareEntryRanges, type EntryRange, parseEntryRange, type EntryGap, findEntryGaps } from '../../core/wal-entry-ranges.ts'
import { listBranchTimelines, listContiguousRanges, listTimelineSpans, segmentName, type WalArchiveListing } from '../../core/wal.ts'

/** A range of missing segments. Recovery along this path cannot get past `from`. */
export interface WalGap {
  from: string
  to: string
  segments: number
}

/** Returns the gaps along the history of each timeline branch. A gap that several branches share is reported once. */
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
      const [from, to] = [before.last.number + 1, first.number - 1]
      gaps.set(`${nameAt(from)} ${nameAt(to)}`, { from: nameAt(from), to: nameAt(to), segments: to - from + 1 })
    }
  }
  return [...gaps.values()].sort((a, b) => (a.from < b.from ? -1 : 1))
}

export interface SegmentSeries {
  /** The common shape of the names, with `*` for each number, or the configured pattern. */
  form: string
  counts: 'decimal' | 'hexadecimal' | 'entries'
  files: number
  first: string
  last: string
  /** Missing ranges, as file names or, if the names contain entry ranges, as entry numbers. */
  gaps: { from: string; to: string; missing: number }[]
}

/**
 * Groups names into series.
 *
 * @param names - The optional configured regular expression, with the capture groups `first` and `last`.
 * @returns The series, and in `unread` the names that belong to none, so that gaps cannot be detected.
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
  for (const guess of [parseRangeName, createCounterParser('hexadecimal', HEX), createCounterParser('decimal', DECIMAL)])
    take(groupByForm(unread, guess).filter(isSequence))
  return { series, unread }
}

type ParsedName = EntryRange & {
  counts: SegmentSeries['counts']
  /** `prefix` and `suffix` are the text around a counter's digits. */
  prefix: string
  digits: string
  suffix: string
  form: string
}
/** Names of the same form, in ascending order. Never empty. */
type NameGroup = (ParsedName & { name: string })[]

function groupByForm(all: readonly string[], parse: (name: string) => ParsedName | undefined): NameGroup[] {
  const valid = all.flatMap((name) => {
    const parsed = parse(name)
    return !parsed || !Number.isSafeInteger(parsed.last) || parsed.first > parsed.last ? [] : [{ name, ...parsed }]
  })
  return [...Map.groupBy(valid, ({ form }) => form).values()].map((members) => members.sort(compareEntryRanges))
}

/**
 * Returns true if no names overlap and at least half directly follow their predecessor. Unrelated numbers, such as timestamps, fail this
 * test.
 */
function isSequence(members: NameGroup): boolean {
  const [one] = members
  if (one?.counts === 'hexadecimal') {
    if (!members.some(({ digits }) => /[a-f]/i.test(digits)) || members.some(({ digits }) => digits.length !== one.digits.length))
      return false
  }
  // Dates appear consecutive, but would show a false gap at the end of each month.
  if (members.every(({ digits }) => isCalendarDate(digits))) return false
  const steps = members.slice(1).map(({ first }, index) => first - (members[index]?.last ?? 0))
  return steps.length > 0 && steps.every((step) => step > 0) && 2 * steps.filter((step) => step === 1).length >= steps.length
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

/** Formats a missing number in the style of the neighboring names. */
function formatMissingName(number: number, members: NameGroup): string {
  const before = members.findLast(({ last }) => last < number)
  if (!before || before.counts === 'entries') return String(number)
  const written = number.toString(before.counts === 'decimal' ? 10 : 16).padStart(before.digits.length, '0')
  return before.prefix + (members.some(({ digits }) => /[A-F]/.test(digits)) ? written.toUpperCase() : written) + before.suffix
}

function createPatternParser(names: string): (name: string) => ParsedName | undefined {
  const expression = new RegExp(names)
  return (name) => {
    const entries = parseEntryRange(expression, name)
    return entries && { ...entries, counts: 'entries', form: names, prefix: '', digits: '', suffix: '' }
  }
}

/** Trailing extensions, which may contain digits, such as `.wal.lz4`. */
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
