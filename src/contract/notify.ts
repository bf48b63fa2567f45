/** State and messages of the `notify` workflow. Each run starts from the state that the previous run returned. */

/** Incident severities, most urgent first. */
export const SEVERITIES = ['P1', 'P2', 'P3', 'P4'] as const
export type Severity = (typeof SEVERITIES)[number]

/** Every kind of incident with its default severity, which `notifications.incidents` can override. */
export const INCIDENT_KINDS = {
  /** A failover or failback is running, or failed part-way. */
  switch: 'P1',
  /** A run is waiting for an operator's decision. */
  waiting: 'P1',
  /** The last backup or a verification failed. */
  failing: 'P2',
  stale: 'P2',
  /** A source can be recovered, but not within its objectives. */
  missed: 'P2',
  /** A failover would not work. */
  notReady: 'P2',
  /** A repository is unreachable or above its size limit. */
  repository: 'P2',
  /** Scheduled work does not run: a schedule is missing, paused or skipping runs, or no worker is running. */
  schedule: 'P2',
  /** A time range cannot be restored, because WAL or log segments are missing. */
  log: 'P2',
  /** A repository has records that cannot be trusted. */
  records: 'P2',
  /** Messages cannot be delivered to a channel. */
  channel: 'P2',
  never: 'P3',
  unverified: 'P3',
  /** Another workflow failed, such as retention. */
  run: 'P3',
} as const satisfies Record<string, Severity>
export type IncidentKind = keyof typeof INCIDENT_KINDS

/** The description of an incident. It may quote databases and other programs, so each channel must escape it. */
export interface IncidentText {
  what: string
  /** The consequence for people who rely on the backups. */
  meaning?: string
  /** Suggested commands, in the order in which to run them. */
  commands?: string[]
  /** Path of the related page in the web UI. */
  path?: string
  owner?: string
}

/** One occurrence of an incident, from its first message to its last. */
export interface IncidentThread {
  /** The subject, such as `source/orders`. It is the same for every occurrence. */
  id: string
  /** Unique to this occurrence. All messages of the thread include it. */
  key: string
  severity: Severity
  /** If true, only the channels for customers are notified. */
  customers?: true
  /** If true, one message is sent, and no message follows when the incident ends. */
  once?: true
  /** Never changes, so that mail clients group the messages. */
  title: string
  text: IncidentText
  /** A change of this value triggers a new message. */
  state: string
  openedAt: string
  /** When the incident reached this severity. The notification delay counts from this time. */
  since: string
  endedAt?: string
  /** The last delivered `state` by channel name. An empty string means that delivery has not succeeded yet. */
  delivered: Record<string, string>
}

/** One notification for one channel. */
export interface NotificationMessage
  extends IncidentText,
    Pick<IncidentThread, 'id' | 'key' | 'severity' | 'customers' | 'title' | 'openedAt' | 'endedAt'> {
  channel: string
  event: 'opened' | 'changed' | 'ended'
  /** True for the first message of its thread on this channel. */
  first: boolean
  /** The value to store in `delivered` after delivery. */
  state: string
  /** Absolute URL of the related page in the web UI. */
  link?: string
  contacts?: string[]
}

/** A backup status for a source's `ping` URL, at a monitoring service such as Healthchecks. */
export interface BackupPing {
  source: string
  signal: 'start' | 'success' | 'fail'
  /** The value to store in `pinged` after delivery. */
  state: string
}

/** A message or ping that was not delivered, or was delivered only in part. */
export interface DeliveryFailure {
  /** The channel, or the target of the ping. */
  to: string
  /** Title of the message. */
  about: string
  why: string
  /** The error code. Absent if the message was sent but did not reach every recipient. */
  code?: string
}

/** The state that one `notify` run passes to the next. */
export interface NotifyState {
  /** When monitoring began. Incidents that ended before this time are not reported. */
  since: string
  threads: IncidentThread[]
  /** For incidents that are reported even after they have ended: the end time of the last occurrence, by incident ID. */
  ended: Record<string, string>
  /** The last run and status that were pinged, by source name. */
  pinged: Record<string, string>
  unsent: DeliveryFailure[]
}

/** The messages, pings and heartbeat to send now, with the updated state. */
export interface PendingNotifications {
  watch: NotifyState
  messages: NotificationMessage[]
  pings: BackupPing[]
  heartbeat: boolean
}
