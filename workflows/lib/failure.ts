/**
 * Creates and unwraps workflow failures, using the error codes of the shared registry, and decides the outcome of a
 * failed run.
 */
import {
  ActivityFailure,
  ApplicationFailure,
  ChildWorkflowFailure,
  TemporalFailure,
  TimeoutFailure,
} from '@temporalio/common'
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { ATTEMPT_MEMO_KEY } from '../../src/contract/outage-retry.ts'
import type { TargetChange } from '../../src/contract/run-targets.ts'
import {
  asFailure,
  ERRORS,
  type ErrorCode,
  type FailureParts,
  messageOf,
  readFailureParts,
} from '../../src/core/errors.ts'
import { isOutageError } from '../../src/core/outage-causes.ts'
import { quoteShellArg } from '../../src/core/shell.ts'
import { describeTimeout, formatWorkerAdvice } from '../../src/core/timeouts.ts'
import { isScheduledRun } from './run-context.ts'

/**
 * Creates a non-retryable failure. Workflows must throw such a failure, because Temporal retries the workflow task
 * forever after a plain `Error`.
 *
 * `options.next` tells the operator what to do next. It defaults to the standard advice for the error code.
 */
export function workflowFailure(
  code: ErrorCode,
  message: string,
  {
    object,
    next = ERRORS[code].next,
    details,
  }: { object?: string; next?: string; details?: Record<string, unknown> } = {},
): ApplicationFailure {
  return ApplicationFailure.create({
    type: code,
    nonRetryable: true,
    ...asFailure(message, { object, next, ...details }),
  })
}

/** The innermost cause of a failure. */
export interface RootFailure {
  code: string
  /** The error message followed by the advice for the operator, as shown in the Temporal UI. */
  message: string
  /** The error message without the advice for the operator. */
  reason: string
  next?: string
  details: Omit<FailureParts, 'reason' | 'next'>
  /** The host whose worker did not start the activity. */
  host?: string
  /** True if a server, its worker or a repository cannot be reached. False if it answers and refuses, as for a wrong password. */
  isOutage: boolean
}

/** Temporal's failure of an activity does not name its task queue. */
const hostsOfFailures = new WeakMap<object, string>()

/**
 * Records that `error` is the failure of an activity on `host`, so that {@link rootFailure} can name a missing worker.
 */
export function recordFailedHost(error: unknown, host: string): void {
  if (error instanceof ActivityFailure) hostsOfFailures.set(error, host)
}

/** Returns the innermost cause of an error, without Temporal's activity and child workflow wrappers. */
export function rootFailure(error: unknown): RootFailure {
  let cause: unknown = error
  let step = ''
  let host: string | undefined
  while ((cause instanceof ActivityFailure || cause instanceof ChildWorkflowFailure) && cause.cause) {
    if (cause instanceof ActivityFailure) step = cause.activityType
    host = hostsOfFailures.get(cause)
    cause = cause.cause
  }
  if (cause instanceof ApplicationFailure) {
    const { reason, next, ...details } = readFailureParts(cause)
    const code = cause.type ?? 'FAILED'
    const isOutage = isOutageError({ code, retryable: !cause.nonRetryable, details })
    return { code, message: cause.message, reason, next, details, isOutage }
  }
  const describe = (code: string, message: string, next?: string) => ({
    code,
    message,
    reason: message,
    next,
    details: {},
    isOutage: isOutageError({ code, retryable: true }),
  })
  if (cause instanceof TimeoutFailure) {
    const { code, reason, next } = describeTimeout(cause.timeoutType, step, host)
    // Workflows rely on WORKER_UNREACHABLE to mean that the attempt has not started.
    return cause.timeoutType === 'SCHEDULE_TO_START'
      ? { ...describe(code, reason, next), host }
      : describe(cause.name, reason, next)
  }
  return describe(cause instanceof TemporalFailure ? cause.name : 'FAILED', messageOf(cause))
}

