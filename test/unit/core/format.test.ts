import { expect, it } from 'vitest'
import { formatBytes, formatDuration } from '../../../src/core/format.ts'

it.each([
  [0, '0 s'],
  [59.6, '1 min'],
  [95, '1 min 35 s'],
  [3600 * 26, '1 day 2 h'],
  [3600 * 24 * 10 + 5, '10 days'],
])('formats %d seconds as %s', (seconds, words) => {
  expect(formatDuration(seconds)).toBe(words)
})

it('formats a size with a space before the unit', () => expect(formatBytes(5e9)).toBe('5.0 GB'))
