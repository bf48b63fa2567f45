import { describe, expect, it } from 'vitest'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention, type RetentionRules } from '../../../../src/core/retention/retention-policy.ts'
import { failed, NONE, NOW, point, verified } from '../../../support/retention.ts'

/** The start of the day after the newest recovery point, when every recovery point counts. */
const MIDNIGHT = new Date('2026-04-01T00:00:00Z')
const plan = (points: PointSummary[], rules: Partial<RetentionRules> = {}, healthy = true) =>
  planRetention(points, { ...NONE, ...rules }, MIDNIGHT, { healthy })
const deleted = (points: PointSummary[], rules: Partial<RetentionRules> = {}) =>
  plan(points, rules).delete.map(({ id }) => id)
const ids = (points: PointSummary[]) => points.map(({ id }) => id)

describe('retention keeps', () => {
  it('the recovery points of earlier days after many backups in one minute, also on the next day', () => {
    const rules = { keepLast: 7, weekly: 4, monthly: 12 }
    const earlier = [1, 2, 3].map((days) => point(days, verified))
    const burst = Array.from({ length: 9 }, (_, index) => point(index / 86_400, { kind: 'manual', ...verified }))
    for (const now of [NOW, MIDNIGHT])
      expect(planRetention([...burst, ...earlier], rules, now, { healthy: true }).delete.map(({ id }) => id)).toEqual(
        ids(burst.slice(7)),
      )
  })

  it.each(['manual', 'scheduled', 'full'] as const)(
    'scheduled backups, however many of the kind %s are requested on later days',
    (kind) => {
      const scheduled = [10, 11, 12, 13].map((days) => point(days, { isScheduled: true }))
      const requested = [0, 1, 2, 3].map((days) => point(days, { kind }))
      expect(deleted([...requested, ...scheduled], { keepLast: 3 })).toEqual(
        ids([requested[3], scheduled[3]] as PointSummary[]),
      )
    },
  )

  it('backups of the kind scheduled that another scheduler started, despite newer manual ones', () => {
    expect(
      deleted([point(0, { kind: 'manual' }), point(1, { kind: 'manual' }), point(2), point(3)], { keepLast: 2 }),
    ).toEqual([])
  })

  it('the last N recovery points', () => {
    const points = [0, 1, 2, 3, 4].map((days) => point(days))
    expect(deleted(points, { keepLast: 3 })).toEqual(ids(points.slice(3)))
  })

  it('recovery points by the default rule, and marks the reason as a default', () => {
    const reasons = (rules: Partial<RetentionRules>) => plan([point(0), point(1)], rules).keep.at(-1)?.reasons
    expect(reasons({ keepLast: 7, byDefault: true })).toEqual(['last 7 by default'])
    expect(reasons({ keepLast: 7 })).toEqual(['last 7'])
  })

  it('all recovery points within keepWithin', () => {
    const points = [0, 10, 29, 31].map((days) => point(days))
    expect(deleted(points, { keepWithin: '30d' })).toEqual(ids(points.slice(3)))
  })

  it('the newest recovery point before the PITR window, preferring one without a failed verification', () => {
    const points = [0, 3, 6, 8, 10].map((days) => point(days))
    expect(deleted(points, { pitrWindow: '7d' })).toEqual(ids([points[1], points[2], points[4]] as PointSummary[]))
    const broken = [point(0), point(8, failed), point(10), point(12)]
    expect(deleted(broken, { pitrWindow: '7d' })).toEqual(ids([broken[1], broken[3]] as PointSummary[]))
    const all = [point(0), point(8, failed)]
    expect(plan(all, { pitrWindow: '7d' }).keep[1]).toMatchObject({
      id: all[1]?.id,
      reasons: ['needed for the 7d point-in-time recovery window'],
    })
  })

  it('the oldest recovery point until one is older than the PITR window', () => {
    const points = [0, 3, 6].map((days) => point(days, verified))
    expect(deleted(points, { pitrWindow: '14d' })).toEqual([points[1]?.id])
    const broken = [point(0, verified), point(3), point(6, failed)]
    expect(deleted(broken, { pitrWindow: '14d' })).toEqual([broken[2]?.id])
  })

  it('the newest of each day, week, month and year', () => {
    const hourly = [0, 0.1, 1, 1.1, 2, 2.1].map((days) => point(days))
    expect(plan(hourly, { daily: 3 }).keep.map(({ id }) => id)).toEqual([hourly[0]?.id, hourly[2]?.id, hourly[4]?.id])
    const daily = Array.from({ length: 800 }, (_, days) => point(days))
    const kept = (rules: Partial<RetentionRules>) => plan(daily, rules).keep.map(({ id }) => id.slice(0, 8))
    expect(kept({ weekly: 3 })).toEqual(['20260331', '20260329', '20260322'])
    expect(kept({ monthly: 3 })).toEqual(['20260331', '20260228', '20260131'])
    expect(kept({ yearly: 3 })).toEqual(['20260331', '20251231', '20241231'])
  })

  it('recovery points by the rules of their kind, and all others by the general rules', () => {
    const weekly = Array.from({ length: 60 }, (_, week) => point(week * 7, { kind: 'full' }))
    const daily = Array.from({ length: 50 }, (_, days) => point(days + 0.5, { kind: 'incremental' }))
    const manual = [1.2, 2.2, 3.2].map((days) => point(days, { kind: 'manual' }))
    const kinds = { full: { keepWithin: '90d', yearly: 2 }, incremental: { keepLast: 10 } }
    const kept = new Map(
      plan([...weekly, ...daily, ...manual], { keepLast: 2, kinds }).keep.map(({ id, reasons }) => [id, reasons]),
    )
    const of = (points: PointSummary[]) => ids(points).filter((id) => kept.has(id))
    expect(of(weekly)).toEqual(ids(weekly.slice(0, 14)))
    expect(of(daily)).toEqual(ids(daily.slice(0, 10)))
    expect(of(manual)).toEqual(ids(manual.slice(0, 2)))
    expect(kept.get(weekly[12]?.id ?? '')).toEqual(['full: within 90d'])
    expect(kept.get(weekly[13]?.id ?? '')).toEqual(['full: yearly 2'])
  })

  it('the last verified recovery point, however many unverified ones are newer', () => {
    const points = [...Array.from({ length: 20 }, (_, days) => point(days)), point(100, verified)]
    expect(plan(points, { keepLast: 3 }).keep.at(-1)).toMatchObject({
      id: points[20]?.id,
      reasons: expect.arrayContaining(['newest verified']),
    })
  })

  it('keepLast verified recovery points in addition to the newest ones', () => {
    const good = [10, 11, 12, 13].map((days) => point(days, verified))
    const points = [...[0, 1, 2].map((days) => point(days)), ...[3, 4].map((days) => point(days, failed)), ...good]
    const kept = plan(points, { keepLast: 3 }).keep.map(({ id }) => id)
    expect(kept).toEqual([...ids(points.slice(0, 3)), ...ids(good.slice(0, 3))])
  })

  it('the newest recovery points, even if their verification failed', () => {
    const points = [...[0, 1, 2].map((days) => point(days, failed)), ...[3, 4, 5].map((days) => point(days))]
    expect(plan(points, { keepLast: 2 }).keep.map(({ id }) => id)).toEqual(ids(points.slice(0, 2)))
  })

  it('the whole parent chain of a kept recovery point', () => {
    const full = point(30, { kind: 'full' })
    const middle = point(20, { kind: 'incremental', parents: [full.id] })
    const last = point(0, { kind: 'incremental', parents: [middle.id], ...verified })
    const lone = point(25, { kind: 'full' })
    expect(deleted([full, lone, middle, last])).toEqual([lone.id])
  })

  it('held recovery points and their parents', () => {
    const full = point(40, { kind: 'full' })
    const held = point(30, { kind: 'incremental', parents: [full.id], held: true })
    expect(deleted([full, held, point(0)])).toEqual([])
  })

  it('safety backups for seven days, regardless of the rules', () => {
    const replicas = [6, 8].map((days) => point(days, { kind: 'pre_restore' }))
    const points = [point(9), point(10), ...replicas]
    expect(plan(points, { keepLast: 2 }).delete).toEqual([
      { source: 'orders', id: replicas[1]?.id, reason: 'safety backup older than 7 days' },
    ])
  })

  it('everything while the source is unhealthy', () => {
    const points = Array.from({ length: 9 }, (_, days) => point(days))
    const result = plan(points, {}, false)
    expect(result.delete).toEqual([])
    expect(result.keep).toHaveLength(9)
    expect(result.keep[3]?.reasons.join()).toMatch(/nothing is deleted/)
  })

  it('the last verified recovery point of each source separately', () => {
    const points = ['orders', 'users'].flatMap((source) => [
      point(0, { source }),
      point(50, { source, ...verified }),
      point(60, { source }),
    ])
    expect(plan(points).delete).toEqual(
      ['orders', 'users'].map((source) => ({ source, id: point(60).id, reason: 'no rule keeps it' })),
    )
  })
})
