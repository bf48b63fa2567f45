/**
 * Workers for every task queue, including those of two hosts. They are reused across tests and run the current test's
 * activities.
 */
import { Context } from '@temporalio/activity'
import { ApplicationFailure } from '@temporalio/common'
import { type NativeConnection, Worker } from '@temporalio/worker'
import { workflowCode } from './bundle.ts'

const QUEUES = ['holdfast', 'holdfast-data', 'holdfast-data-bulk', 'holdfast-host-db1', 'holdfast-host-db2']

// biome-ignore lint/suspicious/noExplicitAny: activities of any shape, as the worker itself takes them
export type Fakes = Record<string, (input: any) => Promise<unknown>>

export interface StageWorkers {
  /** Sets the activities until the next call. With `undefined`, activities block as if no worker were running. */
  serve(fakes: Fakes | undefined): void
  /** The number of running activities. */
  readonly busy: number
  stop(): Promise<void>
}

export async function startStageWorkers(connection: NativeConnection, namespace: string): Promise<StageWorkers> {
  let served: Fakes | undefined
  let next = Promise.withResolvers<Fakes>()
  let busy = 0
  // Temporal calls the "default" activity for every name that is not registered.
  const activity = async (input: unknown): Promise<unknown> => {
    const { info, cancelled } = Context.current()
    const run = (served ?? (await Promise.race([next.promise, cancelled])))[info.activityType]
    if (!run) throw ApplicationFailure.retryable(`the test has no activity ${info.activityType}`, 'NotFoundError')
    busy += 1
    try {
      return await run(input)
    } finally {
      busy -= 1
    }
  }
  const code = await workflowCode()
  const workers = await Promise.all(
    QUEUES.map((taskQueue) =>
      Worker.create({
        connection,
        namespace,
        taskQueue,
        activities: { default: activity },
        ...(taskQueue === 'holdfast' && { workflowBundle: { code } }),
        stickyQueueScheduleToStartTimeout: '1s',
      }),
    ),
  )
  const running = Promise.all(workers.map((worker) => worker.run()))
  return {
    serve(fakes) {
      served = fakes
      if (fakes) next.resolve(fakes)
      else next = Promise.withResolvers()
    },
    get busy() {
      return busy
    },
    async stop() {
      for (const worker of workers) worker.shutdown()
      await running
    },
  }
}
