/** Starting a workflow and following it to its end: what every command that acts has in common. */
import type { WorkflowHandle } from '@temporalio/client'
import type { WorkflowType } from '../contract/inputs.ts'
import type { RunCompletion } from '../contract/messages.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { isRetentionDegraded } from '../core/retention.ts'
import { validateWorkflowInput, startRun } from '../runs/start.ts'
import { type CommandContext, withTemporalClient } from './context.ts'
import { followRun } from './follow.ts'

/**
 * Starts a workflow and follows it to its end. With `detach`, returns only the workflow ID. Rethrows the failure of the run.
 *
 * @throws INPUT_INVALID if the input does not match the workflow's schema.
 * @throws Detached if the user presses Ctrl-C.
 */
export async function runWorkflow<T extends WorkflowType>(
  context: CommandContext,
  type: T,
  input: Record<string, unknown>,
  { detach = false }: { detach?: boolean } = {},
): Promise<{ workflowId: string; result?: WorkflowResult<T> }> {
  // Validate before connecting, so that invalid input is reported even if Temporal is down.
  validateWorkflowInput(type, input)
  return withTemporalClient(context, async (client) => {
    const handle = await startRun(client, type, input)
    const { workflowId } = handle
    if (detach) return { workflowId }
    context.output.note(`Started ${workflowId}`)
    return { workflowId, result: await awaitRunResult<WorkflowResult<T>>(context, handle) }
  })
}

/** Follows a run to its end and returns its result. Sets `context.lacking` if the run ended as degraded. */
export async function awaitRunResult<T>(context: CommandContext, handle: WorkflowHandle): Promise<T & Partial<RunCompletion>> {
  const result = await followRun<T & Partial<RunCompletion>>(context, handle)
  if (result?.recordMissing !== undefined)
    context.output.note(`Done, but the record of the run could not be written: ${result.recordMissing}`)
  if (isDegradedResult(result)) context.lacking = true
  return result
}

/** The retention workflow returns an array with one report per source. */
const isDegradedResult = (result: Partial<RunCompletion> | undefined | Parameters<typeof isRetentionDegraded>[0][]): boolean =>
  Array.isArray(result) ? result.some(isRetentionDegraded) : result?.outcome === 'degraded'
