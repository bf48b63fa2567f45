/**
 * The observations of the `watchGroups` workflow, and the record of a fence that a host completed after a promotion.
 */
import type { TimelineFork } from '../core/wal/lsns.ts'

/** The workflow type and ID of the one workflow that probes all failover groups. */
export const WATCH_GROUPS = 'watchGroups'

/** A fence that Holdfast could not execute on the old primary's host. */
export interface PendingFence {
  /** The epoch of the failover. */
  epoch: number
  method: 'attested' | 'command'
}

/** The promotions by Holdfast that a site has recorded. */
export interface PromotionRecords {
  /** The epoch of the failover that made the site the primary. */
  promotedEpoch?: number
  /** Set until the other site is fenced on its host, or is a standby again. */
  pendingFence?: PendingFence
}

/** The cluster and the timeline of a site that is not a standby. */
export interface SiteHistory {
  systemId?: string
  timeline?: number
  /** The ancestors of the timeline, oldest first. Absent if the history file cannot be read. */
  forks?: TimelineFork[]
}

/** The result of one probe of a site's server. */
export interface SiteProbe extends PromotionRecords, SiteHistory {
  /**
   * `stopped`: the port refuses connections. `hung`: it accepts them and never answers. `rejecting`: the login or the
   * query failed. `unreachable`: no reply at all. `leaderless`: only replicas of a Patroni cluster answer.
   */
  state: 'primary' | 'standby' | 'read-only' | 'stopped' | 'hung' | 'rejecting' | 'unreachable' | 'leaderless'
  /** Why the server rejects the probe, or that a standby does not stream. */
  error?: string
  /** On a streaming standby, the age of the last message from its primary. */
  silentMs?: number
  /** The end of WAL on a primary, or the replay position on a standby. */
  walLsn?: string
  /** On a standby, the age of the last replayed transaction. */
  replayAgeSeconds?: number
  /** True if the latest probe timed out, and the other fields are from the probe before it. */
  isRetrying?: true
  /**
   * The time since which a Patroni cluster has had no leader. For a minute, the other fields are from the last probe
   * before that.
   */
  electingSince?: string
}

/**
 * A violation of the rule that a group has exactly one primary, or of its lag limit. It has the same fields as a health
 * reason.
 */
export interface GroupAlarm {
  code: 'twoPrimaries' | 'noPrimary' | 'primaryUnreachable' | 'fenceUnverified' | 'standbyLagging'
  text: string
  detail: string
  command: string
}

/** The latest probes of a group, and the conclusions from them and earlier probes. Times are ISO 8601. */
export interface GroupObservation {
  /** When the probes began. */
  observedAt: string
  sites: Record<string, SiteProbe>
  /** When the last round of probes began that found a site that accepts writes. */
  lastPrimaryAt?: string
  noPrimarySince?: string
  twoPrimariesSince?: string
  /** Since when the standby's lag has exceeded `maxLag` in every round. */
  laggingSince?: string
  /** The old primary whose attested fence is not verified yet. */
  unfencedSite?: string
  /** The most urgent alarm comes first. */
  alarms: GroupAlarm[]
}

/** The input of `recordFence`, and the report in its audit record. */
export interface CompletedFence {
  group: string
  site: string
  epoch: number
  /** The evidence: a failover's pending fence, the other server's `timeline`, or a signed `record` of its promotion. */
  method: PendingFence['method'] | 'timeline' | 'record'
  /** The site that was promoted, and its host. */
  primary: string
  primaryHost: string
  /** True if the server accepted writes until this fence stopped it. Absent if it ran, but did not answer. */
  wasWritable?: boolean
  /** When the fence was verified (ISO 8601). Absent while it is in progress. */
  fencedAt?: string
}
