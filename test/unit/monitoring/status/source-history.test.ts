import { expect, it } from 'vitest'
import { formatHistory } from '../../../../src/monitoring/status/source-history.ts'

it('prints a time inside a window that is shorter than a second', () => {
  const time = '2027-01-03T15:20:48.536Z'
  const windows = [{ from: time, to: time, timeline: 1, endReason: 'last-commit' as const }]
  expect(formatHistory({ windows, replayed: [] }, (text) => text.replace(/\.\d+/, ''))).toContain(`from ${time}`)
})
