/**
 * Plans, step results and reports of failover and failback. These values are stored in the workflow history, so they
 * must be small and JSON-serializable.
 */
import type { RecoveryMeasurement } from '../core/measurement.ts'
import type { LostWritesRecord } from '../core/records/timelines.ts'
import type { Warning } from '../core/warnings.ts'

/**
 * The operation on a failover group. `rebuild` leaves the current primary running and makes the other site its standby.
 */
export type FailoverMode = 'planned' | 'unplanned' | 'failback' | 'rebuild'

/** The result of one readiness check. */
export interface ReadinessCheck {
  /** The stable ID of this kind of check. Code decides by the ID, and people read `name`. */
  id: string
  name: string
  ok: boolean
  /** If true, a failure of this check refuses the failover. */
  blocking: boolean
  /**
   * True for a passed check whose `detail` describes a consequence of the failover. The plan and the result repeat it.
   */
  isAdvice?: boolean
  /**
   * Set for advice that applies only to one outcome of a switch, which is then degraded. Otherwise the result omits it.
   *
   * - `lostWrites`: the new primary may lack WAL of the old one.
   * - `noStandby`: the old primary does not stream from the new one.
   */
  appliesIf?: 'lostWrites' | 'noStandby'
  detail: string
}

/** Returns a line for each check that operators should read: failed checks and advice. */
export const listFindings = (checks: ReadinessCheck[]): string[] =>
  checks.filter(({ ok, isAdvice }) => !ok || isAdvice).map(({ name, detail }) => `${name}: ${detail}`)

/**
 * The plan of a failover or failback. The plan is computed at the start, shown for approval, and then executed
 * unchanged.
 */
export interface FailoverPlan {
  group: string
  /** A counter that increases with each failover. A site rejects steps from a run with an older epoch. */
  epoch: number
  /** The name of the current primary site. */
  from: string
  /** The name of the site to promote or, in a `rebuild`, the site to rebuild as a standby. */
  to: string
  fromHost: string
  toHost: string
  /**
   * The hosts of each site that is a Patroni cluster. `fromHost` and `toHost` then name the host of its leader, or of
   * its last leader.
   */
  nodes?: Record<string, string[]>
  /** The hosts of nodes whose workers did not answer. */
  silentHosts?: string[]
  /** The name of the `postgres-physical` source that archives the WAL of this failover group, if any. */
  source?: string
  /** Set if that source streams its WAL. `databases` has the sources that name it as their `walSource`. */
  streamed?: { databases: string[] }
  /**
   * True if the worker on the old primary's host answered in time, or in a Patroni cluster the workers of all nodes.
   */
  fromReachable: boolean
  lag: {
    known: boolean
    /**
     * True if the standby had to confirm every commit. `text` then states the assumptions, and the lag limit does not
     * apply.
     */
    isConfirmed?: boolean
    bytes?: number
    seconds?: number
    receivedLsn?: string
    replayedLsn?: string
    primaryLsn?: string
    text: string
    /** In an unplanned failover, a sentence about the WAL that the standby can get from a streamed archive. */
    archived?: string
  }
  /** In an unplanned failover, the start of the outage. Absent if it is unknown. */
  outage?: OutageStart
  /**
   * The `synchronous_standby_names` of the site that is the primary after the operation. Absent in an asynchronous
   * group.
   */
  synchronous?: Pick<SynchronousState, 'names' | 'isLifted'>
  /**
   * In a failback or rebuild, the time until which DNS caches may still have the address of the site that is rebuilt.
   */
  dnsCacheExpiresAt?: string
  /** The maximum replication lag that a failover accepts. Only one of `maxLagBytes` and `maxLagSeconds` is set. */
  maxLagBytes?: number
  maxLagSeconds?: number
  /**
   * The results of the readiness checks, most severe first. The failover is refused if a check with `blocking: true`
   * failed.
   */
  checks: ReadinessCheck[]
  text: string[]
  hash: string
  approvals: { count: number; withinMs: number }
  /**
   * The DNS records as they were when the plan was made. The DNS update expects to find these values, and a rollback
   * restores them.
   */
  traffic: unknown[]
  /** The user's own steps for this direction, of both modes, in order. Absent if there are none. */
  steps?: PlanStep[]
  /** The replicas that stream from the site `to`. Absent if there are none. */
  replicas?: CascadingReplica[]
}

/** A server outside the failover group that streams from its standby, as `pg_stat_replication` shows it. */
export interface CascadingReplica {
  name: string
  /** Null for a Unix socket, or if the login may not see it. */
  address: string | null
  slot: string | null
}

