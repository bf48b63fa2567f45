/**
 * Adds the crash interceptor to every Temporal worker in the process, so that workers need no test hook. Usage:
 * `node --import preload.ts <worker>` with HOLDFAST_CRASH set.
 */
import { writeFileSync } from 'node:fs'
import { Worker, type WorkerOptions } from '@temporalio/worker'
import { crashInterceptor } from './interceptor.ts'
import { CRASH_ENV, decodePlan, getPollingFile } from './plan.ts'

const text = process.env[CRASH_ENV]
if (text) {
  const create = Worker.create.bind(Worker)
  const crash = crashInterceptor(text)
  // Minimize the pollers: a frozen worker's open polls still receive tasks, and each of those is stuck until it times
  // out.
  const few = (maximum: number) => ({ type: 'simple-maximum', maximum }) as const
  const polls = decodePlan(text).when.startsWith('freeze')
    ? { activityTaskPollerBehavior: few(1), workflowTaskPollerBehavior: few(2) }
    : {}
  Worker.create = (options: WorkerOptions) =>
    create({
      ...options,
      ...polls,
      interceptors: { ...options.interceptors, activity: [crash, ...(options.interceptors?.activity ?? [])] },
    })

  const { run } = Worker.prototype
  Worker.prototype.run = function (this: Worker) {
    writeFileSync(getPollingFile(decodePlan(text).marker, process.pid), '')
    return run.call(this)
  }
}
