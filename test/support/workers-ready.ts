/** Waits for the worker of a stack, which starts in the background. */
import type { Stack } from '../../scripts/quickstart/stack.ts'
import { listRequiredQueues } from '../../src/temporal/task-queues.ts'
import { until } from '../../src/util/concurrency/wait.ts'

/** TASK_QUEUE_TYPE_ACTIVITY in Temporal's API. */
const ACTIVITY_QUEUE = 2

/** Resolves when every task queue of the configuration has a poller. */
export async function waitForWorkers({ client, config }: Stack): Promise<void> {
  for (const { queue } of listRequiredQueues(config)) {
    const request = { namespace: 'default', taskQueue: { name: queue }, taskQueueType: ACTIVITY_QUEUE }
    const hasPoller = async () => (await client.workflowService.describeTaskQueue(request)).pollers.length > 0
    await until(hasPoller, { timeoutMs: 120_000, everyMs: 500, label: `a worker on ${queue}` })
  }
}
