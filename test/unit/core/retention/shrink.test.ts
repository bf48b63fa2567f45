/**
 * Plays sequences of backups against retention and the shrink guard. The oracle restates docs/retention.md and shares
 * no code with them.
 */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { checkShrink, findShrinkHold, findUnacceptedShrink } from '../../../../src/core/retention/shrink.ts'
import { failed, NOW, point, verified } from '../../../support/retention.ts'

const HOUR = 3_600_000
const steps = fc.array(
  fc.record({
    hoursLater: fc.constantFrom(1, 1, 5, 24, 200),
    growth: fc.constantFrom(1, 1, 1, 1.5, 0.8, 0.8, 0.4, 0, 'refill' as const),
    verification: fc.constantFrom('none', 'passed', 'failed'),
    isAccepted: fc.constantFrom(false, false, false, false, true),
  }),
  { minLength: 3, maxLength: 30, size: 'max' },
)
const anyRules = fc.record({
  keepLast: fc.integer({ min: 1, max: 4 }),
  daily: fc.nat(3),
  monthly: fc.nat(2),
  withinHours: fc.nat(30),
})
type Rules = typeof anyRules extends fc.Arbitrary<infer T> ? T : never

const timeOf = ({ createdAt }: PointSummary) => Date.parse(createdAt)

/** Applies the rules table and the always-kept rules of docs/retention.md. `points` are in chronological order. */
function keptByDocs(
  points: PointSummary[],
  { keepLast, daily, monthly, withinHours }: Rules,
  now: number,
): PointSummary[] {
  const lastOfPeriods = (some: PointSummary[], dateLength: number, count: number) =>
    [...new Map(some.map((one) => [one.createdAt.slice(0, dateLength), one])).values()].reverse().slice(0, count)
  const byCounts = (some: PointSummary[]) => [
    ...some.slice(-keepLast),
    ...lastOfPeriods(some, 10, daily),
    ...lastOfPeriods(some, 7, monthly),
  ]
  const young = points.filter((one) => now - timeOf(one) < withinHours * HOUR)
  return [...young, ...byCounts(points), ...byCounts(points.filter(({ verified }) => verified))]
}

/**
 * Applies the shrink rule of docs/retention.md: returns the reference backups that are more than twice as large as the
 * newest.
 */
function referencesByDocs(points: PointSummary[], newest: PointSummary, acceptedAt: number): PointSummary[] {
  const earlier = points.filter((one) => timeOf(one) >= acceptedAt)
  const hoursOld = (one: PointSummary) => (timeOf(newest) - timeOf(one)) / HOUR
  const dayAgo = earlier.filter((one) => hoursOld(one) >= 24 && hoursOld(one) <= 36).slice(-1)
  return [...earlier.slice(-1), ...earlier.filter((one) => hoursOld(one) < 24), ...dayAgo].filter(
    (one) => newest.sizeBytes < one.sizeBytes / 2,
  )
}

it('no sequence of backups, failed verifications and emptied sources deletes a recovery point that the documented rules keep', () => {
  const property = fc.property(steps, anyRules, (sequence, rules) => {
    let points: PointSummary[] = []
    let [now, size, acceptedAt] = [NOW.getTime(), 1000, 0]
    let heldId: string | undefined
    for (const { hoursLater, growth, verification, isAccepted } of sequence) {
      now += hoursLater * HOUR
      size = growth === 'refill' ? 1000 : Math.floor(size * growth)
      const verdict = { none: {}, passed: verified, failed }[verification]
      const newest = point((NOW.getTime() - now) / (24 * HOUR), {
        sizeBytes: size,
        createdAt: new Date(now).toISOString(),
        ...verdict,
      })
      const references = referencesByDocs(points, newest, acceptedAt).map(({ id }) => id)
      Object.assign(newest, checkShrink(newest, points, 0.5))
      points.push(newest)
      if (heldId === undefined && references.length > 0) {
        heldId = findShrinkHold(points)?.id
        expect(references).toContain(heldId)
      }
      const expected = [
        ...keptByDocs(points, rules, now).map(({ id }) => id),
        ...(heldId === undefined ? [] : [heldId]),
      ]
      const configured = { ...rules, keepWithin: `${rules.withinHours}h`, keepDeclineReference: true }
      const { keep } = planRetention(points, configured, new Date(now), { healthy: true })
      points = points.filter(({ id }) => keep.some((kept) => kept.id === id))
      expect(points.map(({ id }) => id)).toEqual(expect.arrayContaining(expected))
      expect(findUnacceptedShrink(points)?.heldId).toBe(heldId)
      if (isAccepted && heldId !== undefined) {
        newest.shrinkAcceptedUpTo = newest.createdAt
        acceptedAt = now
        heldId = undefined
      }
    }
  })
  fc.assert(property, { numRuns: 200 })
})

it('a replica repository that lacks the held recovery point keeps its newest one from before the shrink', () => {
  const shrink = { id: point(3).id, at: point(3).createdAt, heldId: point(4).id, unit: 'rows', before: 9, after: 0 }
  const replicas = [point(6), point(5), point(2, { shrink }), point(1, { shrink })]
  const { keep } = planRetention(replicas, { keepLast: 1 }, NOW, { healthy: true })
  expect(keep.map(({ id }) => id)).toEqual([point(1).id, point(5).id])
})
