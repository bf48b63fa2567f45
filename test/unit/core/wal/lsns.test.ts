/** Tests LSN and WAL segment arithmetic, with properties and with results from PostgreSQL's own functions. */
import fc from 'fast-check'
import { describe, expect, test } from 'vitest'
import {
  type WalArchiveListing,
  listBranchTimelines,
  findDivergenceLsn,
  formatLsn,
  parseHistory,
  parseLsn,
  parseSegmentName,
  listContiguousRanges,
  segmentNumberBefore,
  inferSegmentBytes,
  segmentEnd,
  segmentName,
  segmentNumberAt,
  timelineAt,
  listTimelineSpans,
} from '../../../../src/core/wal/lsns.ts'

const MIB = 1024 * 1024
const sizes = fc.constantFrom(1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024).map((mib) => mib * MIB)
const lsns = fc.bigInt({ min: 0n, max: 0xffff_ffff_ffffn })

describe('LSNs and WAL segments', () => {
  test('an LSN round-trips through formatting and parsing', () => {
    fc.assert(
      fc.property(fc.bigInt({ min: 0n, max: 0xffff_ffff_ffff_ffffn }), (lsn) => parseLsn(formatLsn(lsn)) === lsn),
    )
  })

  test('a segment name round-trips for every segment size', () => {
    fc.assert(
      fc.property(lsns, fc.integer({ min: 1, max: 0xffff_ffff }), sizes, (lsn, timeline, bytes) => {
        const segment = { timeline, number: segmentNumberAt(lsn, bytes) }
        expect(parseSegmentName(segmentName(segment, bytes), bytes)).toEqual(segment)
      }),
    )
  })

  test('infers the segment size from an LSN and its segment name, except in the first segment of each 4 GiB', () => {
    fc.assert(
      fc.property(lsns, sizes, (lsn, bytes) => {
        const wal = segmentName({ timeline: 3, number: segmentNumberAt(lsn, bytes) }, bytes)
        const found = inferSegmentBytes([{ wal, lsn: formatLsn(lsn) }])
        expect(found ?? bytes).toBe(bytes)
        if (!wal.endsWith('00000000')) expect(found).toBe(bytes)
      }),
    )
  })

  test('every LSN lies within its segment, and segment names sort in LSN order', () => {
    fc.assert(
      fc.property(lsns, lsns, sizes, (a, b, bytes) => {
        const at = segmentNumberAt(a, bytes)
        expect(a < segmentEnd(at, bytes) && a >= segmentEnd(at, bytes) - BigInt(bytes)).toBe(true)
        const name = (lsn: bigint) => segmentName({ timeline: 3, number: segmentNumberAt(lsn, bytes) }, bytes)
        expect(a <= b ? name(a) <= name(b) : name(a) >= name(b)).toBe(true)
      }),
    )
  })

  test('segment names match those of PostgreSQL', () => {
    expect(segmentName({ timeline: 1, number: segmentNumberAt(parseLsn('0/3000148')) })).toBe(
      '000000010000000000000003',
    )
    expect(segmentName({ timeline: 0x2a, number: segmentNumberAt(parseLsn('16/FF000000')) })).toBe(
      '0000002A00000016000000FF',
    )
    // A record that ends exactly at a segment boundary belongs to the previous segment.
    expect(segmentNumberBefore(parseLsn('1/0'))).toBe(255)
    expect(parseSegmentName('0000000100000000000000FF')).toEqual({ timeline: 1, number: 255 })
    for (const other of ['00000002.history', '000000010000000000000008.partial', '000000010000000000000100', 'x'])
      expect(parseSegmentName(other)).toBeUndefined()
  })

  test('rejects an invalid LSN and shows an example', () => {
    for (const text of ['', '0', '0/', 'G/1', '0/123456789'])
      expect(() => parseLsn(text)).toThrow(
        expect.objectContaining({ code: 'INPUT_INVALID', next: 'write it as 16/B374D848' }),
      )
  })
})

const archiveOf = (
  names: Record<number, number[]>,
  histories: WalArchiveListing['histories'] = {},
): WalArchiveListing => ({
  segmentBytes: 16 * MIB,
  histories,
  segments: Object.entries(names).flatMap(([timeline, numbers]) =>
    numbers.map((number) => ({
      wal: segmentName({ timeline: Number(timeline), number }),
      storedAt: new Date(number * 60_000).toISOString(),
    })),
  ),
})

describe('WAL ranges and timelines', () => {
  test('contiguous ranges cover exactly the archived segments, in any listing order', () => {
    fc.assert(
      fc.property(fc.uniqueArray(fc.integer({ min: 0, max: 60 }), { minLength: 1 }), (numbers) => {
        const runs = listContiguousRanges(1, archiveOf({ 1: numbers }))
        const covered = runs.flatMap(({ first, last }) =>
          Array.from({ length: last.number - first.number + 1 }, (_, index) => first.number + index),
        )
        expect(covered).toEqual([...numbers].sort((a, b) => a - b))
        for (const [index, run] of runs.entries())
          if (index > 0) expect(run.first.number).toBeGreaterThan((runs[index - 1]?.last.number ?? 0) + 1)
      }),
    )
  })

  test('assigns the fork segment to the child timeline, and treats later parent segments as a separate branch', () => {
    const archive = archiveOf({ 1: [3, 4, 5, 6, 7], 2: [5, 6] }, { 2: [{ timeline: 1, lsn: '0/5800000' }] })
    expect(listTimelineSpans(2, archive)).toEqual([
      { timeline: 1, from: 0, to: 4 },
      { timeline: 2, from: 5, to: Number.POSITIVE_INFINITY },
    ])
    expect(listContiguousRanges(2, archive)).toMatchObject([
      { first: { timeline: 1, number: 3 }, last: { timeline: 2, number: 6 } },
    ])
    expect(listBranchTimelines(archive)).toEqual([1, 2])
    expect(listBranchTimelines(archiveOf({ 1: [3, 4], 2: [5] }, archive.histories))).toEqual([2])
  })

  test('finds the timeline that contains an LSN', () => {
    const histories = parseHistories({ 3: '1\t0/5000000\tx\n2\t0/7000000\ty\n' })
    expect(['0/4000000', '0/5000000', '0/5000001', '0/7000001'].map((lsn) => timelineAt(lsn, 3, histories))).toEqual([
      1, 1, 2, 3,
    ])
    expect(timelineAt('0/9000000', 1, histories)).toBe(1)
  })

  test('finds the LSN at which two timelines diverge', () => {
    const histories = parseHistories({
      2: '1\t0/5000000\tno recovery target specified\n',
      3: '1\t0/5000000\tx\n2\t0/7000000\ty\n',
      4: '1\t0/4000000\tx\n',
    })
    expect(findDivergenceLsn(1, 2, histories)).toBe(parseLsn('0/5000000'))
    expect(findDivergenceLsn(2, 3, histories)).toBe(parseLsn('0/7000000'))
    expect(findDivergenceLsn(3, 4, histories)).toBe(parseLsn('0/4000000'))
    expect(findDivergenceLsn(3, 1, histories)).toBe(parseLsn('0/5000000'))
    expect(findDivergenceLsn(1, 9, { 9: [{ timeline: 8, lsn: '0/1' }] })).toBeUndefined()
  })
})

function parseHistories(texts: Record<number, string>): WalArchiveListing['histories'] {
  return Object.fromEntries(Object.entries(texts).map(([timeline, text]) => [timeline, parseHistory(text)]))
}
