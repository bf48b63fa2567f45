/** Sends an update to a run so that it cannot take effect long after its sender has given up. */
import {
  type WorkflowHandle,
  WorkflowUpdateFailedError,
  WorkflowUpdateRPCTimeoutOrCancelledError,
} from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import { isExpiringUpdate, UPDATE_VALID_SECONDS } from '../../contract/update-expiry.ts'
import { errors, readFailureParts } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'

const VALID_MS = UPDATE_VALID_SECONDS * 1000
/** Allows for the answer to an update that a worker accepts at the last moment. */
const ANSWER_MS = 10_000

/** Is called when a request leaves that may take effect, even if this process ends before the answer. */
export type OnUpdateSent = () => void

/**
 * Sends an update, and returns its result. Throws the workflow's error if the update is refused.
 *
 * An update that lets the run continue is sent twice. The first copy has expired already, so it can wait for a worker
 * without harm, and its refusal has the time of the Temporal server. The second copy expires soon after that time. The
 * clock of this machine is never used.
 *
 * @throws UPDATE_EXPIRED if no worker answers the first copy in time, or the second arrives too late.
 * @throws WORKER_UNREACHABLE if the outcome of the second copy is unknown.
 */
export async function sendUpdate<Result>(
  handle: WorkflowHandle,
  name: string,
  input: object,
  onSent?: OnUpdateSent,
): Promise<Result> {
  if (!isExpiringUpdate(name)) {
    onSent?.()
    return handle.executeUpdate<Result, [object]>(name, { args: [input] })
  }

  const { workflowId, client } = handle
  const next = `holdfast run show ${quoteShellArg(workflowId)}`
  const send = (expiresAt: number, timeoutMs: number) =>
    client.connection.withDeadline(Date.now() + timeoutMs, () =>
      handle.executeUpdate<Result, [object, object]>(name, {
        args: [input, { expiresAt: new Date(expiresAt).toISOString() }],
      }),
    )

  let serverTime: number | undefined
  try {
    // Only a worker of an earlier version accepts this copy.
    return await send(0, VALID_MS)
  } catch (cause) {
    if (cause instanceof WorkflowUpdateRPCTimeoutOrCancelledError)
      throw errors.updateExpired(
        `No worker answered for ${workflowId} within ${UPDATE_VALID_SECONDS} s. The action ${name} has no effect, also if a worker returns`,
        { object: workflowId, next: `start holdfast up or a control worker, and repeat it: ${next}`, cause },
      )
    serverTime = readServerTime(cause)
    if (serverTime === undefined) throw cause
  }

  onSent?.()
  return send(serverTime + VALID_MS, VALID_MS + ANSWER_MS).catch((cause: unknown) => {
    if (!(cause instanceof WorkflowUpdateRPCTimeoutOrCancelledError)) throw cause
    throw errors.workerUnreachable(
      `The worker of ${workflowId} stopped answering, so it is unknown whether the action ${name} took effect. It has expired by now`,
      { object: workflowId, next, cause },
    )
  })
}

function readServerTime(error: unknown): number | undefined {
  const failure = error instanceof WorkflowUpdateFailedError ? error.cause : undefined
  if (!(failure instanceof ApplicationFailure) || failure.type !== 'UPDATE_EXPIRED') return undefined
  return Date.parse(readFailureParts(failure).serverTime ?? '')
}
