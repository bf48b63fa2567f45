/**
 * Tests confirmations and approvals that arrive after their deadline, while no worker was running to notice the
 * deadline.
 */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { until } from '../../src/util/concurrency/wait.ts'
import { confirmRun, updateRun } from '../../src/temporal/runs/control.ts'
import { toFailure } from '../../src/temporal/runs/convert-failure.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { awaitFailureDetails, POINT, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'

const DEADLINE_SECONDS = 6

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

/** Starts a run, stops the workers while it waits for a person, and returns after its deadline has passed. */
async function expireDuringOutage(fakes: Fakes, type: string, input: object) {
  const run = await stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: type,
    args: [{ requestedBy: 'ana', ...input }],
  })
  const { plan } = await stage.play(fakes, () =>
    until(
      async () => {
        const view = await run.query(viewQuery)
        return (view.decision !== undefined || view.steps.at(-1)?.status === 'failed') && view
      },
      { timeoutMs: 120_000, everyMs: 100, label: 'the request' },
    ),
  )
  await stage.stopWorkers()
  const hasTimerFired = async () => (await run.fetchHistory()).events?.some((event) => event.timerFiredEventAttributes)
  await until(hasTimerFired, { timeoutMs: 120_000, everyMs: 200, label: 'the deadline' })
  return { run, planHash: plan?.hash }
}

test('refuses a late confirmation, and deletes nothing', async () => {
  const input = { source: 'orders', recoveryPoint: POINT, confirmWithinSeconds: DEADLINE_SECONDS }
  const { run } = await expireDuringOutage(sourceFakes(), 'deleteRecoveryPoint', input)
  const refusal = confirmRun(stage.client, run.workflowId, { actor: 'bo', preview: 1 }).catch(toFailure)
  await stage.play(sourceFakes(), async () => {
    expect(await refusal).toMatchObject({ message: expect.stringMatching(/expired|has ended/) })
    expect((await awaitFailureDetails(run.result())).code).toBe('CONFIRM_EXPIRED')
    expect(stage.ran).not.toContain('deletePoints')
  })
})

test('refuses a late approval of a failover', async () => {
  const fakes = failoverGroupFakes({ approvals: { count: 1, withinMs: DEADLINE_SECONDS * 1000 } })
  const { run, planHash } = await expireDuringOutage(fakes, 'failover', {
    group: 'shop',
    mode: 'planned',
    reason: 'drill',
  })
  const refusal = updateRun(stage.client, run.workflowId, 'approve', { actor: 'bo', reason: 'seen', planHash }).catch(
    toFailure,
  )
  await stage.play(fakes, async () => {
    expect(await refusal).toMatchObject({ code: 'APPROVAL_REFUSED', message: expect.stringContaining('expired') })
    await run.terminate()
  })
})
