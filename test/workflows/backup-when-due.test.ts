/** Tests backups that are triggered by the number of entries written, and the pruning of snapshots on nodes. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { POINT, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const run = (type: string, input: object): Promise<unknown> =>
  stage.client.workflow.execute(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-entries-${++count}`,
    args: [input],
  })

test('takes no backup and writes no audit record if too few entries were written', async () => {
  await stage.play(sourceFakes({ isDue: async () => ({ due: false, detail: '3 entries' }) }), async () => {
    expect(await run('backupWhenDue', { source: 'orders' })).toEqual({ due: false, detail: '3 entries' })
    expect(stage.ran).toEqual(['resolveSource', 'isDue'])
  })
})

test('takes a snapshot once enough entries were written, with the reason as its description', async () => {
  const published: unknown[] = []
  const publish = async (input: unknown) => {
    published.push(input)
    return { id: POINT }
  }
  await stage.play(sourceFakes({ publish, isDue: async () => ({ due: true, detail: '10004 entries' }) }), async () => {
    expect(await run('backupWhenDue', { source: 'orders' })).toEqual({
      due: true,
      detail: '10004 entries',
      backup: POINT,
    })
    expect(published).toMatchObject([{ source: 'orders', kind: 'snapshot', description: '10004 entries' }])
    expect(stage.ran).toContain('writeAuditRecord')
  })
})

const planRetention = async ({ source }: { source: string }) => ({
  source,
  keep: [],
  delete: [],
  locked: [],
  held: [],
  keepSnapshots: '7d',
})

test('retention prunes old snapshots on nodes and writes an audit record, and a dry run only counts them', async () => {
  const asked: unknown[] = []
  const expireSnapshots = async (input: unknown) => {
    asked.push(input)
    return { removed: 2, unverified: 1 }
  }
  await stage.play(sourceFakes({ planRetention, expireSnapshots }), async () => {
    expect(await run('retention', { source: 'orders', dryRun: true })).toMatchObject([
      { snapshots: { removed: 2, unverified: 1 } },
    ])
    expect(stage.ran).not.toContain('writeAuditRecord')
    expect(await run('retention', { source: 'orders' })).toMatchObject([{ snapshots: { removed: 2, unverified: 1 } }])
    expect(stage.ran).toContain('writeAuditRecord')
    expect(asked).toEqual([true, false].map((dryRun) => ({ source: 'orders', keep: '7d', dryRun })))
  })
})
