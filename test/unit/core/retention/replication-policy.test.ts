import { describe, expect, it } from 'vitest'
import { type ReplicationRules, selectPointsToReplicate } from '../../../../src/core/retention/replication-policy.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { failed, NONE, NOW, point, verified } from '../../../support/retention.ts'

const choose = (here: PointSummary[], there: PointSummary[] = [], wish: Partial<ReplicationRules> = {}) =>
  selectPointsToReplicate(here, there, { rules: { ...NONE, keepWithin: '365d' }, maxPoints: 100, ...wish }, NOW)
const idsOf = (...args: Parameters<typeof choose>) => choose(...args).points.map(({ id }) => id)

describe('selecting recovery points to replicate', () => {
  it('returns recovery points without a replica, newest first', () => {
    const here = [3, 2, 1].map((days) => point(days))
    expect(idsOf(here)).toEqual([here[2]?.id, here[1]?.id, here[0]?.id])
    expect(idsOf(here, [point(2)])).toEqual([here[2]?.id, here[0]?.id])
    expect(choose(here, here)).toEqual({ points: [], skipped: [], unlistedSkips: 0, remaining: 0 })
  })

  it('returns the configured kinds, and by default all except pre_restore', () => {
    const here = [point(1), point(2, { kind: 'full' }), point(3, { kind: 'pre_restore' })]
    expect(idsOf(here)).toEqual([here[0]?.id, here[1]?.id])
    expect(idsOf(here, [], { kinds: ['full'] })).toEqual([here[1]?.id])
  })

  it('with newest set to 1 makes a weekly run replicate one per week', () => {
    const there: PointSummary[] = []
    for (let week = 60; week >= 0; week--) {
      const here = Array.from({ length: 30 }, (_, days) => point(week * 7 + days))
      const { points } = choose(here, there, { newest: 1, rules: { ...NONE, keepWithin: '365d' } })
      expect(points).toHaveLength(1)
      there.push(...here.filter(({ id }) => points.some((one) => one.id === id)))
    }
    const { keep } = planRetention(there, { ...NONE, keepWithin: '365d' }, NOW, { healthy: true })
    expect(keep).toHaveLength(53)
  })

  it('omits recovery points that retention in the destination would prune', () => {
    const here = Array.from({ length: 30 }, (_, days) => point(days))
    const rules = { ...NONE, keepLast: 2, weekly: 3 }
    const first = choose(here, [], { rules })
    const there = here.filter(({ id }) => first.points.some((one) => one.id === id))
    expect(there.map(({ id }) => id.slice(0, 8))).toEqual(['20260331', '20260330', '20260329', '20260322'])
    expect(planRetention(there, rules, NOW, { healthy: true }).delete).toEqual([])
    expect(choose(here, there, { rules }).points).toEqual([])
  })

  it('puts required parents first, even if they would not be selected themselves', () => {
    const full = point(9, { kind: 'full' })
    const first = point(8, { kind: 'incremental', parents: [full.id] })
    const second = point(1, { kind: 'incremental', parents: [full.id, first.id] })
    expect(idsOf([full, first, second], [], { newest: 1 })).toEqual([full.id, first.id, second.id])
    expect(idsOf([full, first, second], [full], { newest: 1 })).toEqual([first.id, second.id])
  })

  it('skips and reports recovery points that failed verification or have a failed parent', () => {
    const broken = point(2, { kind: 'full', ...failed })
    const resting = point(1, { kind: 'incremental', parents: [broken.id] })
    const sound = point(3, verified)
    expect(choose([sound, broken, resting])).toEqual({
      points: [{ id: sound.id }],
      skipped: [
        { id: resting.id, reason: expect.stringContaining(`needs ${broken.id}`) },
        { id: broken.id, reason: expect.stringContaining('verification (full) FAILED') },
      ],
      unlistedSkips: 0,
      remaining: 0,
    })
  })

  it('reports only skipped candidates, at most 50 by name, and counts the rest', () => {
    const broken = Array.from({ length: 80 }, (_, days) => point(days, failed))
    const all = choose(broken)
    expect(all.skipped.map(({ id }) => id)).toEqual(broken.slice(0, 50).map(({ id }) => id))
    expect(all.unlistedSkips).toBe(30)
    const kept = choose(broken, [], { rules: { ...NONE, keepLast: 3 } })
    expect(kept.skipped.map(({ id }) => id)).toEqual(broken.slice(0, 4).map(({ id }) => id))
    expect(kept.unlistedSkips).toBe(0)
    const [newest, sound] = [point(0, failed), point(1)]
    expect(choose([newest, sound, ...broken.slice(2)], [], { newest: 1 }).skipped).toMatchObject([{ id: newest.id }])
  })

  it('selects a recovery point again if its replica failed read verification', () => {
    const [good, bad] = [point(1), point(2)]
    const damaged = { ...bad, verification: { depth: 'read' as const, at: NOW.toISOString(), ok: false } }
    expect(choose([good, bad], [good, damaged]).points).toEqual([{ id: bad.id, isRepair: true }])
    expect(choose([good, bad], [good, { ...bad, ...failed }]).points).toEqual([])
  })

  it('respects the limit per run and counts the remainder', () => {
    const here = [1, 2, 3, 4].map((days) => point(days))
    expect(choose(here, [], { maxPoints: 3 })).toMatchObject({
      points: here.slice(0, 3).map(({ id }) => ({ id })),
      remaining: 1,
    })
  })
})
