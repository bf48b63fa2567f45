/**
 * Tracks the message thread of each incident, and decides when and on which channels the next message is due. Performs
 * no I/O.
 */
import { hash } from 'node:crypto'
import type { ChannelConfig, NotificationsConfig, Config } from '../../config/schema.ts'
import {
  INCIDENT_KINDS,
  type IncidentKind,
  type IncidentText,
  type IncidentThread,
  type NotificationMessage,
  type NotifyState,
  type Severity,
  type PendingNotifications,
} from '../../contract/notify.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { measureProbedLag } from '../../failover/watch/lag.ts'
import {
  type Incident,
  channelIncidents,
  groupIncidents,
  healthIncidents,
  runIncidents,
  type RunSummaries,
  waitingIncidents,
} from './incidents.ts'
import type { Overview } from '../status/health.ts'
import { outageIncident } from './outage-incidents.ts'
import { type FailureCauses, findOutages } from './outages.ts'
import { planPings } from './pings.ts'

interface NotificationInput {
  overview: Overview
  reasons: RunSummaries
  causes?: FailureCauses
}

const NO_CAUSES: FailureCauses = { runs: new Map(), streams: new Map(), servers: new Map() }

/**
 * Returns the notifications and monitoring pings that are due, and the state to pass to the next call. An incident that
 * cannot be checked because a repository is unreachable keeps its previous state.
 *
 * @param previous - The state from the previous call. Undefined on the first call.
 */
