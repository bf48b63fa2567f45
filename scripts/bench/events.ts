/** Counts the workflow history events of one backup of a source with 200 tables. */
import type { Stack } from '../quickstart/stack.ts'
import type { Bench } from './bench.ts'
import { awaitWhileWorkerRuns } from './stack.ts'

const MAX_EVENTS = 150

export async function benchEvents(bench: Bench, stack: Stack): Promise<void> {
  const { client } = stack
  for (const [source, backupType] of [
    ['shop-logical', 'logical'],
    ['shop', 'physical'],
  ] as const) {
    const workflowId = `bench-${source}`
    const handle = await client.workflow.start('backup', {
      taskQueue: 'holdfast',
      workflowId,
      args: [{ source, description: 'bench' }],
    })
    await awaitWhileWorkerRuns(stack, handle.result(), bench.signal)
    const { events } = await handle.fetchHistory()
    bench.say(`the ${backupType} backup's history has ${events?.length} events`)
    bench.add({
      name: `history events of one ${backupType} backup with 200 tables`,
      against: 'no baseline; counted in the workflow history after the run has ended',
      value: events?.length ?? 0,
      goal: MAX_EVENTS,
      goalText: `at most ${MAX_EVENTS}`,
      limit:
        'three events per activity and three per workflow task; one activity reads all tables, so tables add no events',
    })
  }
}
