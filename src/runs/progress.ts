/** What the steps under way report of themselves in their heartbeats. */
import type { WorkflowExecutionDescription } from '@temporalio/client'
import { bytes } from '../core/readable.ts'
import type { Progress } from '../drivers/driver.ts'

export type Reported = Partial<Pick<Progress, 'phase' | 'bytes' | 'totalBytes' | 'behind'>>

/** Decodes the progress from the last heartbeat of each pending activity. */
export function progressIn({ raw }: Pick<WorkflowExecutionDescription, 'raw'>): Reported[] {
  return (raw.pendingActivities ?? []).flatMap(({ heartbeatDetails }) => {
    const data = heartbeatDetails?.payloads?.[0]?.data
    return data ? [JSON.parse(Buffer.from(data).toString('utf8')) as Reported] : []
  })
}

/** Formats the phase, the processed bytes and the runs that an activity waits behind. */
export function progressText({ phase, bytes: done, totalBytes, behind }: Reported): string {
  const amount = done === undefined ? '' : totalBytes ? `${bytes(done)} of about ${bytes(totalBytes)}` : bytes(done)
  return [phase, amount, behind && `behind ${behind.join(', ')}`].filter(Boolean).join(' ')
}
