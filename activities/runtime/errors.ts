/** Converts the errors of activities to Temporal failures. */
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { ApplicationFailure, CancelledFailure } from '@temporalio/common'
import { CompleteAsyncError, Context } from '@temporalio/activity'
import { asFailure, HoldfastError, messageOf } from '../../src/core/errors.ts'

/** Converts an error to an `ApplicationFailure` that keeps its code, object and next step. Unknown errors become a retryable UNEXPECTED. */
export function toFailure(error: unknown): unknown {
  if (error instanceof ApplicationFailure || error instanceof CancelledFailure || error instanceof CompleteAsyncError) return error
  if (error instanceof HoldfastError) {
    return ApplicationFailure.create({
      type: error.code,
      nonRetryable: !error.retryable,
      ...asFailure(error.message, { object: error.object, next: error.next, ...error.details }),
      ...(error.cause instanceof Error && { cause: error.cause }),
    })
  }
  return ApplicationFailure.create({
    type: 'UNEXPECTED',
    nonRetryable: false,
    message: messageOf(error),
    ...(error instanceof Error && { cause: error }),
  })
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
