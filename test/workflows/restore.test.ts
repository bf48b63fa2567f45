import { Context } from '@temporalio/activity'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import {
  awaitFailureDetails,
  FINGERPRINT,
  POINT,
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
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))
const fail = async () => {
  throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
}

test('a restore in place with a wrong confirmation suggests the command that previews it, with all given options', async () => {
  await stage.play(sourceFakes(), async () => {
    const chosen = {
      parts: ['a.txt', 'of ana'],
      into: 'other/deep/',
      mode: 'replace',
      target: { sequence: 12 },
      repository: 'dr',
      safetyBackup: false,
    }
    const { next, message } = await awaitFailureDetails(
      (await restore({ ...LIVE, confirm: 'other', ...chosen })).result(),
    )
    const command = `holdfast restore orders latest --in-place --part a.txt --part 'of ana' --into other/deep/ --mode replace --target sequence=12 --repository dr --no-safety-backup`
    expect(next).toBe(command)
    expect(message).toBe(`confirm is "other", the live target is ${FINGERPRINT}. Next: ${command}`)
    expect(await awaitFailureDetails((await restore({ ...LIVE, confirm: 'other' })).result())).toMatchObject({
      next: 'holdfast restore orders latest --in-place',
      object: 'shop',
    })
  })
})

test('a restore in place runs its checks, the safety backup, staging, the commit and the closing backup in order', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await restore(LIVE)
    expect(await run.result()).toMatchObject({
      id: POINT,
      target: 'in-place',
      database: 'shop',
      keptAs: 'shop_pre_restore',
      safetyBackup: POINT,
    })
    const order = [
      'checkRestore',
      'verifyPoint',
      'dump',
      'publish',
      'stageRestore',
      'commitRestore',
      'dump',
      'publish',
      'writeAuditRecord',
    ]
    expect(
      steps().filter((step, at, all) => order.includes(step) && (step !== 'writeAuditRecord' || at === all.length - 1)),
    ).toEqual(order)
    expect(stage.ran).not.toContain('rollBackRestore')
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('says that the old data is in the safety backup only if one was taken', async () => {
  const notes = ['the ACL users are in the safety backup of another server']
  await stage.play(
    sourceFakes({ commitRestore: async () => ({ database: 'shop', overwritten: 'the old data', notes }) }),
    async () => {
      expect(await (await restore(LIVE)).result()).toMatchObject({
        notes: [...notes, 'the old data is only in the safety backup'],
      })
      expect(await (await restore({ ...LIVE, safetyBackup: false })).result()).toMatchObject({
        notes: [...notes, 'the old data is lost, because no safety backup was taken'],
      })
    },
  )
})

test('restores nothing if the safety backup fails', async () => {
  await stage.play(sourceFakes({ dump: fail }), async () => {
    const end = await awaitFailureDetails((await restore(LIVE)).result())
    expect(end).toMatchObject({
      code: 'SPACE_SHORT',
      next: expect.stringContaining(`restore orders ${POINT} --in-place --no-safety-backup`),
    })
    expect(stage.ran).not.toContain('stageRestore')
  })
})

test('restores to a new instance by default', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await restore({})
    expect(await run.result()).toMatchObject({ target: 'new-instance', instance: expect.stringMatching(/^restore-/) })
    expect(steps()).toEqual(['resolvePoint', 'checkRestore', 'verifyPoint', 'stageRestore', 'writeAuditRecord'])
  })
})

test('a point-in-time recovery discards its instance on failure, and keeps it on success', async () => {
  const target = { target: { time: '2026-01-15T12:00:00Z' } }
  const discarded: { instance: string }[] = []
  const instances: string[] = []
  const stageRestore = async ({ instance }: { instance: string }) => {
    instances.push(instance)
    throw nonRetryableFailure('TARGET_NOT_REACHED', 'replay ended before the target')
  }
  await stage.play(sourceFakes({ stageRestore, discardInstance: async (input) => discarded.push(input) }), async () => {
    const run = await start('pointInTimeRecovery', target)
    expect((await awaitFailureDetails(run.result())).code).toBe('TARGET_NOT_REACHED')
    expect(discarded.map(({ instance }) => instance)).toEqual(instances)
    expect(await outcomeOf(run)).toBe('failed')
  })
  await stage.play(sourceFakes(), async () => {
    expect(await (await start('pointInTimeRecovery', target)).result()).toMatchObject({
      stoppedAt: { time: '2026-01-15T12:00:00Z' },
    })
    expect(stage.ran).not.toContain('discardInstance')
  })
})

test('a failed verification fails its run, lists the failed checks, and is recorded in the audit log', async () => {
  const audit: { outcome: string }[] = []
  const fakes = sourceFakes({
    verifyPoint: async ({ source, id, depth }) => ({
      ok: false,
      source,
      id,
      depth,
      seconds: 1,
      checks: 2,
      passed: 1,
      failures: ['digest of orders: expected aa, found bb'],
    }),
    writeAuditRecord: async (input) => audit.push(input),
  })
  await stage.play(fakes, async () => {
    const run = await start('verifyRestore', {})
    const end = await awaitFailureDetails(run.result())
    expect(end).toMatchObject({ code: 'VERIFY_FAILED', object: POINT })
    expect(end.message).toContain('digest of orders: expected aa, found bb')
    expect(audit).toMatchObject([{ outcome: 'failed', workflow: 'verifyRestore' }])
    await until(async () => (await outcomeOf(run)) === 'failed', { timeoutMs: 30_000, label: 'the outcome' })
  })
})

test('an instance is discarded on the host that has it, even if that host answers last', async () => {
  const findInstance = async () => {
    const { taskQueue, workflowExecution } = Context.current().info
    if (taskQueue.endsWith('db1')) return { found: false }
    const run = stage.client.workflow.getHandle(workflowExecution?.workflowId ?? '')
    await until(async () => (await run.describe()).raw.pendingActivities?.length === 1, {
      timeoutMs: 60_000,
      label: 'the other host',
    })
    return { found: true }
  }
  await stage.play(
    sourceFakes({ listInstanceHosts: async () => ({ hosts: ['db1', 'db2'] }), findInstance }),
    async () => {
      expect(await (await start('discardInstance', { instance: 'restore-1' })).result()).toMatchObject({ host: 'db2' })
    },
  )
})
