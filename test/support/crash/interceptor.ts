/** An activity interceptor that makes a worker kill or freeze itself once, at a given activity. For tests only. */
import { existsSync, writeFileSync } from 'node:fs'
import type { Info } from '@temporalio/activity'
import type {
  ActivityExecuteInput,
  ActivityInboundCallsInterceptor,
  ActivityInterceptorsFactory,
} from '@temporalio/worker'
import { type CrashPlan, decodePlan, markerFiles } from './plan.ts'

type Next = (input: ActivityExecuteInput) => Promise<unknown>

/** Creates the interceptor from an encoded crash plan. Register it first, so that it wraps all other interceptors. */
export function crashInterceptor(text: string): ActivityInterceptorsFactory {
  const plan = decodePlan(text)
  return ({ info }) => ({ inbound: matches(plan, info) ? inbound(plan, info) : {} })
}

function matches({ activity }: CrashPlan, info: Info): boolean {
  return activity === info.activityType || activity === `${info.activityType}#${info.activityId}`
}

function inbound(plan: CrashPlan, info: Info): ActivityInboundCallsInterceptor {
  const files = markerFiles(plan.marker)
  return {
    async execute(input: ActivityExecuteInput, next: Next): Promise<unknown> {
      if (existsSync(files.crashed)) {
        write(files.retried, info)
        return next(input)
      }
      const early = ['before', 'freeze', 'freeze-late'].includes(plan.when)
      if (early && write(files.crashed, info)) crash(plan)
      const outcome = await settle(next(input))
      // Crash "after" only on success, because a failed attempt has no result to lose.
      if (!early && 'value' in outcome && write(files.crashed, info)) crash(plan)
      if (existsSync(files.crashed)) write(files.late, info, 'value' in outcome ? 'resolved' : 'rejected')
      if ('value' in outcome) return outcome.value
      throw outcome.error
    },
  }
}

/**
 * Kills (SIGKILL) or freezes (SIGSTOP) this process. After a freeze, the call returns when the process receives
 * SIGCONT.
 */
function crash({ when }: CrashPlan): void {
  process.kill(process.pid, when === 'before' || when === 'after' ? 'SIGKILL' : 'SIGSTOP')
}

/**
 * Records the activity attempt in a marker file that the harness waits for. Returns false if the file already exists.
 */
function write(file: string, { activityType, activityId, attempt }: Info, outcome?: string): boolean {
  try {
    writeFileSync(file, JSON.stringify({ pid: process.pid, activityType, activityId, attempt, outcome }), {
      flag: 'wx',
    })
    return true
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'EEXIST') return false
    throw error
  }
}

/** Waits for the promise, and returns its value or its error instead of throwing. */
export function settle(promise: Promise<unknown>): Promise<{ value: unknown } | { error: unknown }> {
  return promise.then(
    (value) => ({ value }),
    (error: unknown) => ({ error }),
  )
}
