/** Creates and unwraps workflow failures, using the error codes of the shared registry. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { ActivityFailure, ApplicationFailure, ChildWorkflowFailure, TemporalFailure, TimeoutFailure } from '@temporalio/common'
import { z } from 'zod'
import { WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { asFailure, ERRORS, type ErrorCode, type FailureParts, partsOfFailure } from '../../src/core/errors.ts'

const AWAY = 'WORKER_UNREACHABLE'

/**
 * Creates a non-retryable failure. Workflows must throw this instead of a plain `Error`, which would retry the workflow task forever.
 *
 * `options.next` defaults to the registry's next step for the code.
 */
export function failure(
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
  throw failure(
    'INPUT_INVALID',
    `Cannot start ${type}: its input is not valid:\n${z.prettifyError(parsed.error)}\nValid: ${JSON.stringify(example)}`,
    {
      object: type,
    },
  )
}

interface Told {
  code: string
  /** The message including the next step, as the Temporal UI shows it. */
  whole: string
  /** The message without the next step. */
  message: string
  next: string | undefined
  about: Omit<FailureParts, 'reason' | 'next'>
}

/** Removes Temporal's activity and child workflow wrappers from an error, and returns its code, message, next step and details. */
export function partsOf(error: unknown): Told {
  let at: unknown = error
  let step = ''
  while ((at instanceof ActivityFailure || at instanceof ChildWorkflowFailure) && at.cause) {
    if (at instanceof ActivityFailure) step = at.activityType
    at = at.cause
  }
  // A schedule-to-start timeout means that no worker is running, so it gets its own error code.
  if (at instanceof TimeoutFailure && at.timeoutType === 'SCHEDULE_TO_START')
    return plain(AWAY, `no worker began the step ${step} in time`, ERRORS[AWAY].next)
  if (at instanceof TimeoutFailure && at.timeoutType === 'HEARTBEAT')
    return plain(at.name, `the worker stopped answering in the step ${step}: it was killed, or its host is frozen or overloaded`)
  if (!(at instanceof ApplicationFailure))
    return plain(at instanceof TemporalFailure ? at.name : 'FAILED', at instanceof Error ? at.message : String(at))
  const { reason, next, ...about } = partsOfFailure(at)
  return { code: at.type ?? 'FAILED', whole: at.message, message: reason, next, about }
}

const plain = (code: string, message: string, next?: string): Told => ({ code, whole: message, message, next, about: {} })

/** Returns the code and the full message of the underlying failure. The message may end with a next step. */
export function rootFailure(error: unknown): { code: string; message: string } {
  const { code, whole } = partsOf(error)
  return { code, message: whole }
}

/** Adds the confirming command to an error that asks for a confirmation. Returns other errors unchanged. */
export function confirmedBy(error: unknown, command: (asked: { recoveryPoint: string; confirm: string }) => string): unknown {
  const { message, about } = partsOf(error)
  const { fingerprint, confirms } = about
  if (fingerprint === undefined || !confirms) return error
  const next = `if ${confirms.meaning}: ${command({ recoveryPoint: confirms.recoveryPoint, confirm: fingerprint })}`
  return failure('CONFIRM_MISMATCH', message, { next, details: about })
}

/** Adds a subject, and the host if it is known, to a WORKER_UNREACHABLE error. Returns other errors unchanged. */
export function unanswered(error: unknown, whose: string, host?: string): unknown {
  const { code, message, about } = partsOf(error)
  if (code !== AWAY || about.object !== undefined) return error
  return failure(AWAY, `${whose}: ${message}`, {
    object: host ?? whose,
    ...(host !== undefined && { next: `start a worker there: holdfast worker --roles host:${host}; then start the run again` }),
  })
}

/** Codes that count as aborted instead of failed: an operator stopped the run, or did not confirm it. */
const UNHARMED = ['ABORTED', 'CONFIRM_MISMATCH']

/** The next backup or scheduled run repeats these workflows, so a lock conflict only postpones their work. */
const POSTPONABLE = ['retention', 'copyPoints']

/** Returns the outcome to report for a run that ends with this error. */
export function outcomeOfFailure(error: unknown): 'aborted' | 'skipped' | 'failed' {
  const { code } = rootFailure(error)
  if (isCancellation(error) || UNHARMED.includes(code)) return 'aborted'
  const { workflowType, parent, searchAttributes } = workflowInfo()
  const isAutomatic = parent !== undefined || searchAttributes['TemporalScheduledById'] !== undefined
  return code === 'BUSY' && isAutomatic && POSTPONABLE.includes(workflowType) ? 'skipped' : 'failed'
}
