import { expect, test } from 'vitest'
import { planNextAttempt } from '../../../src/contract/outage-retry.ts'

const MINUTE = 60_000

test('the pauses double up to ten minutes', () => {
  const plan = (pauses: number) => planNextAttempt({ now: 0, deadline: 1440 * MINUTE, pauses, attemptMs: 0 })
  expect([0, 1, 2, 3, 4, 5, 5000].map(plan)).toEqual([0.5, 1, 2, 4, 8, 10, 10].map((minutes) => minutes * MINUTE))
})

test('the last pause is shortened, so that the attempt ends before the deadline', () => {
  expect(planNextAttempt({ now: 0, deadline: 8 * MINUTE, pauses: 9, attemptMs: 2 * MINUTE })).toBe(5 * MINUTE)
})

test('a schedule that runs every minute gets no further attempt', () => {
  expect(planNextAttempt({ now: 0, deadline: MINUTE, pauses: 0, attemptMs: 0 })).toBeUndefined()
})
