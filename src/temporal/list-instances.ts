/** Asks the workers of all hosts for their restored instances. */
import { randomUUID } from 'node:crypto'
import { type Client, TimeoutFailure, WorkflowFailedError } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import type { InstanceListing } from '../contract/instances.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../contract/queues-and-roles.ts'
import { errors } from '../core/errors.ts'
import { listDataWorkers, listRequiredQueues } from './task-queues.ts'

/**
 * Lists the restored instances of all sources, or of one, with a short internal run.
 *
 * @throws WORKER_UNREACHABLE if no worker runs workflows.
 */
export async function listInstances(client: Client, config: Config, source?: string): Promise<InstanceListing> {
  const dataQueues = (await listDataWorkers(client)).map(hostQueue)
  const required = listRequiredQueues(config).flatMap(({ queue }) => (queue === CONTROL_QUEUE ? [] : [queue]))
  const queues = required.flatMap((queue) => (queue === DATA_QUEUE && dataQueues.length > 0 ? dataQueues : [queue]))
  const options = {
    taskQueue: CONTROL_QUEUE,
    workflowId: `listInstances/${randomUUID()}`,
    workflowExecutionTimeout: '45s',
  } as const
  try {
    const { instances, problems }: InstanceListing = await client.workflow.execute('listInstances', {
      ...options,
      args: [{ queues }],
    })
    return { instances: instances.filter((instance) => source === undefined || instance.source === source), problems }
  } catch (cause) {
    if (!(cause instanceof WorkflowFailedError && cause.cause instanceof TimeoutFailure)) throw cause
    throw errors.workerUnreachable('Cannot list the restored instances: no worker answered in time', {
      next: 'try again. If no worker runs, start one: holdfast up, or holdfast worker',
      cause,
    })
  }
}