/** Replaces the placeholders `<run>` and `<step>` in the advice of an activity, which knows neither. */
export const fillAdvice = (text: string, step: string): string =>
  text
    .replaceAll('<run>', () => quoteShellArg(workflowInfo().workflowId))
    .replaceAll('<step>', () => quoteShellArg(step))

/** Returns true if an activity failed because its worker did not start it, or stopped answering. */
export const isActivityTimeout = (error: unknown): boolean =>
  error instanceof ActivityFailure && error.cause instanceof TimeoutFailure

/** Returns the changed settings for which a worker has refused an activity, or undefined for any other error. */
export const getTargetChanges = (error: unknown) =>
  rootFailure(error).details.targetChanges as TargetChange[] | undefined

/**
 * Creates a `catch` handler for a step whose failure must not end the run. The handler rethrows a cancellation, and
 * passes the innermost cause of any other error to `handle`.
 *
 * @example await control.ping(input).catch(tolerate(({ message }) => run.warn(message)))
 */
export const tolerate =
  <T>(handle: (failure: RootFailure) => T) =>
  (error: unknown): T => {
    if (isCancellation(error)) throw error
    return handle(rootFailure(error))
  }

/**
 * Returns `code` if it is a Holdfast error code, and otherwise `fallback`. Temporal's own failures, such as timeouts,
 * have no Holdfast code.
 */
export const toErrorCode = (
  code: string,
  fallback: ErrorCode = code === 'TimeoutFailure' ? 'PROCESS_TIMEOUT' : 'UNEXPECTED',
): ErrorCode => (code in ERRORS ? (code as ErrorCode) : fallback)

/**
 * Extends a WORKER_UNREACHABLE error with the name of the affected source or group, and the host if known. Returns
 * other errors unchanged.
 *
 * @param alternative - Advice on how to continue without the worker.
 */
export function explainMissingWorker(
  error: unknown,
  subject: string,
  expectedHost?: string,
  alternative?: string,
): unknown {
  const { code, reason, details, host = expectedHost } = rootFailure(error)
  if (code !== 'WORKER_UNREACHABLE' || details.object !== undefined) return error
  const next = host && `${formatWorkerAdvice(host)}; then start the run again${alternative ? `. ${alternative}` : ''}`
  return workflowFailure(code, `${subject}: ${reason}`, { object: host ?? subject, next })
}

/** Returns true if this run is a further attempt of a scheduled run, and `error` shows that the outage still lasts. */
export const isContinuedOutage = (error: unknown): boolean =>
  workflowInfo().continuedFromExecutionRunId !== undefined &&
  workflowInfo().memo?.[ATTEMPT_MEMO_KEY] !== undefined &&
  rootFailure(error).isOutage

/** Error codes that end a run as aborted instead of failed: an operator stopped the run or did not confirm it. */
const ABORT_CODES = ['ABORTED', 'CONFIRM_MISMATCH', 'CONFIRM_EXPIRED']

/**
 * Workflow types whose automatic runs end as `skipped` instead of `failed` if a lock is busy. Skipping is safe because
 * the next run does the same work. A run is automatic if a schedule or a parent workflow started it.
 */
const POSTPONABLE_WORKFLOWS = ['retention', 'replicate']

export function getFailureOutcome(error: unknown): 'aborted' | 'skipped' | 'failed' {
  const { code, details } = rootFailure(error)
  if (isCancellation(error) || ABORT_CODES.includes(code)) return 'aborted'
  const { workflowType, parent } = workflowInfo()
  // A backup that was refused its lock has not tried the source. Its caller gets the error, and the status stays as it is.
  if (code === 'BUSY' && workflowType === 'backup' && details.holder !== undefined) return 'skipped'
  const isAutomatic = parent !== undefined || isScheduledRun()
  return code === 'BUSY' && isAutomatic && POSTPONABLE_WORKFLOWS.includes(workflowType) ? 'skipped' : 'failed'
}
