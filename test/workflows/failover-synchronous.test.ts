/** Tests the failure paths of a synchronous failover group, and the wait for DNS caches before a rebuild. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { type RunView, skipStep, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { nonRetryableFailure } from '../support/workflows/source.ts'
import { failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const PLAN = {
  synchronous: { names: 'ANY 1 (east, west)', isLifted: false },
  approvals: { count: 0, withinMs: 60_000 },
}
let count = 0
const start = (type: string, input: object = {}) =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `synchronous-${++count}`,
    args: [{ group: 'shop', requestedBy: 'ana', ...input }],
  })
const listActivities = () => stage.ran.filter((name) => /rejoin|Streaming|lift|firstWrite|rewind/.test(name))

test('a planned switch lifts the setting only after an operator has skipped the rejoin, and reports it', async () => {
  const rejoinStandby = () => Promise.reject(nonRetryableFailure('STANDBY_UNHEALTHY', 'the disk is full'))
  await stage.play(failoverGroupFakes(PLAN, { rejoinStandby }), async () => {
    const run = await start('failover', { mode: 'planned', reason: 'maintenance' })
    await expect.poll(async () => ((await run.query(viewQuery)) as RunView).awaiting?.subject).toBe('rejoin east')
    expect(stage.ran).not.toContain('liftSynchronous')
    await run.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'clients wait', step: 'rejoin east' }] })
    const guaranteesLost = [expect.stringContaining('synchronous replication is lifted')]
    expect(await run.result()).toMatchObject({ outcome: 'degraded', isStandbyStreaming: false, guaranteesLost })
    expect([...new Set(listActivities())]).toEqual(['rejoinStandby', 'liftSynchronous', 'firstWrite'])
  })
})

test('a rebuild restores a lifted setting even if the standby is healthy, and is degraded if the setting stays lifted', async () => {
  const awaitStreaming = async () => ({ streaming: true, slot: 'slot', liftedNames: 'north' })
  const fakes = failoverGroupFakes(
    { synchronous: { names: 'north', isLifted: true } },
    { awaitStreaming, removeOldData: async () => ({}) },
  )
  await stage.play(fakes, async () => {
    const guaranteesLost = [expect.stringContaining("'north' stays lifted on east")]
    expect(await (await start('rebuildStandby')).result()).toMatchObject({
      outcome: 'degraded',
      method: 'none',
      guaranteesLost,
    })
  })
})

test('a failback does not start the old primary while DNS caches may have its address', async () => {
  const exportLostWrites = async () => ({ known: true, transactions: 0, tables: [], exported: [], bytes: 0 })
  const dnsCacheExpiresAt = new Date(Date.now() + 3_600_000).toISOString()
  await stage.play(failoverGroupFakes({ dnsCacheExpiresAt }, { exportLostWrites }), async () => {
    const run = await start('failback', { reason: 'east is back' })
    await expect.poll(async () => ((await run.query(viewQuery)) as RunView).steps.at(-1)?.name).toBe('awaitDnsExpiry')
    await run.cancel()
    await failureOf(run.result())
    expect(listActivities()).toEqual([])
  })
})