export function planNotifications(
  { overview, reasons, causes = NO_CAUSES }: NotificationInput,
  config: Config,
  previous?: NotifyState,
): PendingNotifications {
  const { at } = overview
  const hasUnreachable = Object.keys(overview.unreachable).length > 0
  const { notifications } = config
  const last = previous ?? { since: at, threads: [], ended: {}, pinged: {}, deliveryFailures: [] }
  const known = { ...overview, sources: overview.sources.filter(({ isUnknown }) => !isUnknown) }

  // Problems with the same server or repository as their cause share one incident.
  const open = indexOpenThreads(last.threads)
  const { outages, unrelated } = findOutages(overview, config, causes, open)
  const shared = outages.map((outage) => outageIncident(outage, overview, config, reasons))
  const separate = healthIncidents({ ...overview, reasons: unrelated }, config, reasons)
  const incidents = [
    ...waitingIncidents(known),
    ...groupIncidents(known, config, reasons),
    ...shared,
    // The warning limit of a repository can wait until its outage is over.
    ...separate.filter(({ id }) => !outages.some((outage) => outage.id === id)),
    ...runIncidents(known, reasons),
    ...channelIncidents(last.deliveryFailures, Object.keys(notifications.channels)),
  ]

  const unknown = new Set(overview.sources.flatMap(({ source, isUnknown }) => (isUnknown ? [`source/${source}`] : [])))
  for (const { id, outage } of open.values())
    if (
      Object.keys(outage?.affectedAt ?? {}).some(
        (source) => id.startsWith('server/') && unknown.has(`source/${source}`),
      )
    )
      unknown.add(id)
  // A source whose announced problem is now part of an outage has not recovered.
  for (const id of shared.flatMap(({ replaces = [] }) => replaces))
    if (Object.keys(open.get(id)?.delivered ?? {}).length > 0) unknown.add(id)
  for (const repository of Object.keys(overview.unreachable)) unknown.add(`loss/${repository}`)
  for (const { group, observed, isUnobserved } of overview.groups) {
    if (isUnobserved || observed?.noPrimarySince) unknown.add(`primary/${group}`).add(`fence/${group}`)
    if (isUnobserved || observed?.alarms.length) unknown.add(`ready/${group}`)
    if (isUnobserved || measureProbedLag(observed?.sites ?? {}) === undefined) unknown.add(`lag/${group}`)
    if (isUnobserved || observed?.twoPrimariesSince) unknown.add(`primaries/${group}`)
  }
  const isUnknown = (id: string) =>
    unknown.has(id) || (hasUnreachable && (id === 'records' || /^(log|replica|drill)\//.test(id)))
  const updated = updateThreads(last, { at, incidents, isUnknown }, notifications)
  return {
    state: { since: last.since, ...updated, pinged: last.pinged, deliveryFailures: [] },
    messages: listDueMessages(updated.threads, at, notifications),
    pings: planPings(known, config, last),
    heartbeat: notifications.heartbeat !== undefined,
  }
}

interface IncidentSnapshot {
  at: string
  incidents: readonly Incident[]
  /**
   * Returns true if it is unknown whether the incident persists, for example because a repository is unreachable. Such
   * an incident is not reported as resolved.
   */
  isUnknown(id: string): boolean
}

/** The time after the end of an incident for which delivery of the closing message is retried. */
const MAX_DELIVERY_DELAY_MS = 86_400_000
const ENDED = 'ended'
const isEndDelivered = (delivered: IncidentThread['delivered']): boolean =>
  Object.values(delivered).every((state) => state === ENDED)
const ageMs = (since: string, at: string): number => Date.parse(at) - Date.parse(since)

const indexOpenThreads = (threads: readonly IncidentThread[]): Map<string, IncidentThread> =>
  new Map(threads.flatMap((thread) => (thread.endedAt === undefined ? [[thread.id, thread]] : [])))

/**
 * Opens, updates and closes message threads to match the current incidents. A thread tracks the notifications about one
 * incident.
 */
export function updateThreads(
  before: Pick<NotifyState, 'since' | 'threads' | 'ended'>,
  now: IncidentSnapshot,
  config: NotificationsConfig,
): Pick<NotifyState, 'threads' | 'ended'> {
  const { at, incidents, isUnknown } = now
  const open = indexOpenThreads(before.threads)
  const activeIds = new Set(incidents.map(({ id }) => id))
  const past = before.threads.filter(
    ({ endedAt, delivered }) =>
      endedAt !== undefined && !isEndDelivered(delivered) && ageMs(endedAt, at) < MAX_DELIVERY_DELAY_MS,
  )
  const resolved = [...open.values()].filter(({ id }) => !activeIds.has(id))
  const threads = [
    ...past,
    ...resolved.flatMap((thread) =>
      isUnknown(thread.id) ? thread : thread.once ? [] : { ...thread, endedAt: at, text: createResolvedText(thread) },
    ),
    ...incidents.flatMap((incident) => {
      const thread = open.get(incident.id)
      if (incident.endedAt === undefined)
        return thread
          ? updateThread(thread, incident, at, config)
          : continueDelay(openThread(incident, at, config), incident, open)
      if (thread) return { ...updateThread(thread, incident, at, config), endedAt: at }
      const isUnreported = !incident.isQuiet && incident.endedAt > (before.ended[incident.id] ?? before.since)
      return isUnreported ? { ...openThread(incident, at, config), endedAt: at } : []
    }),
  ]
  return {
    threads,
    ended: Object.fromEntries(incidents.flatMap(({ id, endedAt: end }) => (end === undefined ? [] : [[id, end]]))),
  }
}

function openThread(incident: Incident, at: string, config: NotificationsConfig): IncidentThread {
  const { id, kind, title, text, state, customers, once, isImmediate, outage } = incident
  const key = hash('sha256', `${id} ${at}`).slice(0, 12)
  const thread = {
    id,
    key,
    severity: getSeverity(config, kind),
    customers,
    once,
    title,
    text,
    state,
    openedAt: at,
    since: at,
    delivered: {},
    outage,
  }
  // The probes have already waited for the lag to pass.
  return isImmediate || (kind === 'lag' && !config.incidents.lag) ? { ...thread, isImmediate: true } : thread
}

/** An outage that replaces incidents which were not announced yet is announced as early as they would have been. */
function continueDelay(
  thread: IncidentThread,
  { replaces = [] }: Incident,
  open: ReadonlyMap<string, IncidentThread>,
): IncidentThread {
  const waiting = replaces
    .flatMap((id) => open.get(id) ?? [])
    .filter(({ severity, delivered }) => severity === thread.severity && Object.keys(delivered).length === 0)
  const [since = thread.since] = waiting.map(({ since }) => since).sort()
  return { ...thread, since }
}

function updateThread(
  thread: IncidentThread,
  { kind, text, state, outage }: Incident,
  at: string,
  config: NotificationsConfig,
): IncidentThread {
  const severity = getSeverity(config, kind)
  return { ...thread, text, state, outage, severity, since: severity === thread.severity ? thread.since : at }
}

/** Returns the closing text for an incident that is no longer observed. */
function createResolvedText({ title, customers, text: { path, owner } }: IncidentThread): IncidentText {
  const summary = customers ? 'The interruption is over.' : `This incident is over. The problem was: ${title}.`
  return { summary, path, owner }
}

/** Returns the messages that are due for these threads, in thread order. */
export function listDueMessages(
  threads: readonly IncidentThread[],
  at: string,
  config: NotificationsConfig,
): NotificationMessage[] {
  return threads.flatMap((thread) => {
    const { delivered, endedAt, customers, severity } = thread
    const state = endedAt === undefined ? thread.state : ENDED
    const routed = customers ? selectCustomerChannels(config) : selectOperatorChannels(config, severity)
    // A channel that received a message of the thread also receives its updates, even if the severity changed.
    const channels = new Set([
      ...routed,
      ...Object.keys(delivered).filter((name) => Object.hasOwn(config.channels, name)),
    ])
    return [...channels]
      .filter(
        (channel) => delivered[channel] !== state && (delivered[channel] !== undefined || isDue(thread, at, config)),
      )
      .map((channel) => buildMessage(channel, thread, state, config))
  })
}

/**
 * Returns true if the first message about an incident is due.
 * - An ongoing incident is due immediately for customers, and after the severity's configured delay for operators.
 * - An ended incident is due only if it was never observed as ongoing.
 */
function isDue(thread: IncidentThread, at: string, config: NotificationsConfig): boolean {
  const { openedAt, endedAt, since, severity, customers, isImmediate } = thread
  if (endedAt !== undefined) return endedAt === openedAt
  return (
    customers === true ||
    isImmediate === true ||
    ageMs(since, at) >= 1000 * parseDurationSeconds(config.severities[severity].after)
  )
}

function buildMessage(
  channel: string,
  thread: IncidentThread,
  state: string,
  config: NotificationsConfig,
): NotificationMessage {
  const { id, key, severity, customers, title, text, openedAt, endedAt, delivered } = thread
  const first = !delivered[channel]
  const { pageUrl, contacts } = config
  return {
    ...text,
    ...{ channel, id, key, severity, title, openedAt, endedAt, state, first, customers },
    event: endedAt !== undefined ? 'ended' : first ? 'opened' : 'changed',
    ...(pageUrl !== undefined && !customers && { link: `${pageUrl.replace(/\/$/, '')}/${text.path ?? ''}` }),
    ...(contacts.length > 0 && !customers && endedAt === undefined && { contacts }),
  }
}

/**
 * The default channel types for each severity. The defaults apply if the configuration names no channels for the
 * severity.
 */
const DEFAULT_CHANNEL_TYPES: Record<Severity, readonly ChannelConfig['type'][]> = {
  P1: ['pagerduty', 'slack', 'email', 'ntfy', 'webhook'],
  P2: ['slack', 'email', 'ntfy', 'webhook'],
  P3: ['email', 'webhook'],
  P4: ['email', 'webhook'],
}

const getSeverity = ({ incidents }: Pick<NotificationsConfig, 'incidents'>, kind: IncidentKind): Severity =>
  incidents[kind] ?? INCIDENT_KINDS[kind]

/**
 * Returns the names of the operator channels to notify for a severity. Uses the channels configured for the severity,
 * or else the channels whose type is in `DEFAULT_CHANNEL_TYPES`. If that default selects no channel, returns all
 * operator channels.
 */
function selectOperatorChannels({ channels, severities }: NotificationsConfig, severity: Severity): string[] {
  const named = severities[severity].channels
  if (named) return named.filter((name) => channels[name]?.audience === 'operators')
  const all = Object.entries(channels).filter(([, { audience }]) => audience === 'operators')
  const defaults = all.filter(([, { type }]) => DEFAULT_CHANNEL_TYPES[severity].includes(type))
  return (defaults.length > 0 ? defaults : all).map(([name]) => name)
}

const selectCustomerChannels = ({ channels }: Pick<NotificationsConfig, 'channels'>): string[] =>
  Object.entries(channels).flatMap(([name, { audience }]) => (audience === 'customers' ? [name] : []))
