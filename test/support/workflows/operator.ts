/** Starts failovers with fake activities, and waits for the states in which an operator acts. */
import type { ApplicationFailure, WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect } from 'vitest'
import { type RunView, viewQuery } from '../../../src/contract/updates-and-signals.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { toFailure as shownBy } from '../../../src/temporal/runs/convert-failure.ts'
import { openStage, type Stage } from './stage.ts'

export let stage: Stage

/** Opens `stage` before the tests of the calling file, and closes it afterwards. */
export function useStage(): void {
  beforeAll(async () => {
    stage = await openStage()
  })
  afterAll(async () => stage?.close())
}

export const INPUT = { group: 'shop', mode: 'unplanned', reason: 'test', requestedBy: 'ana' }
export const APPROVAL = { planHash: 'abc123', reason: 'looks right' }
let count = 0
export const start = (input: object = INPUT): Promise<WorkflowHandle> =>
  stage.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: `failover-${++count}`, args: [input] })
export const view = (handle: WorkflowHandle) => handle.query(viewQuery) as Promise<RunView>
export const awaitView = (handle: WorkflowHandle, check: (view: RunView) => boolean, everyMs = 250) =>
  until(async () => check(await view(handle)) && view(handle), { timeoutMs: 120_000, everyMs, label: 'the view' })
export const atApproval = (handle: WorkflowHandle) =>
  awaitView(handle, (v) => v.phase === 'approval' && v.plan !== undefined)
export const rejectionMessage = async (refused: Promise<unknown>) => {
  const error = await refused.then(
    () => {
      throw new Error('was accepted')
    },
    (caught: Error) => caught,
  )
  // The CLI prints the next step on its own line, so the message must not repeat it.
  expect(shownBy(error).message).not.toContain('. Next: ')
  return (error.cause as ApplicationFailure).message
}