/** The state of a replica after the promotion of the server that it streamed from. */
export interface ReplicaStatus extends CascadingReplica {
  /** `following`: it has replayed WAL of the new timeline. `behind`: it is connected, but has not. */
  state: 'following' | 'behind' | 'disconnected' | 'unknown'
  /** Why the state is unknown. */
  reason?: string
}

/** Describes the replicas of the promoted site `site`, with advice if one of them does not follow it. */
export function describeReplicas(site: string, statuses: readonly ReplicaStatus[]): string {
  const clauses = statuses.map(({ name, address, state, reason }) => {
    const replica = `the replica ${name}${address ? ` at ${address}` : ''}`
    return {
      following: `${replica} follows ${site}`,
      behind: `${replica} has not replayed the promotion of ${site}, and serves old data`,
      disconnected: `${replica} is not connected to ${site}, and may serve old data`,
      unknown: `it is unknown whether ${replica} follows ${site}: ${reason}`,
    }[state]
  })
  const isBroken = statuses.some(({ state }) => state === 'behind' || state === 'disconnected')
  const advice = ". Read the replica's server log, and check that its recovery_target_timeline is 'latest'"
  return clauses.join('; ') + (isBroken ? advice : '')
}

/** The last time (ISO 8601) at which the old primary is known to have worked. The outage did not begin earlier. */
export interface OutageStart {
  at: string
  /**
   * - `probe`: a probe found that it accepts writes.
   * - `message`: the standby received a replication message from it.
   * - `commit`: it made the last commit that the standby replayed. An idle primary may have worked for much longer.
   * - `serving`: it still accepts writes, so the outage begins with its fence.
   */
  evidence: 'probe' | 'message' | 'commit' | 'serving'
}

/** One of the user's own steps. Steps with the same `phase` and `stage` run in parallel. */
export interface PlanStep {
  name: string
  phase: 'before' | 'after'
  stage: number
  /** If set, the step runs only in this mode. */
  mode?: 'planned' | 'unplanned'
  /** The step's line in the plan. */
  text: string
  /** The host whose worker runs the step. By default, a control worker runs it. */
  host?: string
  /**
   * In an unplanned failover, true if `host` is in the old primary's site and that primary's worker does not answer.
   */
  isInLostSite?: boolean
  /** True if the step does not run, because its host is in the lost site and does not answer either. */
  isLeftOut?: boolean
  timeoutSeconds: number
  /** True if a rollback undoes the step. */
  hasUndo: boolean
  /** Set if the step stops or starts an application: its name, and the state that the step wants. */
  application?: { name: string; running: boolean; replicas: number }
  /** Set if a person does the step. */
  instructions?: string
  /** True if the undo needs the state from before the step. */
  hasState: boolean
  /** Set if the step holds clients until the switch has finished: the longest time to hold them. */
  maxPauseSeconds?: number
}

/** The result of fencing the old primary, so that it accepts no more writes. */
export interface FenceSummary {
  verified: boolean
  method: 'stop-instance' | 'command' | 'attested'
  clean: boolean
  /** True for a node of a Patroni cluster that was not its leader. */
  isReplica?: boolean
  /**
   * End of the old primary's WAL, from its control file. In a planned switchover, the standby must replay up to this
   * position.
   */
  lsn?: string
  timeline?: number
  killed: number
  /** The other replication clients that were disconnected before a planned stop. */
  disconnected?: string[]
  startRefused?: string
  preparedTransactions: string[]
  attestedBy?: string
  seconds: Record<string, number>
}

/** The result of replaying the remaining WAL on the standby before its promotion. */
export interface DrainSummary {
  reachable: boolean
  segments: number
  replayedLsn: string
  detail: string
  /** Set if the standby has tried to catch up from a streamed archive. */
  catchUp?: ArchiveCatchUp
}
/** The WAL that a standby has taken from a streamed archive. `problem` says why it may not have taken all. */
export interface ArchiveCatchUp {
  bytes: number
  /** The end of the standby's WAL afterwards, if it is known. */
  endLsn?: string
  problem?: string
}
/** The result of the promotion. `forkLsn` is the position at which the new timeline begins. */
export interface PromoteSummary {
  timeline: number
  forkLsn: string
  /** The timeline that ends at `forkLsn`. */
  previousTimeline?: number
  alreadyPromoted: boolean
  /** True if `restore_command` stalled, so that the standby was restarted and promoted without it. */
  isArchiveSkipped?: boolean
  lastCanary?: string
  /** The commit time of the last transaction that the standby replayed before its promotion. */
  lastCommitAt?: string
  seconds: number
}
/** The result of pointing the DNS records to the new primary. */
export interface TrafficSummary {
  changed: boolean
  confirmedBy: string[]
  /** The time until which DNS resolvers may still return the old primary's address from their cache. */
  dnsCacheExpiresAt: string
  previous: unknown[]
}
/** The first successful write on the new primary, and the results of the group's checks. */
export interface FirstWriteSummary {
  at: string
  site: string
  checks: { kind: 'http' | 'sql'; name: string; ok: boolean; detail: string }[]
}

