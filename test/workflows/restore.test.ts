import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { until } from '../../src/process/wait.ts'
import { CONFIRMED, endOf, FINGERPRINT, POINT, refused, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [{ source: 'orders', ...input }] })
const restore = (input: object) => start('restore', { recoveryPoint: 'latest', requestedBy: 'ana', ...input })
const LIVE = { target: 'live', confirm: FINGERPRINT }
const outcomeOf = async (run: WorkflowHandle) => (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))
const fail = async () => {
  throw refused('SPACE_SHORT', 'the disk is full')
}

test('what refuses for want of a confirmation ends with the command that is right, and with all that was chosen', async () => {
  await stage.play(sourceFakes(), async () => {
    const chosen = {
      parts: ['a.txt', 'of ana'],
      into: 'other/deep/',
      mode: 'replace',
      to: 'latest',
      toSequence: 12,
      repository: 'dr',
      safetyBackup: false,
    }
    const { next, message } = await endOf((await restore({ target: 'live', ...chosen })).result())
    const command = `${CONFIRMED} --part a.txt --part 'of ana' --into other/deep/ --mode replace --to latest --to-sequence 12 --repository dr --no-safety-backup`
    expect(next).toBe(`if so: ${command}`)
    expect(message).toBe(`confirm is "", the live target is ${FINGERPRINT}. Next: if so: ${command}`)
    expect(await endOf((await restore({ target: 'live' })).result())).toMatchObject({ next: `if so: ${CONFIRMED}`, object: 'shop' })
  })
})

test('over a live database: checked, what is replaced backed up, restored aside, swapped', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await restore(LIVE)
    expect(await run.result()).toMatchObject({
      id: POINT,
      target: 'live',
      database: 'shop',
      keptAs: 'shop_pre_restore',
      safetyBackup: POINT,
    })
    const order = ['checkRestore', 'proveRestore', 'dump', 'publish', 'restoreAside', 'swapIn', 'writeEvidence']
    expect(steps().filter((step, at, all) => order.includes(step) && (step !== 'writeEvidence' || at === all.length - 1))).toEqual(order)
    expect(stage.ran).not.toContain('removeAside')
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('a safety backup that fails ends the restore before anything is restored', async () => {
  await stage.play(sourceFakes({ dump: fail }), async () => {
    const end = await endOf((await restore(LIVE)).result())
    expect(end).toMatchObject({ code: 'SPACE_SHORT', next: expect.stringContaining(`${CONFIRMED} --no-safety-backup`) })
    expect(stage.ran).not.toContain('restoreAside')
  })
})

test('beside is where a restore goes when nothing else is said', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await restore({})
    expect(await run.result()).toMatchObject({ target: 'beside', instance: expect.stringMatching(/^restore-/) })
    expect(steps()).toEqual(['resolvePoint', 'checkRestore', 'proveRestore', 'restoreAside', 'writeEvidence'])
  })
})

test('a recovery to a moment that fails leaves no instance; one that ends well leaves it running', async () => {
  const target = { target: { time: '2026-01-15T12:00:00Z' } }
  const discarded: { instance: string }[] = []
  const instances: string[] = []
  const recoverToPoint = async ({ instance }: { instance: string }) => {
    instances.push(instance)
    throw refused('TARGET_NOT_REACHED', 'replay ended before the target')
  }
  await stage.play(sourceFakes({ recoverToPoint, discardInstance: async (input) => discarded.push(input) }), async () => {
    const run = await start('pointInTimeRecovery', target)
    expect((await endOf(run.result())).code).toBe('TARGET_NOT_REACHED')
    expect(discarded.map(({ instance }) => instance)).toEqual(instances)
    expect(await outcomeOf(run)).toBe('failed')
  })
  await stage.play(sourceFakes(), async () => {
    expect(await (await start('pointInTimeRecovery', target)).result()).toMatchObject({ stoppedAt: { time: '2026-01-15T12:00:00Z' } })
    expect(stage.ran).not.toContain('discardInstance')
  })
})

test('a proof that fails fails its run, with the assertions in the message and the proof in the evidence', async () => {
  const evidence: { outcome: string }[] = []
  const fakes = sourceFakes({
    proveRestore: async ({ source, id, depth }) => ({
      ok: false,
      source,
      id,
      depth,
      seconds: 1,
      assertions: 2,
      passed: 1,
      failures: ['digest of orders: expected aa, found bb'],
    }),
    writeEvidence: async (input) => evidence.push(input),
  })
  await stage.play(fakes, async () => {
    const run = await start('verifyRestore', {})
    const end = await endOf(run.result())
    expect(end).toMatchObject({ code: 'VERIFY_FAILED', object: POINT })
    expect(end.message).toContain('digest of orders: expected aa, found bb')
    expect(evidence).toMatchObject([{ outcome: 'failed', workflow: 'verifyRestore' }])
    await until(async () => (await outcomeOf(run)) === 'failed', { timeoutMs: 30_000, what: 'the outcome' })
  })
})
