/** Tests the choice of a random moment that several sources can be restored to. */
import { expect, test } from 'vitest'
import { intersectRanges, pickRandomTime } from '../../../../src/core/time/time-ranges.ts'

const range = (from: number, to: number) => ({ from, to })

test('picks only moments that all lists cover, and skips the gaps', () => {
  const shared = intersectRanges([range(0, 10), range(20, 40)], [range(5, 35), range(50, 60)])
  expect(shared).toEqual([range(5, 10), range(20, 35)])
  expect([0, 0.24, 0.25, 0.999].map((random) => pickRandomTime(shared, random))).toEqual([5, 9, 20, 34])
})

test('picks nothing if all periods are empty', () => {
  expect(pickRandomTime([range(10, 10), range(9, 3)])).toBeUndefined()
})
