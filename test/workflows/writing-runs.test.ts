/** Tests for which runs `repository move` waits. No worker runs, so each workflow stays open. */
import { expect, it, onTestFinished } from 'vitest'
import { type RunOutcome, SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { listWritingRuns } from '../../src/temporal/runs/writing-runs.ts'
import { openStage } from '../support/workflows/stage.ts'

it('lists restores and checks, but no run that only reads, never ends, or waits for a person', async () => {
  const { client, close } = await openStage()
  onTestFinished(close)
  const start = (type: string, outcome?: RunOutcome) =>
    client.workflow.start(type, {
      workflowId: [type, outcome ?? []].flat().join('/'),
      taskQueue: 'unserved',
      typedSearchAttributes: outcome && [{ key: SEARCH_ATTRIBUTES.outcome, value: outcome }],
    })
  await start('restore', 'awaiting-operator')
  await start('restore', 'running')
  for (const type of ['streamWal', 'evaluateReadiness', 'backup', 'checkRepository', 'drill']) await start(type)

  const wait = { timeout: 20_000 }
  await expect.poll(async () => (await client.workflow.count()).count, wait).toBe(7)
  expect((await listWritingRuns(client)).sort()).toEqual(['backup', 'checkRepository', 'drill', 'restore/running'])
})
