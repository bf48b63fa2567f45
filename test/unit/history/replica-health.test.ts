import { afterEach, expect, it, vi } from 'vitest'
import { type PointKind, formatPointId } from '../../../src/core/points/ids.ts'
import { createOverviewCollector } from '../../../src/monitoring/status/collect.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { addPoint, catalogOn } from '../../support/catalog.ts'
import { configOf } from '../../support/notifications.ts'

const NOW = Date.parse('2026-03-31T12:00:00Z')
afterEach(() => void vi.useRealTimers())

/** Both repositories get one recovery point for each age, in hours. Returns the reasons that concern the replica. */
async function replicaReasons(settings: string, ages: { hot: number[]; dr: number[] }, kind: PointKind = 'scheduled') {
  vi.useFakeTimers({ toFake: ['Date'], now: NOW })
  const stores = { hot: createMemoryStore(), dr: createMemoryStore() }
  for (const name of ['hot', 'dr'] as const)
    for (const hours of ages[name]) {
      const at = new Date(NOW - hours * 3_600_000)
      await addPoint(stores[name], formatPointId(at, kind), { kind, createdAt: at.toISOString() })
    }
  const config = configOf('{}', `{ orders: { driver: files, root: /etc, repository: hot, ${settings} } }`)
  const services = {
    catalog: async (name: string) => catalogOn(stores[name as 'hot' | 'dr']),
    repositoryDriver: async () => ({}),
  }
  const { reasons } = await createOverviewCollector({ config, services })()
  return reasons.filter(({ code }) => code.startsWith('replica') || code === 'primaryMissing')
}

const WEEKLY = 'replicas: [{ to: dr, newest: 1, schedule: { calendar: "Sun 04:00" } }]'

it('a replica that stopped receiving copies degrades the source', async () => {
  expect(await replicaReasons('replicas: [dr]', { hot: [96, 72, 48, 1], dr: [96] })).toMatchObject([
    {
      health: 'degraded',
      text: 'The replica dr has been behind for 3 days',
      command: 'holdfast point replicate orders --to dr',
    },
  ])
})

it.each([
  ['the delay exceeds freshness', 'freshness: 2h, replicas: [dr]', { hot: [4, 3, 1], dr: [4] }],
  ['retention pruned the older pending recovery points', 'replicas: [dr]', { hot: [2, 1], dr: [96] }],
  [
    'retention pruned them but kept the original of the last copy',
    'replicas: [dr]',
    { hot: [240, 3, 2, 1], dr: [240] },
  ],
  ['a weekly copy was missed', WEEKLY, { hot: [240, 216, 1], dr: [240] }],
])('a replica is stale if %s', async (_, settings, ages) => {
  expect(await replicaReasons(settings, ages)).toMatchObject([{ code: 'replicaStale' }])
})

it.each([
  ['it has the newest recovery point', 'replicas: [dr]', { hot: [96, 72], dr: [72] }],
  ['the copy of a recent backup may still be running', 'replicas: [dr]', { hot: [168, 1], dr: [168] }],
  ['its weekly copy is not due yet', WEEKLY, { hot: [168, 144, 1], dr: [168] }],
  ['it only receives other kinds of backups', 'replicas: [{ to: dr, kinds: [full] }]', { hot: [96, 72], dr: [96] }],
])('a replica is not stale if %s', async (_, settings, ages) => {
  expect(await replicaReasons(settings, ages)).toEqual([])
})

it('a primary repository that lost its recovery points degrades the source', async () => {
  expect(await replicaReasons('replicas: [dr]', { hot: [], dr: [1] })).toMatchObject([
    { code: 'primaryMissing', health: 'degraded' },
  ])
})
