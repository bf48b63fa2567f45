/** Tests the order, parking and timers of the user's own steps, with fake activities. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { FailoverReport, PlanStep } from '../../src/contract/failover.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { nonRetryableFailure } from '../support/workflows/source.ts'
import { type Fakes, failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

/** Runs a planned failover with the given steps. `check` receives the calls of the activities so far. */
function play(
  steps: Partial<PlanStep>[],
  own: Fakes,
  check: (handle: WorkflowHandle, calls: string[]) => Promise<void>,
) {
  const calls: string[] = []
  const record = (verb: string) => async (input: { name?: string }) => {
    calls.push([verb, input.name].filter(Boolean).join(' '))
    return { detail: 'done' }
  }
  const defaults = {
    name: '',
    phase: 'before',
    text: 'a step',
    timeoutSeconds: 60,
    hasState: false,
    hasUndo: true,
  } as const
  const plan = {
    approvals: { count: 0, withinMs: 60_000 },
    steps: steps.map((step, stage) => ({ ...defaults, stage, ...step })),
  }
  const fakes = {
    checkPlanStep: async () => ({ ok: true, blocking: false, detail: 'fine' }),
    runPlanStep: record('run'),
    undoPlanStep: record('undo'),
    releasePlanStep: record('release'),
    unfence: record('unfence'),
  }
  return stage.play(failoverGroupFakes(plan, { ...fakes, ...own }), async () => {
    const args = [{ group: 'shop', mode: 'planned', reason: 'test', requestedBy: 'ana' }]
    await check(
      await stage.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: crypto.randomUUID(), args }),
      calls,
    )
  })
}

function awaitParked(handle: WorkflowHandle, text: string) {
  const isParked = async () => {
    const { awaiting } = await handle.query(viewQuery)
    return `${awaiting?.subject}: ${awaiting?.reason}`.includes(text)
  }
  return until(isParked, { timeoutMs: 60_000, everyMs: 250, label: text })
}

const act = (handle: WorkflowHandle, update: string, step?: string) =>
  handle.executeUpdate(update, { args: [{ actor: 'bo', reason: 'test', step }] })

const fail = async () => Promise.reject(nonRetryableFailure('CHECK_FAILED', 'it is broken'))

test('a failed precheck refuses the switch before any step runs', async () => {
  const checkPlanStep = async () => ({ ok: false, blocking: true, detail: 'kubectl is not installed' })
  await play([{ name: 'api' }], { checkPlanStep }, async (handle, calls) => {
    expect(await failureOf(handle.result())).toEqual({
      code: 'NOT_READY',
      message: expect.stringContaining('step api: kubectl is not installed'),
    })
    expect(calls).toEqual([])
  })
})

test('an abort after the fence restarts the primary, and then undoes the steps in reverse order', async () => {
  const steps = [
    { name: 'app' },
    { name: 'notify', hasUndo: false },
    { name: 'other-mode', mode: 'unplanned' as const },
    { name: 'pool' },
  ]
  await play(steps, { awaitReplay: fail }, async (handle, calls) => {
    await awaitParked(handle, 'awaitReplay')
    await act(handle, 'abort')
    expect((await failureOf(handle.result())).code).toBe('ABORTED')
    expect(calls).toEqual(['run app', 'run notify', 'run pool', 'unfence', 'undo pool', 'undo app'])
  })
})

test('parallel steps run at the same time, and their failures wait for an operator one by one', async () => {
  const bothStarted = Promise.withResolvers<void>()
  let attempts = 0
  const runPlanStep = async () => {
    if (++attempts > 2) return { detail: 'done' }
    if (attempts === 2) bothStarted.resolve()
    return bothStarted.promise.then(fail)
  }
  await play([{ name: 'one' }, { name: 'two', stage: 0 }], { runPlanStep }, async (handle) => {
    await awaitParked(handle, 'one: CHECK_FAILED: it is broken')
    await act(handle, 'retryStep', 'one')
    await awaitParked(handle, 'two: CHECK_FAILED')
    await act(handle, 'skipStep', 'two')
    expect(((await handle.result()) as FailoverReport).guaranteesLost).toEqual(['two: not done: a step'])
    expect(attempts).toBe(3)
  })
})

test('a pooler is resumed after maxPause even if the run was cancelled after the promotion', async () => {
  await play([{ name: 'pool', maxPauseSeconds: 5 }], { updateDns: fail }, async (handle, calls) => {
    await awaitParked(handle, 'updateDns')
    await handle.cancel()
    await expect.poll(() => calls, { timeout: 20_000 }).toEqual(['run pool', 'undo pool'])
    await act(handle, 'skipStep', 'updateDns')
    await handle.result()
  })
})

test('a pooler is resumed after maxPause while a manual step times out, and the run ends as degraded', async () => {
  const steps = [
    { name: 'pool', maxPauseSeconds: 1 },
    { name: 'ask', instructions: 'Ask', timeoutSeconds: 1, hasUndo: false },
  ]
  await play(steps, {}, async (handle, calls) => {
    await awaitParked(handle, 'Nobody completed ask')
    await expect.poll(() => calls).toEqual(['run pool', 'undo pool'])
    await act(handle, 'skipStep', 'ask')
    expect(((await handle.result()) as FailoverReport).guaranteesLost).toContainEqual(
      expect.stringContaining('pool: clients were released'),
    )
    expect(calls.at(-1)).toBe('release pool')
  })
})
