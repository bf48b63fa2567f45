import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (input: object = {}): Promise<WorkflowHandle> =>
  stage.client.workflow.start('replicate', {
    taskQueue: 'holdfast',
    workflowId: `replicate-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const listReplicaTargets = async () => ({ targets: [{ to: 'dr', verify: 'read', wal: true }] })

test('replicates the WAL after the recovery points, to the same repository', async () => {
  const asked: unknown[] = []
  const replicateWalArchives = async (request: unknown) => {
    asked.push(request)
    return [
      { archive: 'pages-2', segments: 4, bytes: 64 },
      { archive: 'pages-1', segments: 0, bytes: 0 },
    ]
  }
  await stage.play(sourceFakes({ listReplicaTargets, replicateWalArchives }), async () => {
    const run = await start()
    expect(await run.result()).toMatchObject({
      replicas: [{ to: 'dr', walArchives: [{ archive: 'pages-2', segments: 4, bytes: 64 }] }],
    })
    expect(asked).toEqual([{ source: 'orders', to: 'dr' }])
    expect(stage.ran.filter((name) => /^(listReplicaTargets|replicatePoint|replicateWalArchives)$/.test(name))).toEqual(
      ['listReplicaTargets', 'replicatePoint', 'replicateWalArchives'],
    )
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('still replicates recovery points if WAL replication fails, and ends as degraded', async () => {
  const replicateWalArchives = async () => {
    throw nonRetryableFailure('STORE_DENIED', 'no access to the log')
  }
  await stage.play(sourceFakes({ listReplicaTargets, replicateWalArchives }), async () => {
    const run = await start()
    expect(await run.result()).toMatchObject({
      replicas: [{ to: 'dr', replicated: [expect.any(String)], verified: 1 }],
      warnings: [{ id: 'not-replicated', object: 'dr', message: 'Cannot replicate the WAL: no access to the log' }],
    })
    expect(await outcomeOf(run)).toBe('degraded')
  })
})

test('reports gaps in the replicated WAL, and ends as degraded', async () => {
  const lacking = 'entries 11 to 20 of pages-2 are missing: later targets cannot be recovered from 20250101_120000_full'
  const replicateWalArchives = async () => [{ archive: 'pages-2', segments: 2, bytes: 64, problems: [lacking] }]
  await stage.play(sourceFakes({ listReplicaTargets, replicateWalArchives }), async () => {
    const run = await start()
    expect(await run.result()).toMatchObject({
      replicas: [{ to: 'dr', walArchives: [{ archive: 'pages-2', segments: 2, bytes: 64 }] }],
      warnings: [{ id: 'not-replicated', object: 'dr', message: lacking }],
    })
    expect(await outcomeOf(run)).toBe('degraded')
  })
})

test('skips WAL replication for a source without WAL', async () => {
  await stage.play(sourceFakes(), async () => {
    expect(await (await start()).result()).toMatchObject({ outcome: 'success' })
    expect(stage.ran).not.toContain('replicateWalArchives')
  })
})
