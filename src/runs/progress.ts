/** What the steps under way report of themselves in their heartbeats. */
import type { WorkflowExecutionDescription } from '@temporalio/client'
import { formatBytes } from '../core/readable.ts'
import type { Progress } from '../drivers/driver.ts'

export type ActivityProgress = Partial<Pick<Progress, 'phase' | 'bytes' | 'totalBytes' | 'behind'>>

/** Decodes the progress from the last heartbeat of each pending activity. */
export function readActivityProgress({ raw }: Pick<WorkflowExecutionDescription, 'raw'>): ActivityProgress[] {
  return (raw.pendingActivities ?? []).flatMap(({ heartbeatDetails }) => {
    const data = heartbeatDetails?.payloads?.[0]?.data
    return data ? [JSON.parse(Buffer.from(data).toString('utf8')) as ActivityProgress] : []
  })
}

/** Formats the phase, the processed bytes and the runs that an activity waits behind. */
export function formatProgress({ phase, bytes: done, totalBytes, behind }: ActivityProgress): string {
  const amount = done === undefined ? '' : totalBytes ? `${formatBytes(done)} of about ${formatBytes(totalBytes)}` : formatBytes(done)
  return [phase, amount, behind && `behind ${behind.join(', ')}`].filter(Boolean).join(' ')
}
