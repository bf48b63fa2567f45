/** Tests that a run names the host whose worker is missing, while it waits and when it gives up. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { describeMissingWorkers } from '../../src/temporal/runs/missing-workers.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const start = (type: string, input: object) =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: type,
    args: [{ requestedBy: 'ana', ...input }],
  })

test('a restore that waits for a lost host names its worker and --offline', async () => {
  await stage.play(sourceFakes({ resolveSource: async () => ({ driver: 'files', host: 'lost' }) }), async () => {
    const run = await start('restore', { source: 'orders', recoveryPoint: 'latest' })
    await expect
      .poll(() => describeMissingWorkers(run, Date.now() + 60_000))
      .toEqual([expect.stringMatching(/--roles host:lost.*holdfast restore orders --offline --into/)])
    await run.terminate()
  })
})

test('a step that no worker starts names the host', async () => {
  await stage.play(failoverGroupFakes({ fromHost: 'lost', approvals: { count: 0, withinMs: 1 } }), async () => {
    const run = await start('failover', { group: 'shop', mode: 'planned', reason: 'test' })
    await expect
      .poll(async () => JSON.stringify(await run.query(viewQuery)), { timeout: 30_000 })
      .toContain('no worker on the host lost started the step prepareStop')
    await run.terminate()
  })
})
