/**
 * Helpers that define public workflows and start child workflows. Every defined workflow gets input validation,
 * progress reporting, locking, rollback and an audit record.
 */
import { type ChildWorkflowOptions, startChild, workflowInfo } from '@temporalio/workflow'
import { type ParsedInput, type WorkflowInput, WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { listNextWorkflows } from '../../src/contract/next-workflows.ts'
import { toRestoreScope } from '../../src/contract/restore-scope.ts'
import type { RunCompletion } from '../../src/contract/updates-and-signals.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { workflowFailure, getFailureOutcome } from './failure.ts'
import { getOutage, getTargets, isRehearsal, setRunContext } from './run-context.ts'
import { type LockOptions, withLocks } from './with-locks.ts'
import { Run, unlessEmpty } from './run-state.ts'
import { findClientStart, withAuditRecord } from './audit.ts'
import { traceChildRun } from './trace-recorder.ts'
import { findInternalValue, parseFields } from '../../src/contract/input-fields.ts'

/** The run of this workflow execution. Each execution has its own copy of the module's state. */
let currentRun: Run | undefined

type TextFields = Record<string, string | undefined>
type WithoutCompletion<R> = R extends RunCompletion ? Omit<R, keyof RunCompletion> : R

interface WorkflowDefinition<T extends WorkflowType> {
  /** The value of the search attribute `HoldfastKind`. */
  kind?: string | ((input: ParsedInput<T>) => string)
  /** If false, the workflow writes no audit record, and its result has no `outcome` or `recordMissing` field. */
  isAudited?: false
  /**
   * The locks to hold during the whole of `execute`. A workflow that needs them only for some steps calls `withLocks`
   * itself.
   */
  lock?(input: ParsedInput<T>): LockOptions
  execute(input: ParsedInput<T>, run: Run): Promise<WithoutCompletion<WorkflowResult<T>>>
  /** Runs last, after the audit record, and must not throw. `failure` is the error of the run, if it has failed. */
  onEnd?(input: ParsedInput<T>, failure?: unknown): Promise<void>
}

/**
 * Creates a Temporal workflow function that validates its input, acquires the resource locks, calls `execute`, and
 * writes an audit record on success, failure or cancellation. If the work succeeds but the audit record cannot be
 * written, the result has the outcome `degraded`, with the reason in `recordMissing`.
 */
export function defineWorkflow<T extends WorkflowType>(
  workflow: T,
  { kind, isAudited, lock, execute, onEnd }: WorkflowDefinition<T>,
) {
  return async (rawInput: WorkflowInput<T>): Promise<WorkflowResult<T>> => {
    const input = parseInput(workflow, rawInput)
    const { source, group, set, recoveryPoint, requestedBy, reason, asOf, depth } = input as TextFields
    setRunContext('asOf', asOf)
    const run = new Run({ source, group: group ?? set, kind: typeof kind === 'function' ? kind(input) : kind })
    run.trace.restore = toRestoreScope(workflow, input)
    currentRun = run
    const body = () => (lock ? withLocks(run, lock(input), () => execute(input, run)) : execute(input, run))
    const repository = (input as TextFields)[workflow === 'replicate' ? 'to' : 'repository']
    const subject = {
      workflow,
      source,
      group,
      recoveryPoint,
      requestedBy,
      reason,
      details: { asOf, depth, repository },
    }
    const completion = isAudited === false ? withOutcome(run, body) : withAuditRecord(run, subject, body)
    if (onEnd)
      await completion.then(
        () => onEnd(input),
        (failure: unknown) => onEnd(input, failure),
      )
    const result = (await completion) as WorkflowResult<T>
    const nextWorkflows = unlessEmpty(listNextWorkflows(workflow, result))
    return nextWorkflows ? { ...result, nextWorkflows } : result
  }
}

/**
 * Validates the input of a workflow and applies its defaults.
 *
 * @throws INPUT_INVALID with the invalid fields and a valid example. Internal values are invalid in a run without a
 *   parent.
 */
export function parseInput<T extends WorkflowType>(type: T, input: unknown): ParsedInput<T> {
  const { schema, example } = WORKFLOWS[type]
  const { data = {}, problem = !workflowInfo().parent && findInternalValue(data) } = parseFields(schema, input ?? {})
  if (!problem) return data as ParsedInput<T>
  const message = `Cannot start ${type}: its input is not valid:\n${problem}\nValid: ${JSON.stringify(example)}`
  throw workflowFailure('INPUT_INVALID', message, { object: type })
}

/** Throws INPUT_INVALID if a client has started an internal workflow, whose whole input is trusted. */
export function requireParent(): void {
  const { parent, workflowType } = workflowInfo()
  if (!parent)
    throw workflowFailure('INPUT_INVALID', `Cannot start ${workflowType}: only Holdfast's own workflows may start it`)
}

async function withOutcome(run: Run, body: () => Promise<object>): Promise<object> {
  const result = await body().catch((error: unknown) => {
    run.showOutcome(getFailureOutcome(error))
    throw error
  })
  run.showOutcome(run.outcome)
  return result
}

/** Runs a child workflow with the id `<parent id>/<name>` and returns its result. Throws if the child fails. */
export async function runChild<T extends WorkflowType>(
  type: T,
  name: string,
  input: WorkflowInput<T>,
): Promise<WorkflowResult<T>> {
  const child = await startChildRun(type, name, input)
  const result = await child.result()
  currentRun?.addWaitingTime(result as Partial<RunCompletion>)
  return result
}

/** Like {@link runChild}, but returns the handle of the child as soon as it has started. */
export async function startChildRun<T extends WorkflowType>(
  type: T,
  name: string,
  input: WorkflowInput<T>,
  options: Pick<ChildWorkflowOptions, 'memo' | 'parentClosePolicy' | 'cancellationType'> = {},
) {
  // A child would not inherit the confinement to the scratch group, and could reach production.
  if (isRehearsal()) throw workflowFailure('CHECK_FAILED', `A rehearsal cannot start the workflow ${type}`)
  const { startedBy, authentication } = workflowInfo().memo ?? {}
  const clientStart = findClientStart()
  const outage = getOutage()
  const targets = getTargets()
  const child = await startChild<(input: WorkflowInput<T>) => Promise<WorkflowResult<T>>>(type, {
    workflowId: `${workflowInfo().workflowId}/${name}`,
    args: [input],
    ...options,
    memo: {
      ...options.memo,
      ...(startedBy ? { startedBy, authentication } : {}),
      ...(clientStart && { clientStart }),
      ...(outage && { outage }),
      ...(targets && { targets }),
    },
  })
  traceChildRun(type, child.firstExecutionRunId)
  return child
}
