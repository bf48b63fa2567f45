/**
 * Finds out whether Temporal runs workflows. A server can answer every call while its timers or task queues stand
 * still.
 */
import type { Client } from '@temporalio/client'
import { LIVENESS_PROBE } from '../contract/queues-and-roles.ts'

/** Twice the time between two events of the probe. */
export const MAX_STALL_MS = 180_000
const GRPC_NOT_FOUND = 5

/**
 * Returns the ISO time of the liveness probe's last event if it is overdue, or in the future. Returns undefined if work
 * advances, or if no worker has started the probe.
 *
 * @param now - The current time in epoch milliseconds.
 */
export async function findStall(
  { workflowService, options: { namespace } }: Client,
  now = Date.now(),
): Promise<string | undefined> {
  const request = { namespace, execution: { workflowId: LIVENESS_PROBE }, maximumPageSize: 1 }
  const page = await workflowService.getWorkflowExecutionHistoryReverse(request).catch((error: { code?: unknown }) => {
    if (error.code !== GRPC_NOT_FOUND) throw error
  })
  const last = page?.history?.events?.[0]
  if (!last || last.workflowExecutionTerminatedEventAttributes || last.workflowExecutionCanceledEventAttributes)
    return undefined
  const at = Number(last.eventTime?.seconds) * 1000
  return Math.abs(now - at) > MAX_STALL_MS ? new Date(at).toISOString() : undefined
}
