/** Writes a signed audit record of how a run ended, whether it succeeded, failed or was cancelled. */
import { CancellationScope, proxyActivities } from '@temporalio/workflow'
import type { EvidenceActivities } from '../../activities/evidence.ts'
import type { WorkflowType } from '../../src/contract/inputs.ts'
import type { Ended } from '../../src/contract/messages.ts'
import type { Outcome } from '../../src/contract/search-attributes.ts'
import type { VerificationResult } from '../../src/contract/results.ts'
import { outcomeOfFailure, rootFailure, unanswered } from './failure.ts'
import { control } from './options.ts'
import type { View } from './view.ts'

/** Limited to two minutes, so that an unreachable store cannot keep a failover open. The run then reports the missing record. */
const { writeEvidence } = proxyActivities<EvidenceActivities>({ ...control, scheduleToCloseTimeout: '2m' })

/** These workflows need only read access. The store has retried an unreachable repository already, so they do not retry it again. */
const RECOVERY_WORKFLOWS: readonly WorkflowType[] = ['restore', 'verifyRestore', 'pointInTimeRecovery', 'copyBack', 'recoverSite']
const WITHOUT_STORE_RETRY = { retry: { ...control.retry, nonRetryableErrorTypes: ['STORE_UNREACHABLE'] } }

/** Returns one warning if the result of the verification could not be stored, otherwise none. */
export const warnIfNotRecorded = ({ id, notRecorded }: Pick<VerificationResult, 'id' | 'notRecorded'>): string[] =>
  notRecorded ? [`no record of the verification of ${id} was written: ${notRecorded.message}`] : []

/** Identifies a run in its audit record. */
export interface About {
  workflow: WorkflowType
  source?: string
  group?: string
  requestedBy?: string
}
/**
 * Runs the body of a workflow, writes its audit record and publishes its outcome. If the record of a successful run cannot be written, the
 * outcome is degraded and `recordMissing` has the reason.
 */
export async function recorded<T extends object>(
  view: View,
  about: About,
  body: () => Promise<T>,
  outcomeOf: (result: T) => Ended['outcome'] = () => 'success',
): Promise<T & Ended> {
  let result: T
  try {
    result = await body()
  } catch (failed) {
    const error = unanswered(failed, about.source ?? about.group ?? about.workflow)
    const { code, message } = rootFailure(error)
    const outcome = outcomeOfFailure(error)
    await record(view, about, outcome, { code, message, phase: view.state.phase, steps: view.state.steps })
    view.outcome(outcome)
    throw error
  }
  const outcome = outcomeOf(result)
  const recordMissing = await record(view, about, outcome, result)
  const ended: Ended = recordMissing === undefined ? { outcome } : { outcome: 'degraded', recordMissing }
  view.outcome(ended.outcome)
  return { ...result, ...ended }
}

/** Writes one audit record, even if the run was cancelled. Returns the error message if that fails, otherwise undefined. */
export async function record(view: View, about: About, outcome: Outcome, report: object): Promise<string | undefined> {
  const { requestedBy, ...place } = about
  const { log } = view.state
  const whole = { ...report, ...(requestedBy !== undefined && { requestedBy }), ...(log.length > 0 && { actions: log }) }
  const options = { summary: `evidence: ${outcome}`, ...(RECOVERY_WORKFLOWS.includes(about.workflow) && WITHOUT_STORE_RETRY) }
  try {
    await CancellationScope.nonCancellable(() => writeEvidence.executeWithOptions(options, [{ ...place, outcome, report: whole }]))
    return undefined
  } catch (error) {
    const { message } = rootFailure(error)
    view.step('record', 'failed', message)
    return message
  }
}
