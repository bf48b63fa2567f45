/**
 * Tests repository size limits: a warning threshold, and a cap that refuses backups. Nothing is deleted to free space.
 */
import { describe, expect, it } from 'vitest'
import { POINT_KINDS } from '../../../../src/core/points/ids.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import {
  checkRepositoryQuota,
  computeRepositoryUsage,
  type PlannedBackup,
} from '../../../../src/core/retention/quota.ts'
import { failed, point } from '../../../support/retention.ts'

const GB = 1024 ** 3
const sized = (daysAgo: number, gigabytes: number, more: Partial<PointSummary> = {}) =>
  point(daysAgo, { storedBytes: gigabytes * GB, ...more })
const LIMIT = { warn: '80GB', max: '100GB' }
const checkQuota = (
  points: PointSummary[],
  more: Partial<PlannedBackup> = {},
  limit: { warn?: string; max?: string } = LIMIT,
) =>
  checkRepositoryQuota(computeRepositoryUsage('hot', limit, points), points, {
    source: 'orders',
    kind: 'scheduled',
    estimateBytes: 1000 * GB,
    ...more,
  })

describe('repository usage', () => {
  it('is the sum of the stored bytes of all sources, compared with the limits', () => {
    const points = [sized(1, 50), sized(2, 29, { source: 'users' })]
    expect(computeRepositoryUsage('hot', LIMIT, points)).toEqual({
      repository: 'hot',
      points: 2,
      usedBytes: 79 * GB,
      warnBytes: 80 * GB,
      maxBytes: 100 * GB,
      state: 'ok',
    })
    expect(computeRepositoryUsage('hot', LIMIT, [...points, sized(3, 2)]).state).toBe('warn')
    expect(computeRepositoryUsage('hot', LIMIT, [...points, sized(3, 21)]).state).toBe('full')
    expect(computeRepositoryUsage('hot', {}, points)).toEqual({
      repository: 'hot',
      points: 2,
      usedBytes: 79 * GB,
      state: 'ok',
    })
  })
})

describe('a backup', () => {
  it('starts without a warning if it stays below the warning threshold', () => {
    expect(checkQuota([sized(1, 5), sized(2, 70)])).toBeUndefined()
    expect(checkQuota([], {}, {})).toBeUndefined()
  })

  it('gets a warning with the projected size and the cap if it exceeds the warning threshold', () => {
    expect(checkQuota([sized(1, 10), sized(2, 64.5)])).toBe(
      'the repository hot holds 74.5GB of recovery points, and about 84.5GB with this backup: more than 80GB. Backups stop at 100GB',
    )
    expect(checkQuota([sized(1, 90)], {}, { warn: '80GB' })).toMatch(/more than 80GB$/)
  })

  it('is refused with advice on freeing space if it would exceed the cap', () => {
    const points = [sized(1, 12), sized(2, 80)]
    expect(() => checkQuota(points)).toThrow(
      expect.objectContaining({
        code: 'REPOSITORY_FULL',
        object: 'hot',
        message:
          'the repository hot holds 92GB of recovery points, and this backup would bring it to about 104GB: its limit is 100GB',
        next: expect.stringMatching(/prune --dry-run.* repositories\.hot\.limit\.max if the store has space$/),
      }),
    )
  })

  it('is estimated from the last backup of its kind, then the largest of its source, then the source size', () => {
    const points = [
      sized(1, 8, { kind: 'full' }),
      sized(2, 1, { kind: 'incremental' }),
      sized(3, 30, { kind: 'incremental' }),
      sized(1, 53, { source: 'users' }),
    ]
    expect(checkQuota(points, { kind: 'incremental' })).toMatch(/about 93GB/)
    expect(() => checkQuota(points, { kind: 'manual' })).toThrow(/about 122GB/)
    expect(() => checkQuota(points, { source: 'new', estimateBytes: 9 * GB })).toThrow(/about 101GB/)
    expect(checkQuota(points, { source: 'new', estimateBytes: 7 * GB })).toMatch(/about 99GB/)
  })

  it.each(POINT_KINDS)('of kind %s is refused above the cap unless it is part of an incident', (kind) => {
    const refused = () => checkQuota([sized(1, 120)], { kind })
    if (kind === 'pre_restore' || kind === 'post_failover') expect(refused()).toMatch(/more than 80GB/)
    else expect(refused).toThrow(/its limit is 100GB/)
  })

  it('that is refused names the source whose failed verification blocks pruning', () => {
    const next = (points: PointSummary[]) => {
      try {
        return checkQuota(points)
      } catch (error) {
        return (error as { next: string }).next
      }
    }
    expect(next([sized(1, 60), sized(2, 60, { source: 'users', ...failed })])).toMatch(
      /Nothing of users is deleted until a newer recovery point passes verification/,
    )
    expect(next([sized(1, 60), sized(2, 60)])).not.toMatch(/verification/)
  })
})
