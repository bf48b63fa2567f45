import { describe, expect, it } from 'vitest'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { sortByHealth } from '../../../../src/monitoring/status/health.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'
import { type SourceFactsInput, buildSourceFacts } from '../../../../src/monitoring/status/overview.ts'
import { overviewOf as assess } from '../../../support/notifications.ts'

const NOW = Date.parse('2026-03-10T12:00:00Z')
const ago = (hours: number) => new Date(NOW - hours * 3_600_000).toISOString()

function point(hours: number, verified?: boolean): PointSummary {
  const createdAt = ago(hours)
  return {
    ...{
      source: 'orders',
      id: `${createdAt.slice(0, 19)}`,
      kind: 'scheduled',
      driver: 'postgres-logical',
      createdAt,
      completedAt: createdAt,
    },
    ...{
      sizeBytes: 1000,
      storedBytes: 400,
      fileCount: 1,
      tags: [],
      parents: [],
      held: false,
      verified: verified === true,
    },
    ...(verified !== undefined && { verification: { depth: 'full', at: createdAt, ok: verified } }),
  }
}
const known = (more: Partial<SourceFactsInput>): SourceFactsInput => ({
  driver: 'postgres-logical',
  freshness: '25h',
  points: [],
  runs: [],
  now: NOW,
  ...more,
})
const backup = (hours: number, outcome: RunListing['outcome']): RunListing => ({
  ...{
    workflowId: `backup/orders/${hours}`,
    type: 'backup',
    subject: 'orders',
    startedAt: ago(hours),
    endedAt: ago(hours),
    outcome,
  },
})

describe('a source', () => {
  it('is as old as the data that its replica had, not as its backup', () => {
    const facts = buildSourceFacts('orders', known({ points: [{ ...point(1, true), dataTime: ago(30) }] }))
    expect(facts).toMatchObject({ fresh: false, ageHours: 30, lossSeconds: 30 * 3600 })
    expect(assess({ at: ago(0), sources: [facts] }).reasons[0]).toMatchObject({
      code: 'backupStale',
      text: expect.stringContaining('read a replica'),
    })
  })

  it.each([
    ['recoverable', 'a new and verified recovery point', known({ points: [point(2, true)] }), undefined],
    ['never', 'nothing', known({}), 'holdfast backup orders --verify full'],
    [
      'unverified',
      'points that nobody has restored',
      known({ points: [point(2)] }),
      `holdfast verify orders ${point(2).id}`,
    ],
    ['stale', 'no point since yesterday', known({ points: [point(30, true)] }), 'holdfast backup orders'],
    [
      'stale',
      'new points, none verified for weeks',
      known({ points: [point(2), point(400, true)] }),
      `holdfast verify orders ${point(2).id}`,
    ],
    [
      'failing',
      'a failed verification',
      known({ points: [point(2, false), point(30, true)] }),
      `holdfast point show orders ${point(2).id}`,
    ],
    [
      'failing',
      'a last backup that failed',
      known({ points: [point(2, true)], runs: [backup(1, 'failed'), backup(2, 'success')] }),
      'holdfast run show backup/orders/1',
    ],
    [
      'recoverable',
      'a failed backup that was made good',
      known({ points: [point(1, true)], runs: [backup(1, 'success'), backup(2, 'failed')] }),
      undefined,
    ],
    [
      'failing',
      'a failed backup followed by a cancelled one',
      known({ points: [point(3, true)], runs: [backup(1, 'cancelled'), backup(2, 'failed')] }),
      'holdfast run show backup/orders/2',
    ],
    [
      'recoverable',
      'a backup that was refused while another one ran and succeeded',
      known({ points: [point(3, true)], runs: [backup(2, 'failed'), { ...backup(3, 'success'), endedAt: ago(1) }] }),
      undefined,
    ],
  ])('is %s with %s', (health, _, given, command) => {
    const [source] = assess({ at: ago(0), sources: [buildSourceFacts('orders', given)] }).sources
    expect([source?.health, source?.reasons[0]?.command]).toEqual([health, command])
  })

  it('shows its newest verified recovery point, ignoring newer unverified ones', () => {
    expect(
      buildSourceFacts('orders', known({ points: [point(1), point(5, true), point(20, true)] })).verified?.at,
    ).toBe(ago(5))
  })

  it('shows one status per day, ending with today', () => {
    const { days } = buildSourceFacts(
      'orders',
      known({ points: [point(1, true), point(25), point(26, true), point(49, false)], runs: [backup(73, 'failed')] }),
    )
    expect(days.slice(-5)).toEqual(['none', 'failed', 'failed', 'verified', 'verified'])
    expect(days).toHaveLength(91)
  })
})

it('sorts the least healthy sources first', () => {
  const of = (source: string, points: PointSummary[]) =>
    buildSourceFacts(source, known({ points: points.map((one) => ({ ...one, source })) }))
  const all = [
    of('fine', [point(1, true)]),
    of('old', [point(40, true)]),
    of('bad', [point(1, false)]),
    of('also-fine', [point(1, true)]),
  ]
  expect(sortByHealth(assess({ at: ago(0), sources: all }).sources).map(({ source }) => source)).toEqual([
    'bad',
    'old',
    'also-fine',
    'fine',
  ])
})
