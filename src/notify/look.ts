/** Decides which notifications and monitoring pings are due, based on the same overview that the web UI shows. Performs no I/O. */
import type { Config } from '../config/schema.ts'
import type { PendingNotifications, NotifyState } from '../contract/notify.ts'
import type { Overview } from '../state/overview.ts'
import { groupIncidents } from './groups.ts'
import { healthIncidents } from './health.ts'
import { planPings } from './pings.ts'
import { channelIncidents, type RunSummaries, runIncidents, waitingIncidents } from './runs.ts'
import { updateThreads, listDueMessages } from './threads.ts'

export interface NotificationInput {
  overview: Overview
  reasons: RunSummaries
}

/**
 * Returns the due messages and pings, and the state to pass to the next call. Incidents that depend on an unreachable repository stay
 * unchanged.
 *
 * @param previous - The state from the previous call. Undefined on the first call.
 */
export function planNotifications({ overview, reasons }: NotificationInput, config: Config, previous?: NotifyState): PendingNotifications {
  const { at } = overview
  const silent = new Map(Object.entries(overview.silent))
  const { notifications } = config
  const last = previous ?? { since: at, threads: [], ended: {}, pinged: {}, unsent: [] }
  const known = { ...overview, sources: overview.sources.filter(({ isUnknown }) => !isUnknown) }
  const incidents = [
    ...waitingIncidents(known),
    ...groupIncidents(known, config, reasons),
    ...healthIncidents(overview, config, reasons),
    ...runIncidents(known, reasons),
    ...channelIncidents(last.unsent, Object.keys(notifications.channels)),
  ]
  const unknown = new Set(overview.sources.flatMap(({ source, isUnknown }) => (isUnknown ? [`source/${source}`] : [])))
  const updated = updateThreads(
    last,
    { at, incidents, isUnknown: (id) => unknown.has(id) || (silent.size > 0 && (id === 'records' || /^(log|replica)\//.test(id))) },
    notifications,
  )
  return {
    watch: { since: last.since, ...updated, pinged: last.pinged, unsent: [] },
    messages: listDueMessages(updated.threads, at, notifications),
    pings: planPings(known, config, last),
    heartbeat: notifications.heartbeat !== undefined,
  }
}
