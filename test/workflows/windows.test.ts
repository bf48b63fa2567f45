/** Tests the time windows of scheduled backups. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { until } from '../../src/util/concurrency/wait.ts'
import { createGate, awaitFailureDetails, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
/** Starts a backup through a real schedule and returns its handle. */
async function startScheduledBackup() {
  const id = `windows-${++count}`
  const action = {
    type: 'startWorkflow',
    workflowType: 'backup',
    workflowId: id,
    taskQueue: 'holdfast',
    args: [{ source: 'orders' }],
  } as const
  const schedule = await stage.client.schedule.create({ scheduleId: id, spec: {}, action })
  await schedule.trigger()
  const started = await until(async () => (await schedule.describe()).info.recentActions[0], {
    timeoutMs: 60_000,
    label: 'the schedule to act',
  })
  await schedule.delete()
  return stage.client.workflow.getHandle(started.action.workflow.workflowId)
}
const soon = (ms: number) => new Date(Date.now() + ms).toISOString()

test('a scheduled backup waits for its window to open before it acquires the lock', async () => {
  const asked: string[] = []
  const checkBackupWindow = async ({ at }: { at: string }) => (asked.push(at) === 1 ? { opensAt: soon(2_000) } : {})
  await stage.play(sourceFakes({ checkBackupWindow } as Fakes), async () => {
    const run = await startScheduledBackup()
    expect(await run.result()).toMatchObject({ outcome: 'success' })
    expect(stage.ran.slice(0, 3)).toEqual(['checkBackupWindow', 'checkBackupWindow', 'acquireLock'])
    expect(Date.parse(asked[1] ?? '') - Date.parse(asked[0] ?? '')).toBeGreaterThanOrEqual(1_900)
  })
})

test('a scheduled backup is stopped and discarded with WINDOW_CLOSED when its window closes', async () => {
  const gate = createGate()
  const fakes = sourceFakes({
    checkBackupWindow: async () => ({ closesAt: soon(4_000) }),
    dump: gate.wait(sourceFakes()['dump'] as never),
  })
  await stage.play(fakes, async () => {
    const run = await startScheduledBackup()
    expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'WINDOW_CLOSED', object: 'orders' })
    expect(stage.ran).toContain('discard')
    expect(stage.ran).not.toContain('publish')
    expect(gate.cancelled).toBe(1)
  })
})

test('a manual backup ignores the window', async () => {
  const checkBackupWindow = async () => ({ opensAt: soon(3_600_000) })
  await stage.play(sourceFakes({ checkBackupWindow }), async () => {
    const run = await stage.client.workflow.start('backup', {
      taskQueue: 'holdfast',
      workflowId: `by-hand-${++count}`,
      args: [{ source: 'orders' }],
    })
    expect(await run.result()).toMatchObject({ outcome: 'success' })
    expect(stage.ran).not.toContain('checkBackupWindow')
  })
})
