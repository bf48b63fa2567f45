/** Failures of a run, from the same registry as everywhere: a plain Error would only retry the workflow task for ever. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { ActivityFailure, ApplicationFailure, ChildWorkflowFailure, TemporalFailure, TimeoutFailure } from '@temporalio/common'
import { z } from 'zod'
import { WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { asFailure, ERRORS, type ErrorCode, type FailureParts, partsOfFailure } from '../../src/core/errors.ts'

const AWAY = 'WORKER_UNREACHABLE'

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

/** The input as its schema has it; else the run ends at once, naming each field and showing an input that works. */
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
  /** With the next step, as the Temporal UI shows it. */
  whole: string
  /** Without it. */
  message: string
  next: string | undefined
  about: Omit<FailureParts, 'reason' | 'next'>
}

/** What an activity or child ended with, without the layers that Temporal puts around it, as its parts. */
export function partsOf(error: unknown): Told {
  let at: unknown = error
  let step = ''
  while ((at instanceof ActivityFailure || at instanceof ChildWorkflowFailure) && at.cause) {
    if (at instanceof ActivityFailure) step = at.activityType
    at = at.cause
  }
  // A worker that is away is no surprise, and not its step's fault.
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

/** The failure that an activity or child ended with, as it said it: an own next step is the end of its message. */
export function rootFailure(error: unknown): { code: string; message: string } {
  const { code, whole } = partsOf(error)
  return { code, message: whole }
}

/** A refusal that asks for a confirmation, with the command that confirms; any other error as it is. */
export function confirmedBy(error: unknown, command: (asked: { recoveryPoint: string; confirm: string }) => string): unknown {
  const { message, about } = partsOf(error)
  const { fingerprint, confirms } = about
  if (fingerprint === undefined || !confirms) return error
  const next = `if ${confirms.meaning}: ${command({ recoveryPoint: confirms.recoveryPoint, confirm: fingerprint })}`
  return failure('CONFIRM_MISMATCH', message, { next, details: about })
}

/** A step that nobody took in time says whose it was, and on which host that is known. Any other error as it is. */
export function unanswered(error: unknown, whose: string, host?: string): unknown {
  const { code, message, about } = partsOf(error)
  if (code !== AWAY || about.object !== undefined) return error
  return failure(AWAY, `${whose}: ${message}`, {
    object: host ?? whose,
    ...(host !== undefined && { next: `start a worker there: holdfast worker --roles host:${host}; then start the run again` }),
  })
}

/** Nothing went wrong: somebody stopped it, or it has shown what it would replace and was not told to. */
const UNHARMED = ['ABORTED', 'CONFIRM_MISMATCH']

/** The next backup or scheduled run does this work, so a lock conflict only postpones it. */
const POSTPONABLE = ['retention', 'copyPoints']

export function outcomeOfFailure(error: unknown): 'aborted' | 'skipped' | 'failed' {
  const { code } = rootFailure(error)
  if (isCancellation(error) || UNHARMED.includes(code)) return 'aborted'
  const { workflowType, parent, searchAttributes } = workflowInfo()
  const isAutomatic = parent !== undefined || searchAttributes['TemporalScheduledById'] !== undefined
  return code === 'BUSY' && isAutomatic && POSTPONABLE.includes(workflowType) ? 'skipped' : 'failed'
}
