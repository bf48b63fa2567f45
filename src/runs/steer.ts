/** What a person does to a run under way: the same for the command line, the API and the page. */
import type { Client, WorkflowHandle } from '@temporalio/client'
import { WORKFLOWS } from '../contract/inputs.ts'
import type { UpdateResponse, UPDATES } from '../contract/messages.ts'
import { HoldfastError } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'

/** Sends an update to a run and returns its answer. Throws the workflow's error if it rejects the update. */
export async function updateRun(client: Client, run: string, update: keyof typeof UPDATES, input: object): Promise<UpdateResponse> {
  const handle = client.workflow.getHandle(run)
  requireHoldfastRun((await handle.describe()).type, run)
  return handle.executeUpdate<UpdateResponse, [object]>(update, { args: [input] })
}

/**
 * Requests the cancellation of a run.
 *
 * @throws NOT_FOUND if the run has ended or is not a Holdfast run.
 * @throws INPUT_INVALID for a failover, failback or standby rebuild, which must be aborted with a reason instead.
 */
export async function cancelRun(client: Client, run: string): Promise<void> {
  const handle = client.workflow.getHandle(run)
  await requireCancellable(handle)
  await handle.cancel()
}

/**
 * Rejects internal lock workflows and workflows of other applications in the namespace.
 *
 * @throws NOT_FOUND if `type` is not a public Holdfast workflow.
 */
export function requireHoldfastRun(type: string, workflowId: string): void {
  if (Object.hasOwn(WORKFLOWS, type)) return
  throw new HoldfastError('NOT_FOUND', `${workflowId} is not a run of Holdfast`, { object: workflowId, next: 'holdfast status' })
}

async function requireCancellable(handle: WorkflowHandle): Promise<void> {
  const { workflowId } = handle
  const { status, type } = await handle.describe()
  requireHoldfastRun(type, workflowId)
  if (status.name !== 'RUNNING')
    throw new HoldfastError('NOT_FOUND', `Cannot change ${workflowId}: it has already ended (${status.name})`, {
      object: workflowId,
      next: `holdfast status --run ${quoteShellArg(workflowId)}`,
    })
  if (type === 'failover' || type === 'failback' || type === 'rebuildStandby')
    throw new HoldfastError('INPUT_INVALID', `Cannot cancel a ${type}: it must be aborted, with a reason`, {
      object: workflowId,
      next: `holdfast abort ${quoteShellArg(workflowId)} --reason <text>`,
    })
}
