/**
 * Writes the signed audit record of a run. If no repository accepts it, the run ends as degraded, and the record is
 * written later.
 */
import { CancellationScope, startChild, uuid4, workflowInfo } from '@temporalio/workflow'
import type { AuditRecordInput } from '../../activities/runtime/audit-log.ts'
import { UNKNOWN_REQUESTER } from '../../src/contract/input-fields.ts'
import type { WorkflowType } from '../../src/contract/inputs.ts'
import type { VerificationResult } from '../../src/contract/results.ts'
import { REPORTED_WORKFLOWS } from '../../src/contract/run-trace.ts'
import type { RunOutcome } from '../../src/contract/search-attributes.ts'
import { CONTROL_RETRY, controlWith } from './activity-options.ts'
import { formatOfflineAdvice } from '../../src/core/shell.ts'
import { rootFailure, explainMissingWorker, getFailureOutcome, isContinuedOutage } from './failure.ts'
import { isRehearsal } from './run-context.ts'
import { type Run, unlessEmpty } from './run-state.ts'
import type { RunCompletion, RunRef } from '../../src/contract/updates-and-signals.ts'

/** An unreachable repository is not tried again, because the retries would delay a recovery or the next run. */
const activities = controlWith({
  scheduleToCloseTimeout: '2m',
  retry: { ...CONTROL_RETRY, nonRetryableErrorTypes: ['STORE_UNREACHABLE'] },
})

/** Identifies a run in its audit record. */
interface AuditSubject {
  workflow: WorkflowType
  source?: string
  group?: string
  /** The recovery point as it was requested, which may be `latest`. */
  recoveryPoint?: string
  requestedBy?: string
  reason?: string
  /** Fields that the report has even if the run fails. They are read when the record is written. */
  details?: object
}

/** Returns the user who started this run or its parent, if the client recorded one in the memo. */
export const getStartedBy = (): string | undefined => workflowInfo().memo?.['startedBy'] as string | undefined

/**
 * Returns the run that a Temporal client has started without a user in the memo: this run, or one of its parents.
 * Returns undefined under a schedule.
 */
export function findClientStart(): RunRef | undefined {
  const { workflowId, firstExecutionRunId: runId, parent, memo, searchAttributes } = workflowInfo()
  if (parent) return memo?.['clientStart'] as RunRef | undefined
  return getStartedBy() || searchAttributes['TemporalScheduledById'] ? undefined : { workflowId, runId }
}

/**
 * Writes one audit record, even if the run was cancelled. Returns the error message if that fails, otherwise undefined.
 */
export async function writeAuditRecord(
  run: Run,
  subject: AuditSubject,
  outcome: RunOutcome,
  report: object,
): Promise<string | undefined> {
  const { requestedBy: named = UNKNOWN_REQUESTER, reason, recoveryPoint, details: known, ...identity } = subject
  const requestedBy = named === UNKNOWN_REQUESTER ? getStartedBy() : named
  // The memo is not part of the input, so a caller of the API cannot set it. It applies only to the name that it
  // accompanies.
  const method = requestedBy === getStartedBy() ? workflowInfo().memo?.['authentication'] : undefined
  const requester = { requestedBy, authentication: requestedBy && (method ?? 'declared') }
  const actions = unlessEmpty(
    run.view.log.map((entry) => ({ ...entry, authentication: entry.authentication ?? 'declared' })),
  )
  // The audit log is not encrypted, so it must not contain definitions from the database.
  const details = { recoveryPoint, ...known, ...report, dependentsSql: undefined, ...requester, reason, actions }
  const trace = REPORTED_WORKFLOWS.includes(subject.workflow) ? run.trace : undefined
  const { workflowId, runId } = workflowInfo()
  const start = requestedBy ? undefined : findClientStart()
  const updates = actions?.some(({ updateId }) => updateId) ? { workflowId, runId } : undefined
  const record = {
    ...identity,
    outcome,
    unnamed: (start || updates) && { start, updates },
    report: { ...details, waitingSeconds: run.waitingSeconds || undefined, trace },
  }
  const at = new Date().toISOString()
  try {
    await CancellationScope.nonCancellable(() => activities.writeAuditRecord(record, `audit: ${outcome}`))
    return undefined
  } catch (error) {
    const { message } = rootFailure(error)
    run.setStep('record', 'failed', message)
    if (!isRehearsal()) await CancellationScope.nonCancellable(() => deferRecord(record, at))
    return message
  }
}

/** Hands a record to a workflow that outlives this run. */
async function deferRecord(record: AuditRecordInput, at: string): Promise<void> {
  const { workflowId, runId } = workflowInfo()
  const args = [{ ...record, deferred: { workflowId, runId, at } }]
  await startChild('writeDeferredRecord', {
    workflowId: `writeDeferredRecord/${uuid4()}`,
    args,
    parentClosePolicy: 'ABANDON',
  })
}

/** Returns a warning if the result of a verification could not be stored. */
export const describeMissingRecord = ({ id, notRecorded }: VerificationResult): string | undefined =>
  notRecorded && `no record of the verification of ${id} was written: ${notRecorded.message}`

export async function withAuditRecord(
  run: Run,
  subject: AuditSubject,
  body: () => Promise<object>,
): Promise<RunCompletion> {
  const result = await body().catch(async (cause: unknown) => {
    const alternative =
      run.trace.restore && formatOfflineAdvice(run.trace.restore, subject.source, subject.recoveryPoint)
    const error = explainMissingWorker(
      cause,
      subject.source ?? subject.group ?? subject.workflow,
      undefined,
      alternative,
    )
    const { code, message, reason, next } = rootFailure(error)
    run.trace.failure = { reason, next }
    const outcome = getFailureOutcome(error)
    // The first attempt has recorded the outage. Further records would pile up while no repository accepts them.
    if (!isContinuedOutage(error))
      await writeAuditRecord(run, subject, outcome, { code, message, phase: run.view.phase, steps: run.view.steps })
    run.showOutcome(outcome)
    throw error
  })
  const recordMissing = await writeAuditRecord(run, subject, run.outcome, result)
  run.degradeIf(recordMissing !== undefined)
  run.showOutcome(run.outcome)
  return { ...result, outcome: run.outcome, recordMissing, waitingSeconds: run.waitingSeconds || undefined }
}
