/** What the runs of `notify` know and tell: each run is given what the one before it ended with. */

/** Most urgent first. */
export const SEVERITIES = ['P1', 'P2', 'P3', 'P4'] as const
export type Severity = (typeof SEVERITIES)[number]

/** Each kind of incident with its severity, where the configuration gives it no other. */
export const INCIDENT_KINDS = {
  /** A failover or failback runs, or failed half-way. */
  switch: 'P1',
  /** A run goes on only once somebody has decided. */
  waiting: 'P1',
  /** The last backup or a verification failed. */
  failing: 'P2',
  stale: 'P2',
  /** A source can be recovered, but not within its objectives. */
  missed: 'P2',
  /** A failover would not work. */
  notReady: 'P2',
  /** A repository does not answer, or is above its limit. */
  repository: 'P2',
  /** Scheduled work does not run: a schedule is missing, paused or skipping runs, or no worker is running. */
  schedule: 'P2',
  /** Moments that cannot be restored, because log is missing. */
  log: 'P2',
  /** Records that cannot be trusted. */
  records: 'P2',
  /** Messages do not reach a channel. */
  channel: 'P2',
  never: 'P3',
  unverified: 'P3',
  /** Another run failed, like retention. */
  run: 'P3',
} as const satisfies Record<string, Severity>
export type IncidentKind = keyof typeof INCIDENT_KINDS

/** Plain text, some of it from databases and other programs: each channel makes it harmless in its own way. */
export interface IncidentText {
  what: string
  /** What it means for whoever has to rely on the backups. */
  meaning?: string
  /** Commands, the first thing to do first. */
  commands?: string[]
  /** Of the page. */
  path?: string
  owner?: string
}

/** One incident from its first message to its last. */
export interface Thread {
  /** What it is about, like `source/orders`: the same the next time. */
  id: string
  /** Of this time only: all messages of a thread carry it. */
  key: string
  severity: Severity
  /** For customers: channels of theirs, and no other, are told. */
  customers?: true
  /** Told once; that it is over is not. */
  once?: true
  /** Stays the same, so that mail programs keep the messages together. */
  title: string
  text: IncidentText
  /** A change of it is told. */
  state: string
  openedAt: string
  /** Since when it has this severity: the delay counts from here. */
  since: string
  endedAt?: string
  /** By channel, the state that was last told there; empty where it could not be told yet. */
  told: Record<string, string>
}

/** One message for one channel. */
export interface Message extends IncidentText, Pick<Thread, 'id' | 'key' | 'severity' | 'customers' | 'title' | 'openedAt' | 'endedAt'> {
  channel: string
  event: 'opened' | 'changed' | 'ended'
  /** The first of its thread there. */
  first: boolean
  /** What `told` becomes once it is sent. */
  state: string
  /** Absolute address on the page. */
  link?: string
  contacts?: string[]
}

/** To a service that misses a sign of life, about the backups of a source. */
export interface Ping {
  source: string
  signal: 'start' | 'success' | 'fail'
  /** What `pinged` becomes once it is sent. */
  state: string
}

export interface Unsent {
  /** A channel, or what was pinged. */
  to: string
  /** Title of the message. */
  about: string
  why: string
  /** Absent where it was sent, but did not reach everybody. */
  code?: string
}

/** What one run hands to the next. */
export interface Watch {
  /** When the watching began: what had ended by then is no news. */
  since: string
  threads: Thread[]
  /** By id of an incident that is told although it is over: when the last one ended. */
  ended: Record<string, string>
  /** By source, the last run that was told, and how. */
  pinged: Record<string, string>
  unsent: Unsent[]
}

/** What there is to say now. */
export interface Due {
  watch: Watch
  messages: Message[]
  pings: Ping[]
  heartbeat: boolean
}
