/**
 * Holds activities of a worker until it is killed, so that one kill interrupts many runs. Usage:
 * `node --import hold-activities.ts <worker>`, with HOLD_DIR set. If that folder has the file
 * `<workflow ID>.<activity>`, the activity runs but never reports its result, and the file gets the suffix `.held`.
 */
import { existsSync, renameSync } from 'node:fs'
import { join } from 'node:path'
import { type ActivityInterceptorsFactory, Worker } from '@temporalio/worker'

const hold: ActivityInterceptorsFactory = (context) => ({
  inbound: {
    async execute(input, next) {
      const result = await next(input)
      const file = join(
        process.env['HOLD_DIR'] ?? '',
        `${context.info.workflowExecution?.workflowId}.${context.info.activityType}`,
      )
      if (!existsSync(file)) return result
      renameSync(file, `${file}.held`)
      return new Promise(() => setInterval(() => context.heartbeat(), 1_000))
    },
  },
})

const create = Worker.create.bind(Worker)
Worker.create = (options) =>
  create({ ...options, interceptors: { activity: [hold, ...(options.interceptors?.activity ?? [])] } })
