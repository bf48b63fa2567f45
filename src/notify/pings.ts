/** Which backups a service that waits for signs of life has not heard of. Pure. */
import type { Config } from '../config/schema.ts'
import type { BackupPing, NotifyState } from '../contract/notify.ts'
import type { Overview } from '../state/overview.ts'
import { findLastBackupRun } from '../state/overview.ts'

/**
 * Returns the start, success and failure pings that each source's monitoring service has not received. Ignores backups that ended before
 * `since`.
 */
export function planPings(
  { runs, sources }: Pick<Overview, 'runs' | 'sources'>,
  config: Config,
  { pinged, since }: Pick<NotifyState, 'pinged' | 'since'>,
): BackupPing[] {
  return sources.flatMap(({ source, health }): BackupPing[] => {
    if (config.sources[source]?.ping === undefined) return []
    const running = runs.find((run) => run.type === 'backup' && run.about === source && run.endedAt === undefined)
    const ended = findLastBackupRun(runs, source)
    const alreadySent = pinged[source] ?? ''
    const end = ended && `${ended.workflowId} ended`
    if (
      ended?.endedAt !== undefined &&
      end !== undefined &&
      !alreadySent.includes(end) &&
      ended.endedAt > since &&
      ended.outcome !== 'cancelled'
    ) {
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
