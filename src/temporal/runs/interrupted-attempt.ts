/** Reads the last attempt of a scheduled run that waits for the end of an outage. */
import type { WorkflowExecutionInfo } from '@temporalio/client'
import { ATTEMPT_MEMO_KEY, type InterruptedAttempt } from '../../contract/outage-retry.ts'
import { ERRORS, type ErrorCode } from '../../core/errors.ts'
import { createFailure } from './plain-failure.ts'

/** Returns the last attempt of a run that an outage has interrupted, if any. */
export const readInterruptedAttempt = ({ memo }: Pick<WorkflowExecutionInfo, 'memo'>) =>
  memo?.[ATTEMPT_MEMO_KEY] as InterruptedAttempt | undefined

/** Returns the error that has interrupted an attempt. */
export const toAttemptFailure = ({ failure: { code, reason, ...parts } }: InterruptedAttempt) =>
  createFailure(code in ERRORS ? (code as ErrorCode) : 'UNEXPECTED', reason, parts)
