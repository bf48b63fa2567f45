/** The task queues that a configuration needs, and the workers that poll them. */
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../contract/queues-and-roles.ts'

/** A task queue that the configuration requires. */
export interface RequiredQueue {
  queue: string
  /** The value of `holdfast worker --roles` that serves the queue. */
  roles: string
}

export interface QueueStatus extends RequiredQueue {
  /** The sources that cannot be backed up without a worker on the queue. */
  sources: string[]
  workers: number
}

/** The numeric value of the enum member TASK_QUEUE_TYPE_ACTIVITY in Temporal's API. */
const ACTIVITY_QUEUE_TYPE = 2
/**
 * The time after its last poll at which a worker counts as dead. A live worker polls at least once a minute, but Temporal lists a dead
 * worker for five minutes.
 */
const POLL_AGE_MS = 120_000

/** Returns the task queues that runs of this configuration need. */
export function listRequiredQueues({ sources, failoverGroups }: Config): RequiredQueue[] {
  const all = Object.values(sources)
  const hosts = [
    ...all.flatMap(({ host }) => host ?? []),
    ...Object.values(failoverGroups).flatMap(({ sites }) => Object.values(sites).map(({ host }) => host)),
  ]
  return [
    { queue: CONTROL_QUEUE, roles: 'control' },
    ...(all.some(({ host }) => host === undefined) ? [{ queue: DATA_QUEUE, roles: 'data' }] : []),
    ...[...new Set(hosts)].map((host) => ({ queue: hostQueue(host), roles: `host:${host}` })),
  ]
}

/** Counts the workers that polled the queue in the last two minutes. `now` is in epoch milliseconds. */
export async function countWorkers({ workflowService }: Client, namespace: string, queue: string, now = Date.now()): Promise<number> {
  const { pollers } = await workflowService.describeTaskQueue({ namespace, taskQueue: { name: queue }, taskQueueType: ACTIVITY_QUEUE_TYPE })
  return (pollers ?? []).filter(({ lastAccessTime }) => now - Number(lastAccessTime?.seconds ?? 0) * 1000 < POLL_AGE_MS).length
}

/** Returns every queue of the configuration with its number of workers. */
export function inspectQueues(client: Client, config: Config, now: number): Promise<QueueStatus[]> {
  return Promise.all(
    listRequiredQueues(config).map(async ({ queue, roles }) => {
      const sources = Object.entries(config.sources)
        .filter(([, { host }]) => queue === CONTROL_QUEUE || queue === (host === undefined ? DATA_QUEUE : hostQueue(host)))
        .map(([name]) => name)
      return { queue, roles, sources, workers: await countWorkers(client, config.temporal.namespace, queue, now) }
    }),
  )
}
