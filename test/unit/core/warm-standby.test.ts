/** Tests which recovery point a warm standby gets, and what an applied recovery point counts for. */
import { describe, expect, it } from 'vitest'
import { planRetention } from '../../../src/core/retention/retention-policy.ts'
import { findNewestVerified, findNewestVerifiedOrApplied } from '../../../src/core/points/selection-rules.ts'
import { mergeListings, selectStandbyPoint } from '../../../src/core/warm-standby.ts'
import { NONE, NOW, failed, point, verified } from '../../support/retention.ts'

const damaged = { verification: { depth: 'read', at: NOW.toISOString(), ok: false } } as const
const applied = { applied: { at: NOW.toISOString(), isVerified: true } }

describe('the recovery point for a warm standby', () => {
  const old = point(3)
  const select = (...points: (typeof old)[]) => selectStandbyPoint(points, old, NOW.getTime())?.id

  it.each([
    ['is a safety backup', { kind: 'pre_restore' }],
    ['is imported', { kind: 'imported' }],
    ['has failed its verification', failed],
  ] as const)('is not one that %s', (_, more) => {
    expect(select(point(1, more), point(2), old)).toBe(point(2).id)
  })

  it('is older than the present one only if that one is listed and has failed', () => {
    expect(select(point(4))).toBeUndefined()
    expect(select(point(3, failed), point(4))).toBe(point(4).id)
  })

  it('is not older than the present one if only stored objects are damaged', () => {
    expect(select(point(3, damaged), point(4))).toBeUndefined()
    expect(select(point(3, { parents: [point(4).id] }), point(4, damaged), point(5))).toBeUndefined()
    expect(select(point(1, damaged), point(2), point(3, damaged))).toBe(point(2).id)
  })

  it('comes from a replica if the first copy is damaged, but not if its data has failed', () => {
    const replica = [point(1), point(2)]
    expect(select(...mergeListings([[point(1, damaged), point(2)], replica]))).toBe(point(1).id)
    expect(select(...mergeListings([[point(1, failed), point(2)], replica]))).toBe(point(2).id)
  })
})

describe('an applied recovery point', () => {
  it('counts for the status, unless it or its base has failed a verification', () => {
    const base = point(2, failed)
    const older = point(3, verified)
    expect(findNewestVerifiedOrApplied([point(1, applied), older])?.id).toBe(point(1).id)
    expect(findNewestVerified([point(1, applied), older])).toBe(older)
    expect(findNewestVerifiedOrApplied([point(1, { ...applied, ...failed }), older])).toBe(older)
    expect(findNewestVerifiedOrApplied([point(1, { ...applied, parents: [base.id] }), base, older])).toBe(older)
  })

  it('is kept for the next difference, beside the newest one that was verified from scratch', () => {
    const points = [point(1), point(2), point(3, applied), point(4), point(5, verified), point(6, verified)]
    const { keep } = planRetention(points, { ...NONE, hasWarmStandby: true }, NOW, { healthy: true })
    expect(keep.map(({ id }) => id)).toEqual([1, 3, 5].map((days) => point(days).id))
  })
})
