import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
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
const migrate = (input: object = {}) =>
  start('migrate', { schemaVersion: 3, run: 'default', requestedBy: 'ana', ...input })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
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
  test('publishes a pre_migration recovery point, then runs, then is checked', async () => {
    const published: unknown[] = []
    const asked: unknown[] = []
    const fakes = sourceFakes({
      publish: async (input) => published.push(input),
      runMigration: async (input) => {
        asked.push(input)
        return { output: 'three tables changed' }
      },
    })
    await stage.play(fakes, async () => {
      const run = await migrate({ from: 2 })
      expect(await run.result()).toMatchObject({
        outcome: 'success',
        source: 'orders',
        schemaVersion: 3,
        run: 'default',
        recoveryPoint: POINT,
        output: 'three tables changed',
      })
      expect(published).toMatchObject([{ kind: 'pre_migration', description: 'Pre-migration to v3', schemaVersion: 2 }])
      expect(asked).toEqual([{ source: 'orders', run: 'default', schemaVersion: 3 }])
      expect(order('planMigration', 'publish', 'runMigration', 'checkMigration', ...ROLLBACK_STEPS)).toEqual([
        'planMigration',
        'publish',
        'runMigration',
        'checkMigration',
      ])
      expect(await outcomeOf(run)).toBe('success')
    })
  })

  test.each([
    ['runMigration', { runMigration: fail }],
    ['checkMigration', { checkMigration: fail }],
  ])('is rolled back to its recovery point with the current fingerprint if %s fails', async (_, fakes) => {
    const swapped: { confirm: string; id: string }[] = []
    const commitRestore = async (input: { confirm: string; id: string }) => {
      swapped.push(input)
      return { database: 'shop' }
    }
    await stage.play(sourceFakes({ ...fakes, commitRestore }), async () => {
      const run = await migrate()
      const end = await awaitFailureDetails(run.result())
      expect(end).toMatchObject({ code: 'MIGRATION_FAILED', object: 'default' })
      expect(end.message).toContain(`no such column. orders was restored from ${POINT}`)
      expect(swapped).toMatchObject([{ confirm: FINGERPRINT, id: POINT }])
      expect(order(...ROLLBACK_STEPS)).toEqual(ROLLBACK_STEPS)
      expect(await outcomeOf(run)).toBe('failed')
    })
  })
})
