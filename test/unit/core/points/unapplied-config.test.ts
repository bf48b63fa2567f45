/** Tests the recovery points that a worker took with a configuration other than the applied one. */
import { expect, test } from 'vitest'
import { markForks } from '../../../../src/core/points/forked-history.ts'
import { choosePoint, findNewestVerified, selectDefaultPoint } from '../../../../src/core/points/selection-rules.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { NONE, NOW, point, verified } from '../../../support/retention.ts'

const unappliedConfig = { worker: '17@node2', parts: ['server'] }
const position = (systemId: string, timeline = 1) => ({ systemId, timeline, lsn: '0/3000000' })
const good = point(3, { ...verified, position: position('new') })
const marked = [2, 1].map((days) => point(days, { ...verified, unappliedConfig, position: position('old') }))

test('they are no default, and are restored by name with a warning', () => {
  const points = markForks([good, ...marked])
  expect(findNewestVerified(points)?.id).toBe(good.id)
  expect(selectDefaultPoint(points)).toMatchObject({
    id: good.id,
    warnings: [{ message: expect.stringContaining('a worker took it with an unapplied configuration') }],
  })
  const { warnings } = choosePoint(points, 'orders', marked[0]?.id ?? '')
  expect(warnings[0]?.message).toContain('the worker 17@node2, whose configuration differed')
})

test('they displace no other recovery point', () => {
  const plan = planRetention(markForks([good, ...marked]), NONE, NOW, { healthy: true })
  expect(plan.keep.map(({ id }) => id)).toContain(good.id)
})

test.each([
  ['another cluster', position('old')],
  ['a promoted copy', position('new', 2)],
])('a backup of %s casts no doubt on the others', (_, other) => {
  const points = [good, point(2, { unappliedConfig, position: other }), point(1, { position: position('new') })]
  expect(markForks(points).map(({ fork }) => fork?.state)).toEqual([undefined, 'unapplied', undefined])
})
