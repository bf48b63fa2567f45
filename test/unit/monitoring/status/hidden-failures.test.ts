/** A recent, verified recovery point must not hide these problems. */
import { expect, it } from 'vitest'
import { type PointKind, formatPointId } from '../../../../src/core/points/ids.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'
import { buildSourceFacts } from '../../../../src/monitoring/status/overview.ts'
import { computeSourceStats } from '../../../../src/monitoring/status/growth-stats.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'
import { failed, point } from '../../../support/retention.ts'
import { AT, overviewOf as assess, minutesLater } from '../../../support/notifications.ts'

const scheduled = (
  schedule: string,
  minutes: number,
  outcome: RunListing['outcome'],
  step = { type: 'backup', suffix: '' },
): RunListing => {
  const at = minutesLater(minutes)
  const workflowId = `holdfast/orders/${schedule}-${at}${step.suffix}`
  return { workflowId, type: step.type, subject: 'orders', startedAt: at, endedAt: at, outcome }
}

/**
 * The reason codes for a source with one verified recovery point, taken `minutes` from now. `runs` are newest first.
 */
async function reasonsOf(
  kind: PointKind,
  minutes: number,
  runs: RunListing[],
  more: Partial<Manifest> = {},
): Promise<string[]> {
  const store = createMemoryStore()
  const at = minutesLater(minutes)
  await addPoint(store, formatPointId(new Date(at), kind), { kind, createdAt: at, completedAt: at, ...more })
  const points = (await catalogOn(store).listPoints('orders')).map((one) => ({ ...one, verified: true }))
  const facts = buildSourceFacts('orders', { driver: 'files', freshness: '25h', points, runs, now: Date.parse(AT) })
  return assess({ sources: [facts], runs }).reasons.map(({ code }) => code)
}

it.each([
  ['incremental', ['backupFailed']],
  ['pre_restore', ['backupFailed', 'neverVerified']],
  ['manual', []],
] as const)('after a failed scheduled full backup, a later %s backup leaves the reasons %j', async (kind, reasons) => {
  expect(await reasonsOf(kind, -10, [scheduled(kind, -9, 'success'), scheduled('full', -60, 'failed')])).toEqual(
    reasons,
  )
})

it('the next run of a schedule clears its failure', async () => {
  const runs = [scheduled('incremental', -9, 'success'), scheduled('incremental', -60, 'failed')]
  expect(await reasonsOf('incremental', -10, runs)).toEqual([])
})

it('a later backup that needs no retention clears the retention failure of the same schedule', async () => {
  const earlier = [
    scheduled('full', -59, 'failed', { type: 'retention', suffix: '/retention' }),
    scheduled('full', -60, 'degraded'),
  ]
  expect(await reasonsOf('full', -10, earlier)).toEqual(['runFailed'])
  expect(await reasonsOf('full', -10, [scheduled('full', -9, 'success'), ...earlier])).toEqual([])
})

it('a later backup whose retention was skipped does not clear a retention failure', async () => {
  const step = { type: 'retention', suffix: '/retention' }
  const earlier = [scheduled('full', -60, 'failed', step), scheduled('full', -60, 'degraded')]
  const later = [scheduled('full', -9, 'skipped', step), scheduled('full', -9, 'success')]
  expect(await reasonsOf('full', -10, [...later, ...earlier])).toEqual(['runFailed'])
})

it('a scheduled copy that ended with warnings is reported', async () => {
  const copy = scheduled('full', -8, 'degraded', { type: 'replicate', suffix: '/replicas/dr' })
  expect(await reasonsOf('full', -10, [copy, scheduled('full', -8, 'degraded')])).toEqual(['runFailed'])
})

it.each([
  ['unavailable', ['backupIncomplete']],
  ['configured', []],
] as const)('an omission with the cause %s gives the reasons %j', async (cause, reasons) => {
  const omissions = [{ id: 'other', cause, reason: 'a reason', count: 400, names: ['a'] }]
  expect(await reasonsOf('full', -10, [], { omissions })).toEqual(reasons)
})

it('a recovery point that is dated in the future does not count as fresh', async () => {
  expect(await reasonsOf('full', 600, [])).toEqual(['clockWrong'])
  expect(await reasonsOf('full', 5, [])).toEqual([])
})

it('stats alerts on a failed verification', () => {
  const damaged = point(0, failed)
  expect(computeSourceStats([damaged], {}).alerts).toEqual([`The verification of ${damaged.id} failed`])
})
