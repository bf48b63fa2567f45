/** State and messages of the `notify` workflow. Each run starts from the state that the previous run returned. */

/** Incident severities, most urgent first. */
export const SEVERITIES = ['P1', 'P2', 'P3', 'P4'] as const
export type Severity = (typeof SEVERITIES)[number]

/** The signal that makes a `notify` run check for incidents at once. */
export const CHECK_NOW_SIGNAL = 'checkNow'

/** Matches a placeholder like `{{title}}` in the `body` of a webhook. */
export const PLACEHOLDER = /\{\{ *([\w.-]+) *\}\}/g
/** The names that a placeholder can have. */
export const WEBHOOK_FIELDS = [
  ...['headline', 'text', 'event', 'thread', 'title', 'summary', 'openedAt', 'endedAt'],
  ...['incident', 'severity', 'impact', 'commands', 'link', 'owner', 'contacts'],
]

/** Every kind of incident with its default severity, which `notifications.incidents` can override. */
export const INCIDENT_KINDS = {
  /**
   * The incident kind for a failover group that has no primary or two, or whose old primary may still accept writes.
   */
  primary: 'P1',
  /** The incident kind for a failover or failback that is running, or that failed part-way. */
  switch: 'P1',
  /** The incident kind for a run that is waiting for an operator's decision. */
  waiting: 'P1',
  /**
   * The incident kind for a repository that has lost records without a signed deletion, and for deltas that may lack
   * changes.
   */
  loss: 'P1',
  /** The incident kind for a source whose last backup or verification failed. */
  failing: 'P2',
  stale: 'P2',
  /** The incident kind for a source that is recoverable, but misses its recovery point or recovery time objective. */
  missed: 'P2',
  /** The incident kind for a failover group that is not ready for a failover. */
  notReady: 'P2',
  /**
   * The incident kind for a standby whose lag has exceeded its limit for a minute. With this default severity, it has
   * no further delay.
   */
  lag: 'P2',
  /** The incident kind for a repository that is unreachable or above its size limit. */
  repository: 'P2',
  /**
   * The incident kind for scheduled work that does not run: a schedule is missing, paused or skipping runs, or no
   * worker is running.
   */
  schedule: 'P2',
  /** The incident kind for missing WAL segments, which make a time range unrecoverable. */
  wal: 'P2',
  /** The incident kind for a repository with records that cannot be trusted. */
  records: 'P2',
  /** The incident kind for a notification channel that messages cannot be delivered to. */
  channel: 'P2',
  /** The incident kind for a drill that failed, is overdue, or tested an earlier version of the plan. */
  drill: 'P3',
  never: 'P3',
  unverified: 'P3',
  /** The incident kind for a failure of any other workflow, such as retention. */
  run: 'P3',
} as const satisfies Record<string, Severity>
export type IncidentKind = keyof typeof INCIDENT_KINDS

/**
 * The description of an incident. The text may quote output of databases and other programs, so each channel must
 * escape it.
 */
export interface IncidentText {
  summary: string
  /** The consequence of the incident for people who rely on the backups. */
  impact?: string
  /** Suggested commands, in the order in which to run them. */
  commands?: string[]
  /** Path of the related page in the web UI. */
  path?: string
  owner?: string
}

/** The state that the incident of a server or repository keeps from one check to the next. */
export interface OutageState {
  /** When the outage was last seen to affect each source (ISO 8601). */
  affectedAt: Record<string, string>
  /** The kinds of failure that were seen so far, in their order. Each new kind causes one update message. */
  symptoms: string[]
  /** The workflow IDs of the runs that have failed because of the outage, and are still reported. */
  runs: string[]
}

/** One occurrence of an incident, from its first message to its last. */
export interface IncidentThread {
  /**
   * Identifies the affected resource, such as `source/orders`. If the incident ends and later recurs, this ID stays the
   * same.
   */
  id: string
  /** A key that is unique to this occurrence of the incident. Every message about the occurrence includes the key. */
  key: string
  severity: Severity
  /** If true, only the channels for customers are notified. */
  customers?: true
  /** If true, one message is sent, and no message follows when the incident ends. */
  once?: true
  /** If true, the first message does not wait for the delay of the severity. */
  isImmediate?: true
  /** The title of the incident's messages. The title never changes, so that mail clients group the messages. */
  title: string
  text: IncidentText
  /** A short text that identifies the incident's current state. If the value changes, a new notification is sent. */
  state: string
  openedAt: string
  /** When the incident reached this severity. The notification delay counts from this time. */
  since: string
  endedAt?: string
  /**
   * The last incident state that each channel received, by channel name. An empty string means that no delivery has
   * succeeded yet.
   */
  delivered: Record<string, string>
  /** Set if several sources can share the incident. */
  outage?: OutageState
}

/** One notification for one channel. */
export interface NotificationMessage
  extends IncidentText,
    Pick<IncidentThread, 'id' | 'key' | 'severity' | 'customers' | 'title' | 'openedAt' | 'endedAt'> {
  channel: string
  /** `announced` marks a message of a drill, which is not an incident. */
  event: 'opened' | 'changed' | 'ended' | 'announced'
  /** True for the first message about this occurrence of the incident on this channel. */
  first: boolean
  /**
   * A short text that identifies the incident's current state. It is saved after delivery, and the channel is not
   * notified of the same state again.
   */
  state: string
  /** Absolute URL of the related page in the web UI. */
  link?: string
  contacts?: string[]
}

/**
 * A request that reports the status of a backup to a monitoring service such as Healthchecks, at the source's `ping`
 * URL.
 */
export interface BackupPing {
  source: string
  signal: 'start' | 'success' | 'fail'
  /**
   * The backup event that this ping reports, such as `<workflow ID> ended`. It is saved after delivery, to prevent a
   * duplicate ping.
   */
  state: string
}

/** A message or ping that was not delivered, or was delivered only in part. */
export interface DeliveryFailure {
  /** The channel, or the target of the ping. */
  to: string
  /** Title of the message. */
  title: string
  error: string
  /** The error code. Absent if the message was sent but did not reach every recipient. */
  code?: string
}

/** The state that one `notify` run passes to the next. */
export interface NotifyState {
  /** When monitoring began. Incidents that ended before this time are not reported. */
  since: string
  threads: IncidentThread[]
  /**
   * The end time of each reported one-time event, such as a completed failover, by incident ID. The next `notify` run
   * uses these times to avoid reporting an event twice.
   */
  ended: Record<string, string>
  /**
   * The backup events last reported to each source's monitoring service (its `ping` URL), by source name. A value such
   * as `<workflow ID> ended` prevents the same event from being reported twice.
   */
  pinged: Record<string, string>
  deliveryFailures: DeliveryFailure[]
}

/** The messages, pings and heartbeat to send now, with the updated state. */
export interface PendingNotifications {
  state: NotifyState
  messages: NotificationMessage[]
  pings: BackupPing[]
  heartbeat: boolean
}
