/** Tests how a restore drill handles failures and cancellations, with fake activities. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { listRuns } from '../../src/monitoring/status/read-temporal.ts'
import { createGate, nonRetryableFailure, POINT, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = () => {
  const args = [{ scope: 'restore', subject: 'all', requestedBy: 'ana', reason: 'test' }]
  return stage.client.workflow.start('drill', { taskQueue: 'holdfast', workflowId: `drill-${++count}`, args })
}
const PASSED = { checks: [], passed: 1, total: 1, location: 'here' }

const drillFakes = (own: Fakes, choice: object = { id: POINT }) =>
  sourceFakes({
    resolveDrill: async () => ({
      settings: { scope: 'restore', set: 'all', from: 'newest' },
      subject: 'all',
      planHash: 'abc',
    }),
    listDrillSources: async () => ({ sources: ['orders', 'users'], objectives: {} }),
    inspectRestoreOptions: async () => ({ windows: [] }),
    planRestoreDrill: async () => ({
      description: 'a set',
      choices: ['orders', 'users'].map((source) => ({ source, ...choice })),
    }),
    verifyInstance: async () => PASSED,
    findInstance: async () => ({ found: false }),
    ...own,
  })

test('a failed check fails the drill, its instance is removed, and the next source is still tested', async () => {
  const check = { name: 'table a', ok: false, expected: '2 rows', found: '1 row' }
  const verifyInstance = async ({ source }: { source: string }) => ({
    ...PASSED,
    checks: source === 'orders' ? [check] : [],
  })
  const report = await stage.play(drillFakes({ verifyInstance }), async () => (await start()).result())
  expect(report).toMatchObject({
    verdict: 'failed',
    cleanup: { ok: true, detail: expect.stringContaining('2 scratch instances') },
  })
  expect(report.checks).toContainEqual({ ...check, name: 'orders: table a' })
  await expect
    .poll(() => listRuns(stage.client, `WorkflowId = 'drill-${count}'`, 1))
    .toMatchObject([{ outcome: 'failed' }])
})

test('an instance that remains fails the drill, with the command that removes it', async () => {
  const report = await stage.play(drillFakes({ findInstance: async () => ({ found: true }) }), async () =>
    (await start()).result(),
  )
  const detail = expect.stringContaining('holdfast instance discard orders restore-')
  expect(report).toMatchObject({ verdict: 'failed', cleanup: { ok: false, detail } })
})

test('a failed restore that cannot remove its files is reported as a failed clean-up', async () => {
  const fail = () => Promise.reject(nonRetryableFailure('PROCESS_FAILED', 'the disk is read-only'))
  const report = await stage.play(drillFakes({ stageRestore: fail, discardInstance: fail }), async () =>
    (await start()).result(),
  )
  expect(report).toMatchObject({
    verdict: 'failed',
    cleanup: { ok: false, detail: expect.stringContaining('may have left files') },
  })
})

test('restores the end of the archive, and says so, if no commit follows the random moment', async () => {
  const stageRestore = async (input: { replay: { target: { time?: string } } }) => {
    if (input.replay.target.time)
      throw nonRetryableFailure('TARGET_NOT_REACHED', 'the archived WAL ends before the target')
    return { ...input, bytes: 1, stoppedAt: {} }
  }
  const fakes = drillFakes({ stageRestore }, { moment: { time: '2026-01-15T12:00:00Z', timeline: 1 } })
  const report = await stage.play(fakes, async () => (await start()).result())
  expect(report.verdict).toBe('passed')
  expect(report.skipped).toContainEqual(expect.stringContaining('orders was restored to the end of its WAL archive'))
})

test.each([
  ['lacks a required source', [{ source: 'orders', id: POINT }, { source: 'users' }], 'failed'],
  [
    'lacks an optional source',
    [
      { source: 'orders', id: POINT },
      { source: 'users', isOptional: true },
    ],
    'passed',
  ],
  ['has no recovery point', [{ source: 'users', isOptional: true }], 'failed'],
])('judges a recovery set that %s', async (_, choices, verdict) => {
  const fakes = drillFakes({ planRestoreDrill: async () => ({ description: 'a set', choices }) })
  expect(await stage.play(fakes, async () => (await start()).result())).toMatchObject({ verdict })
})

test.each(['stageRestore', 'verifyInstance'])(
  'a real restore interrupts a drill in %s, which removes its instance',
  async (step) => {
    const [fakes, gate] = [drillFakes({}), createGate()]
    const activity = fakes[step] as Fakes[string]
    const blockOnce: Fakes[string] = (input) => (gate.cancelled === 0 ? gate.wait(activity)(input) : activity(input))
    await stage.play({ ...fakes, [step]: blockOnce }, async () => {
      const drill = await start()
      await gate.reached()
      const args = [{ source: 'orders', recoveryPoint: POINT, requestedBy: 'bo' }]
      await stage.client.workflow.execute('restore', { taskQueue: 'holdfast', workflowId: `real-${step}`, args })
      expect(await drill.result()).toMatchObject({
        verdict: 'interrupted',
        interruptedBy: 'restore of orders',
        cleanup: { ok: true },
      })
      const order = stage.ran.filter((name) => ['stageRestore', 'discardInstance'].includes(name))
      expect(order).toEqual(['stageRestore', 'discardInstance', 'stageRestore'])
    })
  },
)

test('a cancelled drill removes its instance, starts no other restore, and records the clean-up', async () => {
  const gate = createGate()
  const audit: unknown[] = []
  const fakes = drillFakes({
    verifyInstance: gate.wait(async () => PASSED),
    writeAuditRecord: async (record) => audit.push(record),
  })
  await stage.play(fakes, async () => {
    const run = await start()
    await gate.reached()
    await run.cancel()
    await expect(run.result()).rejects.toThrow()
    expect(stage.ran.filter((name) => ['stageRestore', 'discardInstance'].includes(name))).toEqual([
      'stageRestore',
      'discardInstance',
    ])
    expect(audit.at(-1)).toMatchObject({ workflow: 'drill', report: { verdict: 'cancelled', cleanup: { ok: true } } })
  })
})
