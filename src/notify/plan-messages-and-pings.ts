/** Decides which notifications and monitoring pings are due, based on the same overview that the web UI shows. Performs no I/O. */
import type { Config } from '../config/schema.ts'
import type { BackupPing, NotifyState, PendingNotifications } from '../contract/notify.ts'
import type { Overview } from '../status/health.ts'
import { findLastBackupRun } from '../status/overview.ts'
import { channelIncidents, groupIncidents, healthIncidents, runIncidents, type RunSummaries, waitingIncidents } from './incidents.ts'
import { updateThreads, listDueMessages } from './reminders-and-routing.ts'

export interface NotificationInput {
  overview: Overview
  reasons: RunSummaries
}

/**
 * Returns the notifications and monitoring pings that are due, and the state to pass to the next call. While a repository is unreachable,
 * the problems that only its contents can confirm are reported neither as new nor as resolved.
 *
 * @param previous - The state from the previous call. Undefined on the first call.
 */
export function planNotifications({ overview, reasons }: NotificationInput, config: Config, previous?: NotifyState): PendingNotifications {
  const { at } = overview
  const hasUnreachable = Object.keys(overview.unreachable).length > 0
  const { notifications } = config
  const last = previous ?? { since: at, threads: [], ended: {}, pinged: {}, deliveryFailures: [] }
  const known = { ...overview, sources: overview.sources.filter(({ isUnknown }) => !isUnknown) }
  const incidents = [
    ...waitingIncidents(known),
    ...groupIncidents(known, config, reasons),
    ...healthIncidents(overview, config, reasons),
    ...runIncidents(known, reasons),
    ...channelIncidents(last.deliveryFailures, Object.keys(notifications.channels)),
  ]
  const unknown = new Set(overview.sources.flatMap(({ source, isUnknown }) => (isUnknown ? [`source/${source}`] : [])))
  const isUnknown = (id: string) => unknown.has(id) || (hasUnreachable && (id === 'records' || /^(log|replica)\//.test(id)))
  const updated = updateThreads(last, { at, incidents, isUnknown }, notifications)
  return {
    state: { since: last.since, ...updated, pinged: last.pinged, deliveryFailures: [] },
    messages: listDueMessages(updated.threads, at, notifications),
    pings: planPings(known, config, last),
    heartbeat: notifications.heartbeat !== undefined,
  }
}

/**
 * Returns the pings that still need to be sent to each source's monitoring service. A ping reports the start, success or failure of a
 * backup. Backups that ended before the time `since` are ignored.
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
    const end = ended && `${ended.workflowId} ended`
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
