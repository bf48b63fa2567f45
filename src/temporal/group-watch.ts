/** Reads the latest observation of each failover group from the heartbeat of the `watchGroups` workflow's activity. */
import type { Client } from '@temporalio/client'
import { type CompletedFence, type GroupObservation, WATCH_GROUPS } from '../contract/group-watch.ts'
import { readActivityProgress } from './runs/describe.ts'

/** The latest observation of each failover group, by name. */
export type GroupObservations = Record<string, GroupObservation>

/** The age after which an observation no longer describes the present. */
const MAX_AGE_MS = 30_000

/** Returns no observations if the workflow is not running, or has not probed yet. */
export async function readGroupObservations({ workflow }: Client): Promise<GroupObservations> {
  const description = await workflow.getHandle(WATCH_GROUPS).describe().catch(ignoreMissingWorkflow)
  const [progress] = description ? readActivityProgress(description) : []
  return (progress as { groups?: GroupObservations } | undefined)?.groups ?? {}
}

/** Returns the latest fence that a host of the group has reported, if Temporal still retains its run. */
export async function findLastFence({ workflow }: Client, group: string): Promise<CompletedFence | undefined> {
  for await (const { memo } of workflow.list({ query: "WorkflowType = 'recordFence'" })) {
    const fence = memo?.['fence'] as CompletedFence | undefined
    if (fence?.group === group) return fence
  }
  return undefined
}

/** Returns true if the observation is recent at `now`, in epoch milliseconds. */
export const isRecentObservation = (
  observation: GroupObservation | undefined,
  now: number,
): observation is GroupObservation =>
  observation !== undefined && Math.abs(now - Date.parse(observation.observedAt)) <= MAX_AGE_MS

/** A `catch` handler that turns a missing or closed workflow into undefined, and rethrows all other errors. */
export function ignoreMissingWorkflow(error: unknown): undefined {
  // Compares the name, because `status --repo-only` must start without loading the Temporal client.
  if (!(error instanceof Error && error.name === 'WorkflowNotFoundError')) throw error
}
