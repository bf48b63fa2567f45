/** Tests stale attempts of the real hold activity in a real run. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createRetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { addPoint, catalogOn } from '../support/catalog.ts'
import { POINT, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

test('a retried release is recorded once, and its stale attempt does not release a later hold', async () => {
  const store = createMemoryStore()
  const catalog = catalogOn(store)
  await addPoint(store, POINT)
  const config = { sources: { orders: { driver: 'postgres-logical', repository: 'hot' } } }
  const services = { config, catalog: async () => catalog } as unknown as Services
  const { holdPoint } = createRetentionActivities(services)
  const run = (held: boolean) =>
    stage.client.workflow.execute('holdRecoveryPoint', {
      taskQueue: 'holdfast',
      workflowId: `hold-${held}`,
      args: [
        { source: 'orders', recoveryPoint: POINT, held, requestedBy: 'ana', reason: held ? 'legal case' : 'over' },
      ],
    })
  const given: Parameters<typeof holdPoint>[0][] = []
  const hold: typeof holdPoint = async (input) => {
    given.push(input)
    if (given.length === 1) throw new Error('given up before its effect')
    await holdPoint(input)
  }
  await stage.play(sourceFakes({ holdPoint: hold }), async () => {
    await run(false)
    await run(true)
  })
  for (const input of given) await holdPoint(input)
  const holds = await catalog.listHolds('orders', POINT)
  expect(holds.map(({ held, reason }) => [held, reason])).toEqual([
    [false, 'over'],
    [true, 'legal case'],
  ])
})
