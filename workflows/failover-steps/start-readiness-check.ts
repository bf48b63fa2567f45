/** Starts the readiness check that follows a switch or a rebuild, so that the status shows the new state of the group. */
import { CancellationScope, log, patched, startChild, uuid4 } from '@temporalio/workflow'
import { rootFailure } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'

/** After these failures, either another run is changing the group, or the request was invalid. */
const CODES_WITHOUT_CHECK = ['BUSY', 'PREEMPTED', 'INPUT_INVALID', 'NOT_FOUND']

/**
 * Starts a readiness check that outlives this run, and does not wait for its result. Never throws. Call it last,
 * because the status ignores a check that ended before the switch.
 *
 * @param failure - The error of the run, if it has failed.
 */
export async function startReadinessCheck({ group }: { group: string }, failure?: unknown): Promise<void> {
  // A child of a rehearsal would check the production group.
  if (isRehearsal() || (failure !== undefined && CODES_WITHOUT_CHECK.includes(rootFailure(failure).code))) return
  if (!patched('closing-readiness-check')) return

  // Like a scheduled check, it inherits no context of this run. The status caches results by workflow ID.
  const workflowId = `evaluateReadiness/${group}/closing-${uuid4()}`
  await CancellationScope.nonCancellable(() =>
    startChild('evaluateReadiness', { workflowId, args: [{ group }], parentClosePolicy: 'ABANDON' }),
  ).catch((error: unknown) => log.warn(`Cannot start the readiness check of ${group}: ${rootFailure(error).message}`))
}
