/** Creates and unwraps workflow failures, using the error codes of the shared registry. */
import { ActivityFailure, ApplicationFailure, ChildWorkflowFailure, TemporalFailure, TimeoutFailure } from '@temporalio/common'
import { isCancellation } from '@temporalio/workflow'
import { asFailure, ERRORS, type ErrorCode, type FailureParts, messageOf, readFailureParts } from '../../src/core/errors.ts'

/**
 * Creates a non-retryable failure. Workflows must throw this instead of a plain `Error`, which would retry the workflow task forever.
 *
 * `options.next` defaults to the registry's next step for the code.
 */
export function workflowFailure(
  code: ErrorCode,
  message: string,
  { object, next = ERRORS[code].next, details }: { object?: string; next?: string; details?: Record<string, unknown> } = {},
): ApplicationFailure {
  return ApplicationFailure.create({ type: code, nonRetryable: true, ...asFailure(message, { object, next, ...details }) })
}

/** The innermost cause of a failure. */
export interface RootFailure {
  code: string
  /** The message including the next step, as the Temporal UI shows it. */
  message: string
  /** The message without the next step. */
  reason: string
  next?: string
  details: Omit<FailureParts, 'reason' | 'next'>
}

/** Removes Temporal's activity and child workflow wrappers from an error. */
export function rootFailure(error: unknown): RootFailure {
  let cause: unknown = error
  let step = ''
  while ((cause instanceof ActivityFailure || cause instanceof ChildWorkflowFailure) && cause.cause) {
    if (cause instanceof ActivityFailure) step = cause.activityType
    cause = cause.cause
  }
  if (cause instanceof ApplicationFailure) {
    const { reason, next, ...details } = readFailureParts(cause)
    return { code: cause.type ?? 'FAILED', message: cause.message, reason, next, details }
  }
  const describe = (code: string, message: string, next?: string) => ({ code, message, reason: message, next, details: {} })
  // A schedule-to-start timeout means that no worker is running, so it gets its own error code.
  if (cause instanceof TimeoutFailure && cause.timeoutType === 'SCHEDULE_TO_START')
    return describe('WORKER_UNREACHABLE', `no worker began the step ${step} in time`, ERRORS.WORKER_UNREACHABLE.next)
  if (cause instanceof TimeoutFailure && cause.timeoutType === 'HEARTBEAT')
    return describe(cause.name, `the worker stopped answering in the step ${step}: it was killed, or its host is frozen or overloaded`)
  return describe(cause instanceof TemporalFailure ? cause.name : 'FAILED', messageOf(cause))
}

/**
 * Returns a rejection handler for a step whose failure does not end the run. It rethrows a cancellation.
 *
 * @example await control.ping(input).catch(tolerate(({ message }) => run.warn(message)))
 */
export const tolerate =
  <T>(handle: (failure: RootFailure) => T) =>
  (error: unknown): T => {
    if (isCancellation(error)) throw error
    return handle(rootFailure(error))
  }

/** Returns `code` if it is a Holdfast error code. Timeouts and other Temporal failures have none. */
export const toErrorCode = (code: string, fallback: ErrorCode): ErrorCode => (code in ERRORS ? (code as ErrorCode) : fallback)

/** Adds a subject, and the host if it is known, to a WORKER_UNREACHABLE error. Returns other errors unchanged. */
export function explainMissingWorker(error: unknown, subject: string, host?: string): unknown {
  const { code, reason, details } = rootFailure(error)
  if (code !== 'WORKER_UNREACHABLE' || details.object !== undefined) return error
  const next = host && `start a worker there: holdfast worker --roles host:${host}; then start the run again`
  return workflowFailure(code, `${subject}: ${reason}`, { object: host ?? subject, next })
}
