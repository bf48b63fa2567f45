import { expect, test } from 'vitest'
import { roundUpToMillisecond } from '../../../../src/core/time/round-up.ts'

test.each([
  ['2026-01-15T12:00:00.123001Z', '2026-01-15T12:00:00.124Z'],
  ['2026-01-15T12:00:00.123000Z', '2026-01-15T12:00:00.123Z'],
  ['2026-01-15T12:00:59.9999Z', '2026-01-15T12:01:00.000Z'],
  ['2026-01-15 13:00:00.12345+01', '2026-01-15T12:00:00.124Z'],
  ['2026-01-15 13:00:00+01', '2026-01-15T12:00:00.000Z'],
])('rounds %s up to %s', (time, expected) => {
  expect(roundUpToMillisecond(time)).toBe(expected)
})
