/** Writes the signed audit record of a run. A run whose record cannot be written ends as degraded. */
import { CancellationScope, workflowInfo } from '@temporalio/workflow'
import type { WorkflowType } from '../../src/contract/inputs.ts'
import type { VerificationResult } from '../../src/contract/results.ts'
import { REPORTED_WORKFLOWS } from '../../src/contract/run-trace.ts'
import type { RunOutcome } from '../../src/contract/search-attributes.ts'
import { CONTROL_RETRY, controlWith } from './activity-options.ts'
import { rootFailure, explainMissingWorker, getFailureOutcome } from './failure.ts'
import { type Run, unlessEmpty } from './run-state.ts'
import type { RunCompletion } from '../../src/contract/updates-and-signals.ts'

/** The workflows that do not retry writing their audit record if the repository is unreachable. Retries would delay the recovery. */
const RECOVERY_WORKFLOWS: readonly WorkflowType[] = ['restore', 'verifyRestore', 'pointInTimeRecovery', 'copyBack', 'recoverSite']

/** Identifies a run in its audit record. */
export interface AuditSubject {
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

/** Writes one audit record, even if the run was cancelled. Returns the error message if that fails, otherwise undefined. */
export async function writeAuditRecord(run: Run, subject: AuditSubject, outcome: RunOutcome, report: object): Promise<string | undefined> {
  const { requestedBy = getStartedBy(), reason, recoveryPoint, details: known, ...identity } = subject
  const nonRetryableErrorTypes = RECOVERY_WORKFLOWS.includes(subject.workflow) ? ['STORE_UNREACHABLE'] : []
  // Limited to two minutes, so that an unreachable store cannot keep a failover open. The run then reports the missing record.
  const activities = controlWith({ scheduleToCloseTimeout: '2m', retry: { ...CONTROL_RETRY, nonRetryableErrorTypes } })
  // The audit log is not encrypted, so it must not contain definitions from the database.
  const details = { recoveryPoint, ...known, ...report, dependentsSql: undefined, requestedBy, reason, actions: unlessEmpty(run.view.log) }
  const trace = REPORTED_WORKFLOWS.includes(subject.workflow) ? run.trace : undefined
  const record = { ...identity, outcome, report: { ...details, waitingSeconds: run.waitingSeconds || undefined, trace } }
  try {
    await CancellationScope.nonCancellable(() => activities.writeAuditRecord(record, `audit: ${outcome}`))
    return undefined
  } catch (error) {
    const { message } = rootFailure(error)
    run.setStep('record', 'failed', message)
    return message
  }
}

/** Returns a warning if the result of a verification could not be stored. */
export const describeMissingRecord = ({ id, notRecorded }: VerificationResult): string | undefined =>
  notRecorded && `no record of the verification of ${id} was written: ${notRecorded.message}`

export async function withAuditRecord(run: Run, subject: AuditSubject, body: () => Promise<object>): Promise<RunCompletion> {
  const result = await body().catch(async (cause: unknown) => {
    const error = explainMissingWorker(cause, subject.source ?? subject.group ?? subject.workflow)
    const { code, message, reason, next } = rootFailure(error)
    run.trace.failure = { reason, next }
    const outcome = getFailureOutcome(error)
    await writeAuditRecord(run, subject, outcome, { code, message, phase: run.view.phase, steps: run.view.steps })
    run.showOutcome(outcome)
    throw error
  })
  const recordMissing = await writeAuditRecord(run, subject, run.outcome, result)
  run.degradeIf(recordMissing !== undefined)
  run.showOutcome(run.outcome)
  return { ...result, outcome: run.outcome, recordMissing, waitingSeconds: run.waitingSeconds || undefined }
}
