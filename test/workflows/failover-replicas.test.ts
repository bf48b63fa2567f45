/** Tests how a failover reports the replicas of the promoted standby. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { nonRetryableFailure } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const REPLICA = { name: 'reports', address: '10.0.0.7', slot: null }
const PLAN = { replicas: [REPLICA], approvals: { count: 0, withinMs: 60_000 } }
let count = 0
const failOver = () =>
  stage.client.workflow.execute('failover', {
    taskQueue: 'holdfast',
    workflowId: `replicas-${++count}`,
    args: [{ group: 'shop', requestedBy: 'ana', mode: 'planned', reason: 'maintenance' }],
  })

test('checks the replicas only after clients can write, and reports that they follow', async () => {
  const replicas = [{ ...REPLICA, state: 'following' }]
  await stage.play(failoverGroupFakes(PLAN, { awaitReplicas: async () => replicas }), async () => {
    expect(await failOver()).toMatchObject({ outcome: 'success', replicas })
    const order = ['updateDns', 'firstWrite', 'rejoinStandby', 'awaitReplicas']
    expect(stage.ran.filter((name) => order.includes(name))).toEqual(order)
  })
})

test('is degraded if a replica does not follow', async () => {
  const replicas = [{ ...REPLICA, state: 'behind' }]
  await stage.play(failoverGroupFakes(PLAN, { awaitReplicas: async () => replicas }), async () => {
    const guaranteesLost = [expect.stringMatching(/reports at 10.0.0.7 .* serves old data.*standby check shop$/)]
    expect(await failOver()).toMatchObject({ outcome: 'degraded', replicas, guaranteesLost })
  })
})

test('is degraded, and does not wait for an operator, if the check fails', async () => {
  const awaitReplicas = () => Promise.reject(nonRetryableFailure('STANDBY_UNHEALTHY', 'the disk is full'))
  await stage.play(failoverGroupFakes(PLAN, { awaitReplicas }), async () => {
    expect(await failOver()).toMatchObject({ outcome: 'degraded', replicas: [{ state: 'unknown' }] })
  })
})
