/** Less common cases of migrations and autoVerify. migrate.test.ts has the main paths. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import {
  createGate,
  awaitFailureDetails,
  FINGERPRINT,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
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
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)

describe('migrations and autoVerify', () => {
  const migrate = (input: object = {}) =>
    start('migrate', { schemaVersion: 3, run: 'default', requestedBy: 'ana', ...input })
  const order = (...names: string[]) => stage.ran.filter((name) => names.includes(name))
  const fail = async () => {
    throw nonRetryableFailure(
      'PROCESS_FAILED',
      'migrate.sh exited with 1: no such column',
      'read what the program printed: it is in the message',
    )
  }
  const ROLLBACK_STEPS = ['endMigration', 'liveFingerprint', 'stageRestore', 'commitRestore']

  describe('a migration', () => {
    test('reports the manual restore command if the rollback fails', async () => {
      await stage.play(sourceFakes({ runMigration: fail, stageRestore: fail }), async () => {
        const end = await awaitFailureDetails((await migrate()).result())
        expect(end.code).toBe('MIGRATION_FAILED')
        expect(end.message).toContain('Restoring orders from')
        expect(end.next).toBe(`holdfast restore orders ${POINT} --in-place --no-safety-backup`)
      })
    })

    test('is not retried if the worker dies during it', async () => {
      let runs = 0
      const runMigration = async () => {
        runs += 1
        throw new Error('the worker died')
      }
      await stage.play(sourceFakes({ runMigration }), async () => {
        expect((await awaitFailureDetails((await migrate()).result())).code).toBe('MIGRATION_FAILED')
        expect(runs).toBe(1)
      })
    })

    test.each([
      ['has no way back', { planMigration: fail }, 'PROCESS_FAILED'],
      ['has no recovery point', { dump: fail }, 'PROCESS_FAILED'],
    ])('is not run if it %s', async (_, fakes, code) => {
      await stage.play(sourceFakes(fakes), async () => {
        expect((await awaitFailureDetails((await migrate()).result())).code).toBe(code)
        expect(order('runMigration', ...ROLLBACK_STEPS)).toEqual([])
      })
    })

    test('is not run if its recovery point fails verification', async () => {
      const fakes = sourceFakes({
        resolveSource: async () => ({ driver: 'rocksdb', autoVerify: true }),
        verifyPoint: async ({ source, id, depth }) => ({
          ok: false,
          source,
          id,
          depth,
          failures: ['files'],
          passed: 0,
          checks: 1,
        }),
      })
      await stage.play(fakes, async () => {
        expect(await awaitFailureDetails((await migrate()).result())).toMatchObject({
          code: 'VERIFY_FAILED',
          object: POINT,
        })
        expect(order('runMigration', ...ROLLBACK_STEPS)).toEqual([])
      })
    })

    test('is rolled back on cancellation, and ends as aborted', async () => {
      const gate = createGate()
      await stage.play(sourceFakes({ runMigration: gate.wait(async () => ({ output: '' })) }), async () => {
        const run = await migrate()
        await gate.reached()
        await run.cancel()
        expect((await awaitFailureDetails(run.result())).code).toBe('CancelledFailure')
        expect(order(...ROLLBACK_STEPS)).toEqual(ROLLBACK_STEPS)
        expect(gate.cancelled).toBe(1)
        expect(await outcomeOf(run)).toBe('aborted')
      })
    })

    test('is not rolled back if a failover preempts it, and reports the restore command', async () => {
      const gate = createGate()
      const approvals = { approvals: { count: 0, withinMs: 1 } }
      await stage.play(
        { ...sourceFakes({ runMigration: gate.wait(async () => ({ output: '' })) }), ...failoverGroupFakes(approvals) },
        async () => {
          const run = await migrate({ source: 'shop' })
          await gate.reached()
          const failover = { group: 'shop', mode: 'unplanned', reason: 'east is down', requestedBy: 'ana' }
          await (await start('failover', { ...failover, source: undefined })).result()
          const end = await awaitFailureDetails(run.result())
          expect(end).toMatchObject({
            code: 'PREEMPTED',
            next: expect.stringContaining(`holdfast restore shop ${POINT} --in-place`),
          })
          expect(end.message).toContain('may be partially applied')
          expect(gate.cancelled).toBe(1)
          expect(order(...ROLLBACK_STEPS)).toEqual([])
        },
      )
    })

    test('blocks backups, which fail with BUSY and name the migration', async () => {
      const gate = createGate()
      await stage.play(sourceFakes({ runMigration: gate.wait(async () => ({ output: '' })) }), async () => {
        const run = await migrate()
        await gate.reached()
        const end = await awaitFailureDetails((await start('backup', {})).result())
        expect(end.code).toBe('BUSY')
        expect(end.message).toContain('migration default of orders to 3')
        gate.open()
        await run.result()
      })
    })
  })

  describe('a source with autoVerify', () => {
    const autoVerify = { resolveSource: async () => ({ driver: 'rocksdb', autoVerify: true }) }

    test('verifies backups at depth full, unless another depth is requested', async () => {
      await stage.play(sourceFakes(autoVerify), async () => {
        expect(await (await start('backup', {})).result()).toMatchObject({ verification: { ok: true, depth: 'full' } })
        expect(await (await start('backup', { verify: 'read' })).result()).toMatchObject({
          verification: { ok: true, depth: 'read' },
        })
      })
    })

    test('does not verify the safety backup of a restore', async () => {
      await stage.play(sourceFakes(autoVerify), async () => {
        const run = await startAsChild(stage.client, 'backup', 'safety', { source: 'orders', kind: 'pre_restore' })
        expect(await run.result()).not.toHaveProperty('verification')
      })
    })
  })

  test('a restore in place ends as degraded if its commit step returns warnings', async () => {
    const commitRestore = async () => ({
      database: 'shop',
      warnings: [{ id: 'step-failed', message: 'its program could not be started' }],
    })
    await stage.play(sourceFakes({ commitRestore }), async () => {
      const run = await start('restore', {
        recoveryPoint: 'latest',
        requestedBy: 'ana',
        inPlace: true,
        confirm: FINGERPRINT,
      })
      expect(await run.result()).toMatchObject({
        outcome: 'degraded',
        warnings: [{ id: 'step-failed', message: 'its program could not be started' }],
      })
    })
  })
})
