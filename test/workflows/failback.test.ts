/** Tests how a failback handles writes that exist only on the old primary, and the saved copy of its data directory. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { WorkflowHandle } from '@temporalio/client'
import type { FailbackReport, LostWrites } from '../../src/contract/failover.ts'
import {
  approve,
  type RunCompletion,
  reject,
  retryStep,
  type RunView,
  skipStep,
  viewQuery,
} from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { failureOf, type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const KEPT = '/srv/east/data.before-rewind'
const WHOLE: LostWrites = {
  known: true,
  transactions: 3,
  tables: [],
  exported: ['lost/t.csv'],
  bytes: 12,
  warnings: [],
}
const UNKNOWN: LostWrites = { ...WHOLE, known: false, reason: 'the WAL is damaged', transactions: 0, exported: [] }
const WARNED: LostWrites = {
  ...WHOLE,
  warnings: [{ id: 'lost-writes', message: 'shop: the lost transactions changed the schema' }],
}
const STEP = 'exportLostWrites'
const by = { actor: 'bo', reason: 'looked at it' }

const failbackFakes = (lost: () => LostWrites | Promise<LostWrites>, own: Fakes = {}, approvals = 0): Fakes => ({
  ...sourceFakes(),
  ...failoverGroupFakes(
    { from: 'west', to: 'east', fromHost: 'db2', toHost: 'db1', approvals: { count: approvals, withinMs: 60_000 } },
    {
      exportLostWrites: async () => lost(),
      rewindOldPrimary: async () => ({ method: 'rewind', kept: KEPT }),
      recloneOldPrimary: async () => ({ method: 'reclone', kept: KEPT }),
      removeOldData: async () => ({}),
      ...own,
    },
  ),
})

let count = 0
const start = (): Promise<WorkflowHandle> =>
  stage.client.workflow.start('failback', {
    taskQueue: 'holdfast',
    workflowId: `failback-${++count}`,
    args: [{ group: 'shop', reason: 'east is back', requestedBy: 'ana' }],
  })
const waitForView = (run: WorkflowHandle, check: (view: RunView) => boolean) =>
  until(
    async () => {
      const view = (await run.query(viewQuery)) as RunView
      return check(view) && view
    },
    { timeoutMs: 60_000, everyMs: 50, label: 'the view' },
  )
const waitUntilPaused = (run: WorkflowHandle) => waitForView(run, (view) => view.awaiting?.subject === STEP)
const resultOf = (run: WorkflowHandle) => run.result() as Promise<FailbackReport & RunCompletion>

for (const [what, lost, why] of [
  ['is not known', UNKNOWN, 'the WAL is damaged'],
  ['could not all be exported', WARNED, 'changed the schema'],
] as const) {
  test(`waits for an operator before the rewind and keeps the old data if the set of lost writes ${what}`, async () => {
    await stage.play(
      failbackFakes(() => lost),
      async () => {
        const run = await start()
        const { awaiting } = await waitUntilPaused(run)
        expect(awaiting).toMatchObject({
          reason: expect.stringContaining(why),
          actions: expect.arrayContaining(['retryStep', 'skipStep']),
        })
        expect(stage.ran).not.toContain('rewindOldPrimary')
        await run.executeUpdate(skipStep, { args: [{ ...by, step: STEP }] })
        const report = await resultOf(run)
        expect(report).toMatchObject({
          outcome: 'degraded',
          lostWrites: lost,
          keptDataDir: KEPT,
          guaranteesLost: [expect.stringMatching(/^exportLostWrites: /)],
        })
        expect(stage.ran).toContain('rewindOldPrimary')
        expect(stage.ran).not.toContain('removeOldData')
      },
    )
  })
}

test('continues and removes the old data if a retry exports the lost writes', async () => {
  let mended = false
  await stage.play(
    failbackFakes(() => (mended ? WHOLE : UNKNOWN)),
    async () => {
      const run = await start()
      await waitUntilPaused(run)
      mended = true
      await run.executeUpdate(retryStep, { args: [{ ...by, step: STEP }] })
      const report = await resultOf(run)
      expect(report).toMatchObject({ outcome: 'success', lostWrites: WHOLE })
      expect(report.keptDataDir).toBeUndefined()
      expect(stage.ran).toContain('removeOldData')
    },
  )
})

test('keeps the old data if the export was skipped, even after a reclone', async () => {
  const fail = async () => {
    throw nonRetryableFailure('SOURCE_UNFIT', 'in use')
  }
  const noRewind = async () => {
    throw nonRetryableFailure('REWIND_FAILED', 'no WAL back to the fork')
  }
  await stage.play(failbackFakes(fail, { rewindOldPrimary: noRewind }), async () => {
    const run = await start()
    await waitUntilPaused(run)
    await run.executeUpdate(skipStep, { args: [{ ...by, step: STEP }] })
    expect(await resultOf(run)).toMatchObject({
      outcome: 'degraded',
      method: 'reclone',
      keptDataDir: KEPT,
      lostWrites: { known: false },
    })
    expect(stage.ran).not.toContain('removeOldData')
  })
})

test('removes the old data once the standby streams, before the plan is approved or rejected', async () => {
  await stage.play(
    failbackFakes(() => WHOLE, {}, 1),
    async () => {
      const run = await start()
      await waitForView(run, (view) => view.phase === 'approval' && view.plan !== undefined)
      expect(stage.ran.filter((name) => /Standby|OldData|Streaming|Primary/.test(name))).toEqual([
        'rewindOldPrimary',
        'awaitStreaming',
        'removeOldData',
      ])
      await run.executeUpdate(reject, { args: [{ ...by }] })
      expect((await failureOf(run.result())).code).toBe('REJECTED')
    },
  )
})

test('reports old data that was kept because an earlier failback could not export its lost writes', async () => {
  await stage.play(
    failbackFakes(() => WHOLE, { removeOldData: async () => ({ kept: KEPT }) }, 1),
    async () => {
      const run = await start()
      await waitForView(run, (view) => view.phase === 'approval' && view.plan !== undefined)
      await run.executeUpdate(approve, { args: [{ ...by, planHash: 'abc123' }] })
      expect(await resultOf(run)).toMatchObject({ keptDataDir: KEPT })
    },
  )
})

test('a failback whose standby does not stream reports the cause that its host finds', async () => {
  const awaitStreaming = () => Promise.reject(nonRetryableFailure('STANDBY_UNHEALTHY', 'site east does not stream'))
  const diagnoseStreaming = async () => ({ cause: 'no password supplied' })
  const fakes = failbackFakes(() => WHOLE, { awaitStreaming, diagnoseStreaming })
  await stage.play(fakes, async () => {
    const run = await start()
    const { awaiting } = await waitForView(run, (view) => view.awaiting !== undefined)
    await run.terminate()
    expect(awaiting?.reason).toMatch(/site east does not stream; no password supplied.*holdfast standby rebuild shop/)
    expect(awaiting?.reason).toContain(`Before a rebuild, this run must end: holdfast run cancel ${run.workflowId} `)
  })
})

test('clones a rewound site whose WAL is gone, and promises no retry if that does not help', async () => {
  const awaitStreaming = () => Promise.reject(nonRetryableFailure('STANDBY_UNHEALTHY', 'site east does not stream'))
  const diagnoseStreaming = async () => ({ cause: 'no archive has the WAL', isWalGone: true })
  const fakes = failbackFakes(() => WHOLE, { awaitStreaming, diagnoseStreaming, fenceStandby: async () => {} })
  await stage.play(fakes, async () => {
    const run = await start()
    const { awaiting } = await waitForView(run, (view) => view.awaiting !== undefined)
    await run.terminate()
    expect(stage.ran.filter((name) => /LostWrites|Standby|OldData|Primary/.test(name))).toEqual([
      'exportLostWrites',
      'recordLostWrites',
      'rewindOldPrimary',
      'fenceStandby',
      'recloneOldPrimary',
    ])
    expect(awaiting?.reason).toMatch(/no archive has the WAL.*only repeated if an operator retries it/)
  })
})
