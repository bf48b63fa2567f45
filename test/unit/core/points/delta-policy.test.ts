/** Tests when an outdated page index leads to a full backup. */
import { expect, it } from 'vitest'
import { planDelta } from '../../../../src/core/points/delta-policy.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'

const NOW = Date.parse('2026-01-15T12:00:00Z')
const point = (id: string, minutesAgo: number, more: Partial<PointSummary>) =>
  ({
    id,
    kind: 'scheduled',
    createdAt: new Date(NOW - minutesAgo * 60_000).toISOString(),
    storedBytes: 1,
    ...more,
  }) as PointSummary

it.each([
  { baseHours: 7, outdated: [true, true, true, true, false], isFull: true },
  { baseHours: 5, outdated: [true, true, true, true], isFull: false },
  { baseHours: 7, outdated: [true, true, true], isFull: false },
  { baseHours: 7, outdated: [false, true, true, true, true], isFull: false },
])(
  'plans a full backup ($isFull) for a base of $baseHours hours whose newest deltas are outdated: $outdated',
  ({ baseHours, outdated, isFull }) => {
    const base = point('base', baseHours * 60, { parents: [], indexKeyId: 'key', storedBytes: 100 })
    const deltas = outdated.map((isOutdated, at) =>
      point(`delta${at}`, 15 * (at + 1), { parents: ['base'], pages: { isOutdated } }),
    )
    const plan = planDelta([base, ...deltas], { enabled: true, fullEvery: '7d', maxSize: '50%' }, 'key', NOW)
    expect(plan).toEqual(
      isFull ? { note: expect.stringContaining('page index of base is outdated') } : { chain: [base], number: 1 },
    )
  },
)
