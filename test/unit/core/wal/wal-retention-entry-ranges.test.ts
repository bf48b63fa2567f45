/**
 * Tests WAL expiry planning: only the oldest segments expire, never recent ones or those that a recovery point needs.
 */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import type { EntrySegment } from '../../../../src/core/wal/entry-ranges.ts'
import { planArchivePruning } from '../../../../src/core/wal/wal-retention.ts'

const at = (day: number) => new Date(Date.UTC(2026, 0, day))
const segment = (first: number, last: number, day: number): EntrySegment => ({
  name: `${first}-${last}`,
  first,
  last,
  archivedAt: at(day),
})
const log = [segment(1, 10, 1), segment(11, 20, 2), segment(21, 30, 3), segment(31, 40, 4)]

/** Plans for a recovery point that contains the entries up to `through`. */
function plan(segments: EntrySegment[], through: number, before: Date) {
  const files = segments.map((file) => ({ ...file, position: file.last }))
  const { prunable, needed } = planArchivePruning(files, {
    before,
    oldest: { id: 'point', position: through + 1 },
    isCurrent: true,
  })
  return { prunable, needed: needed?.segments ?? 0 }
}

it('prunes only Raft WAL segments whose entries are all included in the recovery point', () => {
  expect(plan(log, 20, at(9))).toEqual({ prunable: ['1-10', '11-20'], needed: 2 })
  expect(plan(log, 19, at(9))).toEqual({ prunable: ['1-10'], needed: 3 })
  expect(plan(log, 0, at(9))).toEqual({ prunable: [], needed: 4 })
})

it('keeps segments that are newer than the cutoff, even if they are not needed', () => {
  expect(plan(log, Number.POSITIVE_INFINITY, at(3))).toEqual({ prunable: ['1-10', '11-20'], needed: 0 })
  expect(plan(log, Number.POSITIVE_INFINITY, at(9)).prunable).toHaveLength(4)
})

it('stops at a segment that was archived late, to avoid a gap', () => {
  const late = [segment(1, 10, 1), segment(11, 20, 8), segment(21, 30, 3)]
  expect(plan(late, 40, at(5))).toEqual({ prunable: ['1-10'], needed: 0 })
})

it('for any input, expires exactly the longest prefix of segments that are old and not needed', () => {
  const segments = fc
    .array(fc.record({ first: fc.nat(50), length: fc.nat(9), day: fc.integer({ min: 1, max: 20 }) }))
    .map((all) =>
      all
        .map(({ first, length, day }) => segment(first, first + length, day))
        .sort((a, b) => a.first - b.first || a.last - b.last),
    )
  fc.assert(
    fc.property(segments, fc.nat(60), fc.integer({ min: 1, max: 20 }), (all, through, day) => {
      const { prunable } = plan(all, through, at(day))
      expect(prunable).toEqual(all.slice(0, prunable.length).map(({ name }) => name))
      for (const pruned of all.slice(0, prunable.length)) {
        expect(pruned.last).toBeLessThanOrEqual(through)
        expect(pruned.archivedAt < at(day)).toBe(true)
      }
      const [next] = all.slice(prunable.length)
      if (next) expect(next.last > through || next.archivedAt >= at(day)).toBe(true)
    }),
  )
})
