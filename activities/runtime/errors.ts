/** Converts the errors of activities to Temporal failures. */
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { ApplicationFailure, CancelledFailure } from '@temporalio/common'
import { CompleteAsyncError, Context } from '@temporalio/activity'
import { asFailure, HoldfastError, messageOf } from '../../src/core/errors.ts'

/** Converts an error to an `ApplicationFailure` that keeps its code, object and next step. Unknown errors become a retryable UNEXPECTED. */
export function toFailure(error: unknown): unknown {
  if (error instanceof ApplicationFailure || error instanceof CancelledFailure || error instanceof CompleteAsyncError) return error
  const asCause = (cause: unknown) => (cause instanceof Error ? cause : undefined)
  if (!(error instanceof HoldfastError))
    return ApplicationFailure.create({ type: 'UNEXPECTED', message: messageOf(error), cause: asCause(error) })
  const { code, message, object, next, details, retryable, cause } = error
  const failure = asFailure(message, { object, next, ...details })
  return ApplicationFailure.create({ type: code, nonRetryable: !retryable, ...failure, cause: asCause(cause) })
}

/** Applies `toFailure` to the errors of every activity, and reports a cancelled activity as cancelled. */
export class ErrorInterceptor implements ActivityInboundCallsInterceptor {
  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    try {
      return await next(input)
    } catch (error) {
      // A cancelled driver throws its own kind of error, but Temporal must see a cancellation.
      const { cancellationSignal } = Context.current()
      if (cancellationSignal.aborted && cancellationSignal.reason instanceof CancelledFailure) throw cancellationSignal.reason
      throw toFailure(error)
    }
  }
}
