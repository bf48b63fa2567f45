import { expect, it } from 'vitest'
import { reportComparison, type Sample } from '../../../../scripts/bench/restic-report.ts'
import type { Workload } from '../../../../scripts/bench/restic-workloads.ts'
import { type BenchRow, isGoalMet } from '../../../../scripts/bench/rows.ts'

const WORKLOAD: Workload = {
  source: 'dump',
  data: { root: '' },
  first: { name: 'first', timeGoal: 1.15 },
  changes: [{ name: 'append', timeGoal: 0.25, sentGoal: 0.05, apply: async () => {} }],
  reset: async () => {},
}

/** Returns for each result row whether it meets its goal. */
function report(samples: Record<string, Partial<Sample>>): Record<string, boolean> {
  const rows: BenchRow[] = []
  const log = new Map(
    Object.entries(samples).map(([key, sample]) => [key, [{ seconds: 1, bytes: 1, sentBytes: 1, cpu: {}, ...sample }]]),
  )
  reportComparison({ add: (row) => rows.push(row), say: () => {} }, [WORKLOAD], log)
  return Object.fromEntries(rows.map((row) => [row.name, isGoalMet(row)]))
}

it.each([
  [69_000, 20_000, true],
  [71_000, 20_000, false],
  [10_900_000, 10_000_000, true],
  [11_100_000, 10_000_000, false],
])('allows page skipping to store a tenth or 50 kB more: %i bytes against %i', (bytes, withoutSkipping, isMet) => {
  const rows = report({ 'append: Holdfast': { bytes }, 'append: skipPages: false': { bytes: withoutSkipping } })
  expect(rows).toEqual({ 'append, bytes stored with page skipping': isMet })
})

it('reports the time and the sent bytes only of scenarios that both tools have finished', () => {
  const rows = report({
    'first: Holdfast': {},
    'append: Holdfast': { seconds: 2, sentBytes: 6 },
    'append: restic': { seconds: 10, sentBytes: 100 },
  })
  expect(rows).toEqual({ 'append, whole command': true, 'append, bytes sent by the server': false })
})
