/** Converts the errors of activities to Temporal failures. */
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { ApplicationFailure, CancelledFailure } from '@temporalio/common'
import { CompleteAsyncError, Context } from '@temporalio/activity'
import { amendError, asFailure, explainFullDisk, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { fillKnownNames } from '../../src/core/shell.ts'
import { toFailure as toReportedFailure } from '../../src/temporal/runs/convert-failure.ts'

/**
 * Converts an error to an `ApplicationFailure` with the same code, affected object and advice for the operator. An
 * unknown error becomes a retryable failure with the code UNEXPECTED.
 */
export function toFailure(error: unknown): unknown {
  if (error instanceof ApplicationFailure || error instanceof CancelledFailure || error instanceof CompleteAsyncError)
    return error
  const asCause = (cause: unknown) => (cause instanceof Error ? cause : undefined)
  if (!(error instanceof HoldfastError))
    return ApplicationFailure.create({
      type: classifyOtherError(error),
      message: messageOf(error),
      cause: asCause(error),
    })
  const { code, message, object, next, details, retryable, cause } = error
  const failure = asFailure(message, { object, next, ...details })
  // An error that knows how long its cause lasts overrides the interval of the retry policy.
  const nextRetryDelay = details['retryDelayMs'] as number | undefined
  return ApplicationFailure.create({
    type: code,
    nonRetryable: !retryable,
    nextRetryDelay,
    ...failure,
    cause: asCause(cause),
  })
}

/** Replaces the placeholders in an error's advice with the names in the activity's input. */
function fillErrorAdvice(error: unknown, input: unknown): unknown {
  if (!(error instanceof HoldfastError)) return error
  return amendError(error, { next: fillKnownNames(error.next, input), cause: error.cause })
}

/**
 * Converts the errors of every activity to Temporal failures. The error of a cancelled activity is reported as a
 * cancellation.
 */
export class ErrorInterceptor implements ActivityInboundCallsInterceptor {
  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    try {
      return await next(input)
    } catch (error) {
      // A cancelled driver throws its own kind of error, but Temporal must see a cancellation.
      const { cancellationSignal } = Context.current()
      if (cancellationSignal.aborted && cancellationSignal.reason instanceof CancelledFailure)
        throw cancellationSignal.reason
      throw toFailure(
        error instanceof ApplicationFailure ? error : fillErrorAdvice(explainFullDisk(error), input.args[0]),
      )
    }
  }
}

/** A timeout in Node or in the Temporal client is not a bug, and neither is a missing right. */
function classifyOtherError(error: unknown): string {
  const { code } = toReportedFailure(error)
  return ['PROCESS_TIMEOUT', 'TEMPORAL_UNREACHABLE', 'TEMPORAL_DENIED'].includes(code) ? code : 'UNEXPECTED'
}
