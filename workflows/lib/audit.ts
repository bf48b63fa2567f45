/** Writes a signed audit record of how a run ended, whether it succeeded, failed or was cancelled. */
import { CancellationScope, proxyActivities } from '@temporalio/workflow'
import type { AuditActivities } from '../../activities/runtime/audit-log.ts'
import type { WorkflowType } from '../../src/contract/inputs.ts'
import type { RunCompletion } from '../../src/contract/messages.ts'
import type { RunOutcome } from '../../src/contract/search-attributes.ts'
import type { VerificationResult } from '../../src/contract/results.ts'
import { getFailureOutcome, rootFailure, explainMissingWorker } from './failure.ts'
import { CONTROL_OPTIONS } from './activities.ts'
import type { ProgressReporter } from './run.ts'

/** Limited to two minutes, so that an unreachable store cannot keep a failover open. The run then reports the missing record. */
const auditActivities = proxyActivities<AuditActivities>({ ...CONTROL_OPTIONS, scheduleToCloseTimeout: '2m' })

/** These workflows need only read access. The store has retried an unreachable repository already, so they do not retry it again. */
const RECOVERY_WORKFLOWS: readonly WorkflowType[] = ['restore', 'verifyRestore', 'pointInTimeRecovery', 'copyBack', 'recoverSite']
const WITHOUT_STORE_RETRY = { retry: { ...CONTROL_OPTIONS.retry, nonRetryableErrorTypes: ['STORE_UNREACHABLE'] } }

/** Returns one warning if the result of the verification could not be stored, otherwise none. */
export const warnIfNotRecorded = ({ id, notRecorded }: Pick<VerificationResult, 'id' | 'notRecorded'>): string[] =>
  notRecorded ? [`no record of the verification of ${id} was written: ${notRecorded.message}`] : []

/** Identifies a run in its audit record. */
export interface AuditSubject {
  workflow: WorkflowType
  source?: string
  group?: string
  requestedBy?: string
}
/**
 * Runs the body of a workflow, writes its audit record and publishes its outcome. If the record of a successful run cannot be written, the
 * outcome is degraded and `recordMissing` has the reason.
 */
export async function withAuditRecord<T extends object>(
  view: ProgressReporter,
  subject: AuditSubject,
  body: () => Promise<T>,
  getOutcome: (result: T) => RunCompletion['outcome'] = () => 'success',
): Promise<T & RunCompletion> {
  let result: T
  try {
    result = await body()
  } catch (failed) {
    const error = explainMissingWorker(failed, subject.source ?? subject.group ?? subject.workflow)
    const { code, message } = rootFailure(error)
    const outcome = getFailureOutcome(error)
    await writeAuditRecord(view, subject, outcome, { code, message, phase: view.state.phase, steps: view.state.steps })
    view.outcome(outcome)
    throw error
  }
  const outcome = getOutcome(result)
  const recordMissing = await writeAuditRecord(view, subject, outcome, result)
  const ended: RunCompletion = recordMissing === undefined ? { outcome } : { outcome: 'degraded', recordMissing }
  view.outcome(ended.outcome)
  return { ...result, ...ended }
}

/** Writes one audit record, even if the run was cancelled. Returns the error message if that fails, otherwise undefined. */
export async function writeAuditRecord(
  view: ProgressReporter,
  subject: AuditSubject,
  outcome: RunOutcome,
  report: object,
): Promise<string | undefined> {
  const { requestedBy, ...identity } = subject
  const { log } = view.state
  const fullReport = { ...report, ...(requestedBy !== undefined && { requestedBy }), ...(log.length > 0 && { actions: log }) }
  const options = { summary: `audit: ${outcome}`, ...(RECOVERY_WORKFLOWS.includes(subject.workflow) && WITHOUT_STORE_RETRY) }
  try {
    await CancellationScope.nonCancellable(() =>
      auditActivities.writeAuditRecord.executeWithOptions(options, [{ ...identity, outcome, report: fullReport }]),
    )
    return undefined
  } catch (error) {
    const { message } = rootFailure(error)
    view.step('record', 'failed', message)
    return message
  }
}
