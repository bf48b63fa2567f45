/** Finds and wakes the scheduled runs that wait for the end of an outage. */
import type { Client } from '@temporalio/client'
import { retryNowSignal } from '../../contract/outage-retry.ts'
import { ignoreMissingWorkflow } from '../group-watch.ts'
import { readInterruptedAttempt } from './interrupted-attempt.ts'

/** Uses no custom search attribute, because `apply` may not have registered them yet. */
const OPEN_RUNS_QUERY = `ExecutionStatus = 'Running' AND WorkflowType IN ('backup', 'backupSet', 'verifyRestore', 'replicate')`

/**
 * Ends the pause of the selected waiting runs. Each then retries, or ends if its schedule is paused or gone.
 *
 * @param isSelected - Receives the ID of a run's schedule, and the error code of its last attempt.
 */
export async function endRetryPauses(
  { workflow }: Client,
  isSelected: (scheduleId: string, code: string) => boolean | Promise<boolean>,
): Promise<void> {
  for (const run of await Array.fromAsync(workflow.list({ query: OPEN_RUNS_QUERY }))) {
    const attempt = readInterruptedAttempt(run)
    const scheduleId = String(run.searchAttributes['TemporalScheduledById']?.[0])
    if (attempt?.runId === run.runId && (await isSelected(scheduleId, attempt.failure.code)))
      await workflow.getHandle(run.workflowId, run.runId).signal(retryNowSignal).catch(ignoreMissingWorkflow)
  }
}
