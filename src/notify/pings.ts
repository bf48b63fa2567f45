/** Which backups a service that waits for signs of life has not heard of. Pure. */
import type { Config } from '../config/schema.ts'
import type { Ping, Watch } from '../contract/notify.ts'
import type { Overview } from '../state/overview.ts'
import { lastBackupOf } from '../state/overview.ts'

/**
 * Returns the start, success and failure pings that each source's monitoring service has not received. Ignores backups that ended before
 * `since`.
 */
export function pingsOf(
  { runs, sources }: Pick<Overview, 'runs' | 'sources'>,
  config: Config,
  { pinged, since }: Pick<Watch, 'pinged' | 'since'>,
): Ping[] {
  return sources.flatMap(({ source, health }): Ping[] => {
    if (config.sources[source]?.ping === undefined) return []
    const begun = runs.find((run) => run.type === 'backup' && run.about === source && run.endedAt === undefined)
    const ended = lastBackupOf(runs, source)
    const said = pinged[source] ?? ''
    const end = ended && `${ended.workflowId} ended`
    if (
      ended?.endedAt !== undefined &&
      end !== undefined &&
      !said.includes(end) &&
      ended.endedAt > since &&
      ended.outcome !== 'cancelled'
    ) {
      // A completed backup counts as a failure if the source is failing, for example after a failed verification.
      const isWell = ended.outcome !== 'failed' && health !== 'failing'
      return [{ source, signal: isWell ? 'success' : 'fail', state: end }]
    }
    const start = begun && `${begun.workflowId} began`
    if (start === undefined || said.includes(start)) return []
    // Keep both events in the state, so that the previous end is not reported again.
    return [{ source, signal: 'start', state: end === undefined ? start : `${end}, ${start}` }]
  })
}
