/** Creates and unwraps workflow failures, using the error codes of the shared registry. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { ActivityFailure, ApplicationFailure, ChildWorkflowFailure, TemporalFailure, TimeoutFailure } from '@temporalio/common'
import { z } from 'zod'
import { WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { asFailure, ERRORS, type ErrorCode, type FailureParts, readFailureParts } from '../../src/core/errors.ts'

const WORKER_UNREACHABLE_CODE = 'WORKER_UNREACHABLE'

/**
 * Creates a non-retryable failure. Workflows must throw this instead of a plain `Error`, which would retry the workflow task forever.
 *
 * `options.next` defaults to the registry's next step for the code.
 */
export function workflowFailure(
  code: ErrorCode,
  message: string,
  options: { object?: string; next?: string; details?: Record<string, unknown> } = {},
): ApplicationFailure {
  const next = options.next ?? ERRORS[code].next
  return ApplicationFailure.create({
    type: code,
    nonRetryable: true,
    ...asFailure(message, { object: options.object, next, ...options.details }),
  })
}

/**
 * Validates the input of a workflow and applies its defaults.
 *
 * @throws INPUT_INVALID with the invalid fields and a valid example.
 */
export function parseInput<T extends WorkflowType>(type: T, input: unknown): z.output<(typeof WORKFLOWS)[T]['schema']> {
  const { schema, example } = WORKFLOWS[type]
  const parsed = schema.safeParse(input ?? {})
  if (parsed.success) return parsed.data as z.output<(typeof WORKFLOWS)[T]['schema']>
  throw workflowFailure(
    'INPUT_INVALID',
    `Cannot start ${type}: its input is not valid:\n${z.prettifyError(parsed.error)}\nValid: ${JSON.stringify(example)}`,
    {
      object: type,
    },
  )
}

interface UnwrappedFailure {
  code: string
  /** The message including the next step, as the Temporal UI shows it. */
  whole: string
  /** The message without the next step. */
  message: string
  next: string | undefined
  about: Omit<FailureParts, 'reason' | 'next'>
}

/** Removes Temporal's activity and child workflow wrappers from an error, and returns its code, message, next step and details. */
export function unwrapFailure(error: unknown): UnwrappedFailure {
  let current: unknown = error
  let step = ''
  while ((current instanceof ActivityFailure || current instanceof ChildWorkflowFailure) && current.cause) {
    if (current instanceof ActivityFailure) step = current.activityType
    current = current.cause
  }
  // A schedule-to-start timeout means that no worker is running, so it gets its own error code.
  if (current instanceof TimeoutFailure && current.timeoutType === 'SCHEDULE_TO_START')
    return simpleFailure(WORKER_UNREACHABLE_CODE, `no worker began the step ${step} in time`, ERRORS[WORKER_UNREACHABLE_CODE].next)
  if (current instanceof TimeoutFailure && current.timeoutType === 'HEARTBEAT')
    return simpleFailure(
      current.name,
      `the worker stopped answering in the step ${step}: it was killed, or its host is frozen or overloaded`,
    )
  if (!(current instanceof ApplicationFailure))
    return simpleFailure(
      current instanceof TemporalFailure ? current.name : 'FAILED',
      current instanceof Error ? current.message : String(current),
    )
  const { reason, next, ...about } = readFailureParts(current)
  return { code: current.type ?? 'FAILED', whole: current.message, message: reason, next, about }
}

const simpleFailure = (code: string, message: string, next?: string): UnwrappedFailure => ({
  code,
  whole: message,
  message,
  next,
  about: {},
})

/** Returns the code and the full message of the underlying failure. The message may end with a next step. */
export function rootFailure(error: unknown): { code: string; message: string } {
  const { code, whole } = unwrapFailure(error)
  return { code, message: whole }
}

/** Adds the confirming command to an error that asks for a confirmation. Returns other errors unchanged. */
export function addConfirmCommand(error: unknown, command: (asked: { recoveryPoint: string; confirm: string }) => string): unknown {
  const { message, about } = unwrapFailure(error)
  const { fingerprint, confirms } = about
  if (fingerprint === undefined || !confirms) return error
  const next = `if ${confirms.meaning}: ${command({ recoveryPoint: confirms.recoveryPoint, confirm: fingerprint })}`
  return workflowFailure('CONFIRM_MISMATCH', message, { next, details: about })
}

/** Adds a subject, and the host if it is known, to a WORKER_UNREACHABLE error. Returns other errors unchanged. */
export function explainMissingWorker(error: unknown, subject: string, host?: string): unknown {
  const { code, message, about } = unwrapFailure(error)
  if (code !== WORKER_UNREACHABLE_CODE || about.object !== undefined) return error
  return workflowFailure(WORKER_UNREACHABLE_CODE, `${subject}: ${message}`, {
    object: host ?? subject,
    ...(host !== undefined && { next: `start a worker there: holdfast worker --roles host:${host}; then start the run again` }),
  })
}

/** Codes that count as aborted instead of failed: an operator stopped the run, or did not confirm it. */
const ABORT_CODES = ['ABORTED', 'CONFIRM_MISMATCH']

/** The next backup or scheduled run repeats these workflows, so a lock conflict only postpones their work. */
const POSTPONABLE_WORKFLOWS = ['retention', 'replicate']

/** Returns the outcome to report for a run that ends with this error. */
export function getFailureOutcome(error: unknown): 'aborted' | 'skipped' | 'failed' {
  const { code } = rootFailure(error)
  if (isCancellation(error) || ABORT_CODES.includes(code)) return 'aborted'
  const { workflowType, parent, searchAttributes } = workflowInfo()
  const isAutomatic = parent !== undefined || searchAttributes['TemporalScheduledById'] !== undefined
  return code === 'BUSY' && isAutomatic && POSTPONABLE_WORKFLOWS.includes(workflowType) ? 'skipped' : 'failed'
}
