import { describe, expect, it } from 'vitest'
import { formatSourceStats } from '../../../../src/cli/format-status.ts'
import { computeSourceStats } from '../../../../src/monitoring/status/growth-stats.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'

const NOW = Date.parse('2025-10-18T22:00:00Z')
const point = (createdAt: string, kind: string, good = true, storedBytes = 100): PointSummary =>
  ({ createdAt, kind, verified: good, sizeBytes: 1000, storedBytes }) as PointSummary
const POINTS = [
  point('2025-10-11T02:00:00.000Z', 'scheduled'),
  point('2025-10-18T21:45:30Z', 'manual'),
  point('2025-10-17T02:00:00Z', 'scheduled', false),
]

describe('statistics of a source', () => {
  it('count recovery points by kind and verification state, with sizes and the oldest and newest time', () => {
    expect(computeSourceStats(POINTS, {}, NOW)).toEqual({
      total_backups: 3,
      total_size_bytes: 3000,
      total_stored_bytes: 300,
      by_type: { scheduled: 2, manual: 1 },
      oldest_backup: '2025-10-11T02:00:00Z',
      newest_backup: '2025-10-18T21:45:30Z',
      verified_count: 2,
      unverified_count: 1,
      alerts: [],
    })
  })

  it.each([
    [{ freshness: '48h' }, [], ['No backup in 48 hours!']],
    [{ freshness: '48h' }, [point('2025-10-16T21:00:00Z', 'manual')], ['No backup in 48 hours!']],
    [{ freshness: '48h' }, [point('2025-10-16T23:00:00Z', 'manual')], []],
    [{ autoVerify: true }, POINTS, ['1 unverified backups']],
    [{ autoVerify: true }, POINTS.map((point) => ({ ...point, kind: 'pre_restore' as const })), []],
    [{ autoVerify: false }, POINTS, []],
    [
      { sizeLimit: '100GB' },
      [point('2025-10-18T21:00:00Z', 'manual', true, 101 * 1024 ** 3)],
      ['Backup size 101.00GB exceeds threshold'],
    ],
    [{ sizeLimit: '100GB' }, [point('2025-10-18T21:00:00Z', 'manual', true, 100 * 1024 ** 3)], []],
  ])('with %j raise an alert only if a threshold is exceeded', (thresholds, points, alerts) => {
    expect(computeSourceStats(points, thresholds, NOW).alerts).toEqual(alerts)
  })

  const sized = (id: string, kind: string, sizeBytes: number) =>
    ({ ...point(`2025-10-1${id}T02:00:00Z`, kind), id, sizeBytes }) as PointSummary
  it.each([
    ['grown by more than half', [sized('1', 'full', 2e6), sized('2', 'full', 3.1e6)], ['2 has 3.1 MB, 1 had 2.0 MB']],
    ['grown by just half', [sized('1', 'full', 2e6), sized('2', 'full', 3e6)], []],
    ['of another kind', [sized('1', 'full', 2e6), sized('2', 'scheduled', 9e6)], []],
    ['an increment', [sized('1', 'incremental', 2e6), sized('2', 'incremental', 9e6)], []],
    ['so small that shares say nothing', [sized('1', 'full', 1e5), sized('2', 'full', 9e5)], []],
    ['as the one before by now', [sized('1', 'full', 1e6), sized('2', 'full', 3e6), sized('3', 'full', 3e6)], []],
    [
      'the same point in two repositories',
      [sized('1', 'full', 2e6), sized('2', 'full', 2e6), sized('2', 'full', 2e6)],
      [],
    ],
  ])('raise a size change alert only if warranted, with a newest recovery point that is %s', (_, points, said) => {
    expect(computeSourceStats(points).alerts).toEqual(
      said.map((sizes) => `Backup size changed more than 50%: ${sizes}`),
    )
  })

  it('are formatted with their alerts, and also for an empty source', () => {
    const lines = formatSourceStats('store', computeSourceStats(POINTS, { autoVerify: true }, NOW))
    expect(lines).toContain('by kind: 2 scheduled, 1 manual')
    expect(lines).toContain('ALERT 1 unverified backups')
    expect(formatSourceStats('store', computeSourceStats([]))).toHaveLength(2)
  })
})
