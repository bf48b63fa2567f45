/** Tests the commit step of a restore in place: its journal, its rollback, and a failover that arrives meanwhile. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import {
  awaitFailureDetails,
  createGate,
  FINGERPRINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const restore = (input: object) => start('restore', { recoveryPoint: 'latest', requestedBy: 'ana', ...input })
const LIVE = { inPlace: true, confirm: FINGERPRINT }
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))

test('a failover does not wait for a commit, which is finished and reported', async () => {
  const gate = createGate()
  const commitRestore = gate.wait(async () => ({ database: 'shop' }))
  await stage.play(
    { ...sourceFakes({ commitRestore }), ...failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }) },
    async () => {
      const run = await restore({ ...LIVE, source: 'shop', safetyBackup: false })
      await gate.reached()
      await (
        await start('failover', {
          source: undefined,
          group: 'shop',
          mode: 'unplanned',
          reason: 'east is down',
          requestedBy: 'ana',
        })
      ).result()
      gate.open()
      expect(await run.result()).toMatchObject({
        outcome: 'degraded',
        warnings: [{ message: expect.stringContaining('failover of shop began during the commit') }],
      })
      expect(gate.cancelled).toBe(0)
      expect(stage.ran).not.toContain('rollBackRestore')
    },
  )
})

test('the journal of a commit is removed after its result is recorded', async () => {
  await stage.play(sourceFakes({ commitRestore: async () => ({ database: 'shop', needsCleanup: true }) }), async () => {
    const result = await (await restore({ ...LIVE, safetyBackup: false })).result()
    expect(result).toMatchObject({ outcome: 'success' })
    expect(result).not.toHaveProperty('needsCleanup')
    expect(steps().slice(steps().indexOf('commitRestore'), steps().indexOf('reserveId'))).toEqual([
      'commitRestore',
      'rollBackRestore',
    ])
  })
})

test('the rollback of a restore waits while the workers refuse it for a changed target', async () => {
  const targetChanges = [{ target: 'sources.orders', setting: 'port', before: 'a', after: 'b' }]
  const refuse = async () => {
    throw nonRetryableFailure('CONFIG_DIFFERS', 'it is another server', 'revert it', { targetChanges })
  }
  let attempts = 0
  const rollBackRestore = async () => (++attempts === 1 ? refuse() : undefined)
  await stage.play(sourceFakes({ commitRestore: refuse, rollBackRestore }), async () => {
    const end = await awaitFailureDetails((await restore(LIVE)).result())
    expect(end.message).not.toContain('Rollback failed')
    expect(attempts).toBe(2)
  })
})
