/** Starting a workflow and following it to its end: what every command that acts has in common. */
import type { WorkflowHandle } from '@temporalio/client'
import type { WorkflowType } from '../contract/inputs.ts'
import type { Ended } from '../contract/messages.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { fellShort } from '../core/retention.ts'
import { requireValid, startRun } from '../runs/start.ts'
import { type CommandContext, withClient } from './context.ts'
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
  requireValid(type, input)
  return withClient(context, async (client) => {
    const handle = await startRun(client, type, input)
    const { workflowId } = handle
    if (detach) return { workflowId }
    context.output.note(`Started ${workflowId}`)
    return { workflowId, result: await endOf<WorkflowResult<T>>(context, handle) }
  })
}

/** Follows a run to its end and returns its result. Sets `context.lacking` if the run ended as degraded. */
export async function endOf<T>(context: CommandContext, handle: WorkflowHandle): Promise<T & Partial<Ended>> {
  const result = await followRun<T & Partial<Ended>>(context, handle)
  if (result?.recordMissing !== undefined)
    context.output.note(`Done, but the record of the run could not be written: ${result.recordMissing}`)
  if (isLacking(result)) context.lacking = true
  return result
}

/** The retention workflow returns an array with one report per source. */
const isLacking = (result: Partial<Ended> | undefined | Parameters<typeof fellShort>[0][]): boolean =>
  Array.isArray(result) ? result.some(fellShort) : result?.outcome === 'degraded'
