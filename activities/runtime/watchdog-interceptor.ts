/**
 * Runs activities under the progress watchdog: an attempt that makes no progress fails with STALLED and is not retried.
 */
import { Context } from '@temporalio/activity'
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { DEFAULT_STALL_TIMEOUT } from '../../src/driver-kit/source-config.ts'
import type { Config } from '../../src/config/schema.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { Watchdog } from '../../src/util/concurrency/watchdog.ts'
import { formatProgress } from '../../src/temporal/runs/describe.ts'
import { latestProgress } from './heartbeat-context.ts'

/**
 * Stops an activity that makes no progress for the `stallTimeout` of its source. Applies only to the activity types
 * given to the constructor.
 */
export class WatchdogInterceptor implements ActivityInboundCallsInterceptor {
  readonly #sources: Config['sources']
  readonly #watched: ReadonlySet<string>

  /**
   * Creates the interceptor that detects stalled activities.
   *
   * @param watched - Types of the activities that are safe to interrupt at any moment.
   */
  constructor(sources: Config['sources'], watched: ReadonlySet<string>) {
    this.#sources = sources
    this.#watched = watched
  }

  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    const activity = Context.current()
    if (!this.#watched.has(activity.info.activityType)) return next(input)
    const { source } = (input.args[0] ?? {}) as { source?: string }
    const timeout = this.#sources[source ?? '']?.stallTimeout ?? DEFAULT_STALL_TIMEOUT
    return withWatchdog(activity, { source, timeout }, () => next(input))
  }
}

/**
 * Runs the body of an activity, and stops the body if it makes no progress.
 *
 * @param timeout - A duration such as `15m`.
 * @throws STALLED if the body makes no progress for that long.
 */
export async function withWatchdog<T>(
  activity: Context,
  { source, timeout }: { source: string | undefined; timeout: string },
  body: () => Promise<T>,
): Promise<T> {
  const stalledError = (facts: string[], cause?: unknown) => {
    const step = `The step ${activity.info.activityType}${source === undefined ? '' : ` of ${source}`}`
    const last = formatProgress(latestProgress(activity) ?? {})
    const sentences = [
      `${step} made no progress for ${timeout} and was stopped`,
      ...(last ? [`Last progress: ${last}`] : []),
      ...facts,
    ]
    return errors.stalled(sentences.join('. '), { object: source, cause })
  }
  const watchdog = new Watchdog({
    timeoutMs: parseDurationMs(timeout),
    createError: ({ waitingFor, leftovers }) =>
      stalledError([
        ...(waitingFor.length > 0 ? [`It was waiting for: ${waitingFor.slice(0, 6).join(', ')}`] : []),
        ...leftovers,
      ]),
  })
  try {
    return await watchdog.run(body)
  } catch (error) {
    // The step failed after a longer timeout of its own. Each retry would hide the stall for that long again.
    const isRetryable = error instanceof HoldfastError && error.retryable
    throw isRetryable && watchdog.isOverdue ? stalledError([messageOf(error)], error) : error
  }
}