/** The phases of a failover, in order. */
export const FAILOVER_PHASES = ['detect', 'approval', 'fence', 'drain', 'promote', 'traffic', 'firstWrite'] as const
/** Duration of each phase, in seconds. */
export type PhaseDurations = Record<(typeof FAILOVER_PHASES)[number], number>

/** The result of moving the primary to the other site. */
export interface SwitchReport {
  group: string
  mode: 'planned' | 'unplanned'
  from: string
  to: string
  epoch: number
  measurement: RecoveryMeasurement
  phases: PhaseDurations
  fence: FenceSummary
  fenceVerified: boolean
  drain: DrainSummary
  promote: PromoteSummary
  /**
   * The data that the failover may have lost.
   *
   * - `isUnknown`: true if the fence was not verified, so that the loss has no upper bound.
   * - `lastCanary`: the time of the last test write that reached the new primary.
   */
  loss: { isZero: boolean; isUnknown?: boolean; lastCanary?: string; text: string }
  firstWrite: FirstWriteSummary
  /** The time until which the old primary was kept closed to clients. Absent if DNS was not changed. */
  dnsCacheExpiresAt?: string
  /** True if the old primary streams from the new one, which only a planned switch attempts. */
  isStandbyStreaming: boolean
  /** The replicas that streamed from the promoted site before the switch. Absent if there were none. */
  replicas?: ReplicaStatus[]
  /** Warnings from the approved plan that may need action now, such as replication slots to recreate. */
  notes?: string[]
}

/** The report of a completed failover. */
export interface FailoverReport extends SwitchReport {
  /**
   * The WAL segment and the recovery point that protect a new primary without a standby. Each is absent unless it was
   * observed.
   */
  protection?: { segment?: string; backup?: string }
  approvals: string[]
  guaranteesLost: string[]
}

/** The memo `unprotected` of a switch: `source` needs a backup that starts after `since` (ISO 8601). */
export interface UnprotectedSource {
  source: string
  since: string
}

/** Writes that the old primary committed but did not replicate before the failover. */
export interface LostWrites {
  /** True if the lost writes could be determined. False if the old primary's WAL is unreadable. */
  known: boolean
  reason?: string
  transactions: number
  tables: { name: string; rows: number; deletes: number }[]
  /** Keys of the repository objects to which the lost rows were exported. */
  exported: string[]
  /** The repository of these objects, and their common prefix. Absent if no rows were exported. */
  location?: { repository: string; prefix: string }
  /** The times (ISO 8601) of the first and the last lost commit. */
  period?: { from: string; to: string }
  bytes: number
  /** Describes the writes that could not be exported. Absent if the export is complete. */
  warnings?: Warning[]
}

/** Says where the exported rows of lost writes are, and how to read them. */
export const describeExport = ({ repository, prefix }: NonNullable<LostWrites['location']>): string =>
  `The repository ${repository} has their rows below ${prefix}, as one CSV file for each table. To read a file: age -d -i IDENTITY_FILE FILE | zstd -d`

/** The input of the activity that records lost writes. `site` is the old primary, and `primary` the new one. */
export interface LostWritesNotice extends Pick<LostWritesRecord, 'group' | 'site' | 'rebuild'> {
  primary: string
  period?: LostWrites['period']
}

/** The report of a completed failback, which first rebuilds the original primary as a standby. */
export interface FailbackReport
  extends Pick<StandbyReport, 'group' | 'methodReason' | 'lostWrites' | 'keptDataDir' | 'seconds'> {
  from: string
  to: string
  method: 'rewind' | 'reclone'
  switch: SwitchReport
  streaming: boolean
  slot: string
  backup?: string
  approvals: string[]
  guaranteesLost: string[]
}

/**
 * The method that rebuilt a standby. `none`: it was already streaming and was not changed. `restart`: no data had to be
 * copied.
 */
export type RebuildMethod = 'none' | 'restart' | 'rewind' | 'reclone'

/** The report of a standby rebuild. */
export interface StandbyReport {
  group: string
  primary: string
  standby: string
  method: RebuildMethod
  methodReason?: string
  /**
   * Writes that the rebuilt site committed as primary but never replicated. Empty if the site was already a standby.
   */
  lostWrites: LostWrites
  /**
   * The path of the rebuilt site's old data directory. The directory is kept only if the lost writes could not be
   * exported completely.
   */
  keptDataDir?: string
  /** Guarantees that the rebuild did not restore, such as synchronous replication. */
  guaranteesLost?: string[]
  seconds: number
}

