/** Lists the runs that would fail if a repository stopped accepting writes. */
import type { Client } from '@temporalio/client'
import type { WorkflowType } from '../../contract/inputs.ts'
import { SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'
import { readInterruptedAttempt } from './interrupted-attempt.ts'

/**
 * Whether a workflow, or a child that it starts later, writes to a repository. The audit record does not count, because
 * it waits in Temporal until a repository accepts it. Every type is listed, so that a new one cannot be forgotten.
 */
const WRITES_TO_REPOSITORY: Record<WorkflowType, boolean> = {
  backup: true,
  backupSet: true,
  backupWhenDue: true,
  checkKeys: false,
  checkRepository: true,
  copyBack: true,
  deleteRecoveryPoint: true,
  discardInstance: false,
  drill: true,
  dropKeptDatabase: false,
  evaluateReadiness: false,
  failback: true,
  failover: true,
  holdRecoveryPoint: true,
  importBackups: true,
  keepInstance: false,
  migrate: true,
  notify: false,
  pointInTimeRecovery: true,
  promoteWarmStandby: true,
  rebuildProjection: true,
  rebuildStandby: false,
  recoverSite: true,
  replicate: true,
  restore: true,
  retention: true,
  rotateKeys: true,
  updateWarmStandby: true,
  verifyRestore: true,
  walSwitch: true,
}

/**
 * Returns the workflow IDs of the running workflows that may still write. A run that waits for a person is left out,
 * because that can take days, and so is a run that waits for the end of an outage. Throws if Temporal cannot be reached.
 */
export async function listWritingRuns(client: Client): Promise<string[]> {
  const types = Object.entries(WRITES_TO_REPOSITORY).flatMap(([type, writes]) => (writes ? `'${type}'` : []))
  const query = `ExecutionStatus = 'Running' AND WorkflowType IN (${types.join(', ')})`
  return (await Array.fromAsync(client.workflow.list({ query })))
    .filter((run) => run.typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome) !== 'awaiting-operator')
    .filter((run) => readInterruptedAttempt(run)?.runId !== run.runId)
    .map(({ workflowId }) => workflowId)
}
