/** What a repository may hold: warned of first, then refused, and never deleted for. */
import { describe, expect, it } from 'vitest'
import { POINT_KINDS } from '../../../src/core/ids.ts'
import type { PointSummary } from '../../../src/core/records.ts'
import { checkRepositoryQuota, computeRepositoryUsage, type PlannedBackup } from '../../../src/core/quota.ts'
import { failed, point } from '../../support/retention.ts'

const GB = 1024 ** 3
const sized = (daysAgo: number, gigabytes: number, more: Partial<PointSummary> = {}) =>
  point(daysAgo, { storedBytes: gigabytes * GB, ...more })
const LIMIT = { warn: '80GB', cap: '100GB' }
const admitted = (points: PointSummary[], more: Partial<PlannedBackup> = {}, limit: { warn?: string; cap?: string } = LIMIT) =>
  checkRepositoryQuota(computeRepositoryUsage('hot', limit, points), points, {
    source: 'orders',
    kind: 'scheduled',
    estimateBytes: 1000 * GB,
    ...more,
  })

describe('a repository', () => {
  it('is told by the bytes of its points, of whichever source', () => {
    const points = [sized(1, 50), sized(2, 29, { source: 'users' })]
    expect(computeRepositoryUsage('hot', LIMIT, points)).toEqual({
      repository: 'hot',
      usedBytes: 79 * GB,
      warnBytes: 80 * GB,
      capBytes: 100 * GB,
      state: 'ok',
    })
    expect(computeRepositoryUsage('hot', LIMIT, [...points, sized(3, 2)]).state).toBe('warn')
    expect(computeRepositoryUsage('hot', LIMIT, [...points, sized(3, 21)]).state).toBe('full')
    expect(computeRepositoryUsage('hot', {}, points)).toEqual({ repository: 'hot', usedBytes: 79 * GB, state: 'ok' })
  })
})

describe('a backup', () => {
  it('is begun without a word where it stays below the warning', () => {
    expect(admitted([sized(1, 5), sized(2, 70)])).toBeUndefined()
    expect(admitted([], {}, {})).toBeUndefined()
  })

  it('is warned of where it goes beyond, with what it will then be and where the end is', () => {
    expect(admitted([sized(1, 10), sized(2, 64.5)])).toBe(
      'the repository hot holds 74.5GB of recovery points, and about 84.5GB with this backup: more than 80GB. Backups stop at 100GB',
    )
    expect(admitted([sized(1, 90)], {}, { warn: '80GB' })).toMatch(/more than 80GB$/)
  })

  it('is refused where it would pass the cap, and is told what frees room', () => {
    const points = [sized(1, 12), sized(2, 80)]
    expect(() => admitted(points)).toThrow(
      expect.objectContaining({
        code: 'REPOSITORY_FULL',
        object: 'hot',
        message: 'the repository hot holds 92GB of recovery points, and this backup would bring it to about 104GB: its limit is 100GB',
        next: expect.stringMatching(/prune --dry-run.* repositories\.hot\.limit\.cap if the store has space$/),
      }),
    )
  })

  it('is as large as the last of its kind, else as the largest of its source, else as the source itself', () => {
    const points = [
      sized(1, 8, { kind: 'full' }),
      sized(2, 1, { kind: 'incremental' }),
      sized(3, 30, { kind: 'incremental' }),
      sized(1, 53, { source: 'users' }),
    ]
    expect(admitted(points, { kind: 'incremental' })).toMatch(/about 93GB/)
    expect(() => admitted(points, { kind: 'manual' })).toThrow(/about 122GB/)
    expect(() => admitted(points, { source: 'new', estimateBytes: 9 * GB })).toThrow(/about 101GB/)
    expect(admitted(points, { source: 'new', estimateBytes: 7 * GB })).toMatch(/about 99GB/)
  })

  it.each(POINT_KINDS)('of kind %s is refused only where it is not part of an incident', (kind) => {
    const refused = () => admitted([sized(1, 120)], { kind })
    if (kind === 'pre_restore' || kind === 'post_failover') expect(refused()).toMatch(/more than 80GB/)
    else expect(refused).toThrow(/its limit is 100GB/)
  })

  it('is told whose failed proof keeps retention from freeing anything', () => {
    const next = (points: PointSummary[]) => {
      try {
        return admitted(points)
      } catch (error) {
        return (error as { next: string }).next
      }
    }
    expect(next([sized(1, 60), sized(2, 60, { source: 'users', ...failed })])).toMatch(
      /Nothing of users is deleted until a newer recovery point passes verification/,
    )
    expect(next([sized(1, 60), sized(2, 60)])).not.toMatch(/proof/)
  })
})