/** Values of numeric PostgreSQL settings, by name. */
export type SettingValues = Record<string, number>

/** Evidence that another program, such as Patroni, manages a site, and what to do instead of a failover. */
export interface ClusterManagerFinding {
  detail: string
  next: string
}

/** The synchronous replication state of a running site. */
export interface SynchronousState {
  /**
   * The configured `synchronous_standby_names`, also while it is lifted. Empty if commits do not wait for a standby.
   */
  names: string
  /** True while Holdfast overrides the setting, because no standby can confirm commits. */
  isLifted: boolean
  /**
   * The application names under which this site may stream: its site name, the name in its `primary_conninfo`, and its
   * `cluster_name`.
   */
  ownNames: string[]
  /** The connected replication clients. `isOtherSite` marks the client that uses the group's slot. */
  standbys: { name: string; isStreaming: boolean; isOtherSite: boolean }[]
  /**
   * Describes each `synchronous_commit` of the server, a database or a role under which a commit may not wait for a
   * standby's disk.
   */
  exceptions: string[]
  /** The start time of the server, in seconds since 1970. */
  startedAt: string
  /** The end of the WAL on the site's disk. */
  flushedLsn: string
}

/** The state of a primary at the time `at` (ISO 8601), which is stored on the standby's host. */
export interface SynchronousEvidence {
  at: string
  primary: SynchronousState
  standbyStartedAt: string
}

/**
 * The result of connecting to a database port. `no answer` covers dropped packets and missing routes, so it is
 * inconclusive.
 */
export type PortState = 'answers' | 'refused' | 'no answer'

/**
 * Describes what a probe has observed of a site's server, as the rest of a sentence: `is a standby`. The role `down`
 * also covers a server that may only be slow.
 */
export function describeSiteRole(facts: SiteFacts | undefined): string {
  if (!facts?.reachable) return 'is in an unknown state'
  if (facts.role !== 'down') return `is a ${facts.role}`
  if (facts.isReplica && facts.running) return 'has no leader'
  return facts.running ? 'runs, but did not answer' : 'is down'
}

/**
 * The state of one site, as reported by the worker on its host. `reachable` is false if that worker did not answer in
 * time.
 */
export interface SiteFacts {
  reachable: boolean
  running: boolean
  role: 'primary' | 'standby' | 'down'
  reason?: string
  timeline?: number
  lsn?: string
  /** True if a fence blocks the start of the site's PostgreSQL server. */
  isFenced: boolean
  epoch: number
  /** The epoch of the failover that made the site the primary, if Holdfast promoted it. */
  promotedEpoch?: number
  /** Set if the server answers. */
  synchronous?: SynchronousState
  /** The same settings from the configuration files. Set if the server does not answer, but its files can be read. */
  storedSynchronous?: Pick<SynchronousState, 'names' | 'isLifted' | 'exceptions'>
  /** On a standby, the replicas that stream from it. Absent if they could not be listed. */
  replicas?: CascadingReplica[]
  /** On a primary, whether the replicas that it had before its promotion follow it. Absent if it had none. */
  replicaCheck?: ReadinessCheck
  /** On a standby, the last recorded state of its primary. */
  evidence?: SynchronousEvidence
  /** True if the site's pg_wal directory is readable. False after a disk failure, for example. */
  walReadable: boolean
  /** The replication slots on disk. Undefined if they could not be listed. */
  slots?: { name: string; kind: 'logical' | 'physical'; synced: boolean }[]
  /**
   * The limits that a standby must match. `actual` has the values of the running server, or those with which a stopped
   * standby would start. `recorded` comes from the control file: on a standby, it has the primary's values at the
   * replay position.
   */
  settings?: { actual?: SettingValues; recorded?: SettingValues }
  clusterManager?: ClusterManagerFinding
  /**
   * True for a node of a Patroni cluster that follows another node, or is stopped in recovery. Its `role` is `down`.
   */
  isReplica?: boolean
  /** The reasons why Holdfast cannot switch the site's Patroni cluster. */
  patroniProblems?: string[]
  /**
   * For a Patroni cluster: the host that the other facts are from, and the nodes without a worker or without a running
   * server.
   */
  cluster?: { host: string; silentHosts: string[]; stoppedHosts: string[] }
  /**
   * The `wal_level` from the control file. If the level is `logical`, the site may have logical replication consumers.
   */
  walLevel?: string
  /**
   * The `host:port` at which the site's PostgreSQL server accepts connections. Only set if the site's Holdfast worker
   * is unreachable.
   */
  listenAddress?: string
  /** On a standby before an unplanned failover: its observations of the primary. The times are in ISO 8601 format. */
  peer?: { port: PortState; lastProbeAt?: string; lastMessageAt?: string; lastCommitAt?: string }
}
