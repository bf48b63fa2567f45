/** Decides which pings about backups are due for the monitoring service of each source. Performs no I/O. */
import type { Config } from '../../config/schema.ts'
import type { BackupPing, NotifyState } from '../../contract/notify.ts'
import type { Overview } from '../status/health.ts'
import { findLastBackupRun } from '../status/overview.ts'

/**
 * Returns the pings that still need to be sent to each source's monitoring service. A ping reports the start, success
 * or failure of a backup. Backups that ended before the time `since` are ignored.
 */
export function planPings(
  { runs, sources }: Pick<Overview, 'runs' | 'sources'>,
  config: Config,
  { pinged, since }: Pick<NotifyState, 'pinged' | 'since'>,
): BackupPing[] {
  return sources.flatMap(({ source, health }): BackupPing[] => {
    if (config.sources[source]?.ping === undefined) return []
    const running = runs.find((run) => run.type === 'backup' && run.subject === source && run.endedAt === undefined)
    const ended = findLastBackupRun(runs, source)
    const alreadySent = pinged[source] ?? ''
    // The attempts of a run have the same workflow ID, and the success of a later one needs its own ping.
    const end = ended && `${ended.workflowId} ${ended.outcome === 'failed' && ended.failure ? 'interrupted' : 'ended'}`
    const isReportable = ended?.endedAt !== undefined && ended.endedAt > since && ended.outcome !== 'cancelled'
    if (isReportable && end !== undefined && !alreadySent.includes(end)) {
      // A completed backup counts as a failure if the source is failing, for example after a failed verification.
      const isHealthy = ended.outcome !== 'failed' && health !== 'failing'
      return [{ source, signal: isHealthy ? 'success' : 'fail', state: end }]
    }
    const start = running && `${running.workflowId} began`
    if (start === undefined || alreadySent.includes(start)) return []
    // Keep both events in the state, so that the previous end is not reported again.
    return [{ source, signal: 'start', state: end === undefined ? start : `${end}, ${start}` }]
  })
}
