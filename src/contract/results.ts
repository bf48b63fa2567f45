/** Result types of the workflows, shared by the CLI, parent workflows and readers of the workflow history. */
import type { ProjectionResult } from './projection.ts'
import type { UndoneTransaction } from './undo.ts'
import type { PointKind } from '../core/points/ids.ts'
import type { RecoveryMeasurement } from '../core/measurement.ts'
import type { Omission, VerificationDepth } from '../core/records/schemas.ts'
import type { SetMember } from '../core/points/sets.ts'
import type { TransitionPlan } from '../core/retention/storage-classes.ts'
import type { ErrorCode } from '../core/errors.ts'
import type { DrillReport } from './drills.ts'
import type { FailbackReport, FailoverReport, FailoverPlan, StandbyReport } from './failover.ts'
import type { PitrTarget, WorkflowType } from './inputs.ts'
import type { RunCompletion } from './updates-and-signals.ts'
import type { NotifyState } from './notify.ts'
import type { WalPruneReport } from '../core/wal/wal-retention.ts'
import type { WalReplay } from '../core/wal/wal-replay.ts'
import type { Warning } from '../core/warnings.ts'
import type { WarmStandbyPromotion, WarmStandbyUpdate } from './warm-standby.ts'
import type { RepositoryCheck } from './repository-check.ts'

/** The result of one backup. */
export interface BackupResult {
  source: string
  id: string
  driver: string
  kind: string
  sizeBytes: number
  /** The bytes that this backup added to the repository. Data that it shares with `parents` is not counted. */
  storedBytes: number
  /** The recovery points that a restore also reads, oldest first. A delta has one: its full backup. */
  parents?: string[]
  seconds: number
  warnings: Warning[]
  /** Data of the source that the backup does not contain. */
  omissions?: Omission[]
  /**
   * Advice from the checks before the backup, and the notes of its verification. Unlike warnings, notes do not degrade
   * the run.
   */
  notes?: string[]
  /** The result of the verification, if one was requested with the backup and the worker was able to check the data. */
  verification?: { ok: boolean; depth: string }
  /**
   * The replica repository that has the recovery point `id`, if the source's own repository did not receive the backup.
   */
  repository?: string
  /**
   * Every repository that has the backup, starting with the repository of `id`. Each pgBackRest repository has a
   * recovery point of its own.
   */
  storedIn: { repository: string; id: string }[]
  /** The repositories that now have a replica of the recovery point. */
  replicas?: string[]
  /** Data that retention deleted after this backup, one entry per repository. Absent if nothing was deleted. */
  pruned?: PruneSummary[]
}

/** Data that one retention run deleted. */
export interface PruneSummary {
  /** The replica repository that was pruned. Absent for the source's own repository. */
  repository?: string
  recoveryPoints: { id: string; reason: string }[]
  /** Number of deleted recovery points that were left out of `recoveryPoints` to keep the result small. */
  unlisted?: number
  /** Number of deleted WAL segments. */
  segments: number
}

/** The result of backing up a set of sources together. */
export interface BackupSetResult {
  set: string
  id: string
  members: Pick<SetMember, 'source' | 'barrier' | 'id' | 'problem'>[]
  warnings: Warning[]
}

/** The result of verifying one recovery point. */
export interface VerificationResult {
  ok: boolean
  source: string
  id: string
  depth: VerificationDepth
  seconds: number
  /** The name of the host that ran the verification. */
  location?: string
  /** Total number of checks. */
  checks: number
  passed: number
  failures: string[]
  /** The tables of a dump whose values have changed in the load, as SQL names. At most 20. */
  changedTables?: string[]
  /** Known differences between a restore and the source, including harmless differences. */
  notes?: string[]
  /** The connection string of the restored database server. Set only if that server was left running. */
  connection?: string
  instance?: string
  /** The replay of the archived WAL that followed the verification of a base backup, if any. */
  walReplay?: WalReplay
  /** The replica repository, if a replica was verified. */
  repository?: string
  /**
   * The error that prevented storing the verification result in the repository. The recovery point then keeps its
   * previous verification state.
   */
  notRecorded?: { code: ErrorCode; message: string }
  /** Warnings about the verification, such as a fallback to a replica or a result that could not be stored. */
  warnings?: Warning[]
}

/**
 * The views, foreign keys and other objects that were dropped with restored tables, and that the live database lacks.
 */
export interface LostDependents {
  /** Their names in dependency order, such as `view public.totals`. */
  dependents?: string[]
  /**
   * The script that creates them with their owners and privileges. It is not stored in the audit log, which is not
   * encrypted.
   */
  dependentsSql?: string
}

/** The fields that the reports of a restore and of a point-in-time recovery share. */
interface InstanceReport extends LostDependents {
  source: string
  instance: string
  /** The replica repository that the recovery point was read from. Absent for the source's own repository. */
  repository?: string
  /** The host that a new instance runs on. */
  host?: string
  /** When a new instance is removed unless it is kept (ISO 8601). Absent if it never expires. */
  expiresAt?: string
  /** The folder that the user chose to restore into. It is not removed with the instance. */
  destination?: string
  database: string
  /**
   * The shell command that connects to a new instance. If absent, use `psql` with the connection string in
   * `connection`.
   */
  connect?: string
  /** True if the instance of a preview has no server, so that no client can connect until `keepInstance` starts one. */
  isServerStopped?: boolean
  /** The time up to which the restored data has the writes of the source (ISO 8601). Absent if it is unknown. */
  dataTime?: string
  /** The SQL names of the columns that a copy-back would revert. */
  revert?: string[]
  /** Set if the instance has the state just before this transaction. `id` is then no stored recovery point. */
  undo?: UndoneTransaction
  /** The time (ISO 8601) after which rows may have been written and lost that the preview cannot count. */
  unknownAfter?: string
  /** The tables and partitions of which only the rows that the repair needs were loaded. */
  partialTables?: string[]
  /** The folder on the worker that has sample rows. The rows themselves are never part of a result. */
  samplesDir?: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /**
   * Warnings about data that was not restored exactly. A restore also warns if this recovery point or a newer one
   * failed verification.
   */
  warnings?: Warning[]
}

/**
 * The result of a restore to a new instance (`new-instance`), in place (`in-place`) or to a named server (`server`).
 */
export interface RestoreReport extends InstanceReport {
  id: string
  target: 'new-instance' | 'in-place' | 'server'
  /** The name of the server that has the copy. */
  server?: string
  connection?: string
  bytes: number
  /** The restored tables, if the user requested specific tables. */
  tables?: RestoredTable[]
  /** Set after a point-in-time recovery. */
  stoppedAt?: ReplayEnd
  safetyBackup?: string
  /** The ID of the backup after a restore in place. Absent if it failed or still runs. */
  closingBackup?: string
  keptAs?: string
}

/** The position at which WAL replay stopped during a recovery. */
export interface ReplayEnd {
  lsn?: string
  time?: string
  xid?: string
  sequence?: string
  timeline?: number
  paused: boolean
}

/** A table in a restored instance, with the command that copies its rows back into the live database. */
export interface RestoredTable {
  name: string
  rows: number
  copyBack: string
  /**
   * Row counts: the rows of the backup that the live table has `lost`, the lost rows that a copy-back would restore,
   * and the rows that it leaves alone because they were `edited` since. Absent if the rows were not compared.
   */
  counts?: { lost: number; restored: number; edited: number }
  /** Replaces `counts` if changes are undone row by row. */
  rowChanges?: RowChanges
  /** True if the table only got inserts, and stays as it is unless the user names it. */
  isLeftOut?: true
  /** True if no foreign key connects the table to the others of the repair. */
  isUnconnected?: true
  /** Sentences about a copy-back of this table, besides its counts. */
  changes?: string[]
  /** The triggers of the live table that a copy-back would fire. */
  triggers?: string[]
  /** True if a copy-back would change nothing. */
  isUnchanged?: true
  /** Set if the user did not request the table, but it lost rows together with the table of this name. */
  lostWith?: string
}

/** The rows that return, get old values back or are removed, and those with a conflict. A row can be in two numbers. */
export type RowChanges = Record<'returned' | 'reverted' | 'removed' | 'conflicts', number>

export interface CopiedTable {
  name: string
  /** The live table that received the rows. */
  target: string
  method: 'recreate' | 'merge' | 'new table' | 'undo'
  /** The number of written or removed rows. */
  rows: number
  rowChanges?: RowChanges
}

/** The result of copying tables from a restored instance into the live database. */
export interface CopyBackResult extends LostDependents {
  source: string
  instance: string
  tables: CopiedTable[]
  /** The tables that lost rows together with the copied tables, and were not copied. */
  relatedTables?: string[]
  /** The names of the dependent objects that were recreated. */
  createdDependents?: string[]
  /** The number of large objects that were restored. */
  largeObjects?: number
  /** True if the copy-back changed a table of the application, or its dependent objects. */
  isRepair?: true
  /** True if the instance has nothing more to copy back. */
  isComplete?: true
  /** True if the instance was then removed. It is not removed if it was kept or changed, or has a client. */
  isInstanceRemoved?: true
  /** As in the report of the restore. */
  unknownAfter?: string
  /** The folder on the worker that lists the conflicts. */
  samplesDir?: string
  /** The file on the worker that has the repair as SQL. It is removed with the instance. If set, nothing was copied. */
  scriptPath?: string
  /** True if nothing was done, because live rows would change. The workflow never returns this. */
  needsConfirmation?: true
  /** The ID of the backup before live rows were changed or removed. */
  safetyBackup?: string
  /** The ID of the backup after the repair. Absent if it failed or still runs. */
  closingBackup?: string
  notes?: string[]
  /** Warnings about data that was not copied back. */
  warnings: Warning[]
}

/** The result of a point-in-time recovery. */
export interface RecoveryReport extends InstanceReport {
  /** The recovery point from which replay started. */
  base: string
  target: PitrTarget
  stoppedAt: ReplayEnd
  connection: string
  /** The restored tables that the user requested. */
  tables: RestoredTable[]
  seconds: number
  /**
   * True if the live server was made to finish its current WAL segment, so that the latest changes could be archived
   * and recovered. If false, the recovery used only WAL that was already archived.
   */
  walSwitched: boolean
}

/**
 * The result of restoring one source of a set after a total loss. `problem` is the error message if the restore failed.
 */
export interface RecoveredMember {
  source: string
  recoveryPoint?: string
  seconds: number
  measurement?: RecoveryMeasurement
  warnings: Warning[]
  problem?: string
}

/** The result of restoring all sources of a set after a total loss. */
export interface SiteRecoveryResult {
  set: string
  recoverySet: string
  members: RecoveredMember[]
  seconds: number
  warnings: Warning[]
}

/** The result of a schema migration. */
export interface MigrationResult {
  source: string
  schemaVersion: string | number
  run: string
  /** The recovery point that was taken before the migration, for a rollback. */
  recoveryPoint: string
  verification?: { ok: boolean; depth: string }
  /** The end of the migration command's output. */
  output: string
  seconds: number
  warnings: Warning[]
}

/** The result of removing a restored instance. */
export interface DiscardResult {
  discarded: string
  host?: string
}

/** The result of replication to one repository. */
export interface ReplicationSummary {
  /** Data that retention deleted in the replica repository after the replication. */
  pruned?: PruneSummary[]
  to: string
  replicated: string[]
  /**
   * IDs of the backups that went to this repository during an outage, and were now copied to the source's own
   * repository.
   */
  returned?: string[]
  /** Number of bytes transferred. */
  bytes: number
  /** Number of replicas that this run verified. */
  verified: number
  skipped: { id: string; reason: string }[]
  /** The replicated WAL segments, one entry per archive. */
  walArchives?: { archive: string; segments: number; bytes: number }[]
  /** Number of skipped recovery points that were left out of the `skipped` list to keep the result small. */
  unlistedSkips: number
}

/** The result of replicating one source to its replica repositories. */
export interface ReplicationReport {
  source: string
  replicas: ReplicationSummary[]
  /** Warnings about data that was not replicated. The next run retries the replication. */
  warnings: Warning[]
}

/** The result of moving objects to another storage class. */
export interface TransitionSummary {
  objects: number
  bytes: number
  /** Number of objects that cannot be moved to another storage class until their object lock expires. */
  locked: number
  /**
   * The number of objects that do not match their manifest, and the first such object. These objects are not moved, so
   * that a verification can inspect them.
   */
  mismatched?: { objects: number; first: string }
}

/** The result of pruning the WAL that is older than the recovery window. */
export interface ArchiveExpiry {
  segments: number
  bytes: number
  /** The reason why no WAL can be pruned. `unhealthy` is set if the cause will not go away by itself. */
  skipReason?: string
  unhealthy?: true
}

/** The state of one pgBackRest repository after a WAL switch. */
export interface WalCatchUp {
  repository: string
  /** The number of WAL files that the repository had missed, and has now received from another repository. */
  copied: number
  /** Set if the repository may still lack WAL, for example because it is unreachable. */
  problem?: string
}

/** The result of pruning the snapshots that a database engine keeps on the source host. */
export interface SnapshotExpiry {
  removed: number
  /**
   * Number of snapshots that are past their retention period, but were kept because no verified backup of them exists.
   */
  unverified: number
}

/** The plan and result of retention for one source in one repository. */
export interface RetentionReport {
  source: string
  /** The replica repository that the report is about. Absent for the source's own repository. */
  repository?: string
  /** The source's own repository at the time of planning. Absent for a replica. */
  ownRepository?: string
  /** The host whose worker deletes, if the configuration names one. */
  pruneHost?: string
  /** The number of entries that were left out of each list of recovery points. A list has only its newest entries. */
  unlisted?: Partial<
    Record<
      'keep' | 'delete' | 'locked' | 'held' | 'failed' | 'withDependents' | 'transitions' | 'skippedTransitions',
      number
    >
  >
  /**
   * The expired recovery points that are left for a later batch or run: their number, and the recovery point that
   * precedes them.
   */
  postponed?: { count: number; after: { id: string; createdAt: string } }
  keep: { id: string; reasons: string[] }[]
  delete: { id: string; reason: string; label?: string }[]
  /** Recovery points that were not deleted because of an object lock. */
  locked: string[]
  /** Recovery points that were not deleted because a hold was placed on them after the deletion was planned. */
  held: string[]
  /**
   * IDs of the recovery points that failed verification. A failure suspends all deletions for the source, until a later
   * verification passes at the same or a greater depth.
   */
  failed?: string[]
  /** Says why expired recovery points are kept after a gap in the backups, or after Temporal has lost its state. */
  suspended?: string
  /** Recovery points that were kept because pgBackRest backups taken outside Holdfast (`dependents`) depend on them. */
  withDependents?: { id: string; dependents: string[] }[]
  /** The recovery points to move to another storage class. */
  transitions?: TransitionPlan['transitions']
  /** Recovery points that are old enough for an archive storage class, but must remain readable without retrieval. */
  skippedTransitions?: TransitionPlan['skippedTransitions']
  transitioned?: TransitionSummary
  /** The length of the point-in-time recovery window, such as `7d`. Older WAL may be pruned. */
  pitrWindow?: string
  archive?: ArchiveExpiry
  /**
   * How long WAL is kept in each archive that `holdfast wal push` writes to. Archives without a retention period are
   * omitted.
   */
  walRetention?: { archive: string; keep: string }[]
  walArchives?: WalPruneReport[]
  /** How long the database's own snapshot files are kept on the database host, such as `7d`. */
  keepSnapshots?: string
  snapshots?: SnapshotExpiry
}

/** An existing backup that was imported as a recovery point, or would be in a dry run. */
export interface ImportedBackup {
  /** The ID of the new recovery point. Absent in a dry run. */
  id?: string
  from: string
  kind: PointKind
  createdAt: string
  sizeBytes: number
  warnings: Warning[]
}

/** The result of importing existing backups. */
export interface ImportResult {
  source: string
  dryRun: boolean
  imported: ImportedBackup[]
  /** Number of backups that were imported earlier. */
  alreadyImported: number
  /** Number of backups that are left for the next import run. */
  remaining: number
  /**
   * Skipped items with the reason. `damaged` is true for a damaged backup, and false for an item that is not a backup
   * of this source.
   */
  skipped: { from: string; reason: string; damaged: boolean }[]
  skippedCount: number
  damagedCount: number
}

/** The result of test-decrypting the oldest recovery point in one repository. */
export interface DecryptionCheck {
  /**
   * The ID of the decrypted recovery point. Absent if the repository has no readable recovery point that Holdfast
   * encrypted.
   */
  point?: string
  part?: string
  /** Whether the check decrypted the whole backup file, or only its beginning because the file is large. */
  extent?: 'whole' | 'beginning'
  /** Number of recovery points that were skipped because they are in an archive storage class. */
  archived?: number
}

/** The result of checking that the recovery points of one source can still be decrypted. */
export interface KeyCheck extends DecryptionCheck {
  source: string
  /** The result for each replica repository, which may have older recovery points. */
  replicas?: ({ repository: string } & DecryptionCheck)[]
}

/** The result of key rotation for one source. */
export interface RotationReport {
  source: string
  /** The configured age recipients (public keys). After the rotation, each of them can decrypt the recovery points. */
  recipients: string[]
  points: number
  /**
   * Number of recovery points, across all repositories, whose data keys were re-encrypted for the configured public
   * keys. In a dry run, the number that would be re-encrypted.
   */
  rotated: number
  ids: string[]
  /**
   * Maps each public key that is no longer configured to the number of recovery points that its private key can still
   * decrypt.
   */
  formerRecipients: Record<string, number>
  /**
   * Recovery points that were not rotated because they are damaged, archived, or cannot be decrypted with this worker's
   * identity.
   */
  problems: { id: string; repository?: string; code: string; message: string }[]
  /**
   * Recovery points that must be retrieved from cold storage, such as S3 Glacier, before their keys can be rotated.
   * Present only if the rotation was started with the `retrieve` option. In each entry, `archived` is the storage
   * class.
   */
  toRetrieve?: { id: string; repository?: string; archived: string }[]
}

/** The completion of a restore, with its recovery time and data loss. */
type RestoreCompletion = RunCompletion & { measurement: RecoveryMeasurement }

/** The result type of each workflow, by workflow type. */
export interface WorkflowResults {
  backup: BackupResult & RunCompletion
  backupWhenDue: { due: boolean; detail: string; backup?: string }
  backupSet: BackupSetResult & RunCompletion
  verifyRestore: VerificationResult & RunCompletion
  restore: RestoreReport & RestoreCompletion
  pointInTimeRecovery: RecoveryReport & RestoreCompletion
  copyBack: CopyBackResult & RunCompletion
  recoverSite: SiteRecoveryResult & RestoreCompletion
  rebuildProjection: ProjectionResult & RunCompletion
  migrate: MigrationResult & RunCompletion
  discardInstance: DiscardResult
  keepInstance: { source: string; instance: string; host?: string; connect?: string } & RunCompletion
  dropKeptDatabase: { source: string; database: string } & RunCompletion
  updateWarmStandby: WarmStandbyUpdate & Pick<RunCompletion, 'outcome'>
  promoteWarmStandby: WarmStandbyPromotion & RestoreCompletion
  failover: FailoverReport & RunCompletion
  failback: FailbackReport & RunCompletion
  rebuildStandby: StandbyReport & RunCompletion
  evaluateReadiness: FailoverPlan & { ready: boolean }
  /** `runId` is Temporal's run ID, which identifies the report. */
  drill: DrillReport & { runId: string; warnings?: Warning[] } & RunCompletion
  replicate: ReplicationReport & RunCompletion
  /** The result of the retention workflow: one report per source. */
  retention: RetentionReport[]
  deleteRecoveryPoint: RetentionReport & RunCompletion
  holdRecoveryPoint: {
    source: string
    recoveryPoint: string
    repository?: string
    held: boolean
    acceptShrink?: true
  } & RunCompletion
  importBackups: ImportResult & RunCompletion
  rotateKeys: { sources: RotationReport[] } & RunCompletion
  checkKeys: { sources: KeyCheck[] } & RunCompletion
  checkRepository: { repositories: RepositoryCheck[]; warnings: Warning[] } & RunCompletion
  notify: NotifyState & Pick<RunCompletion, 'outcome'>
  walSwitch: { segment: string; repositories?: WalCatchUp[]; warnings?: Warning[] }
}

/** The result of the workflow type `T`. */
export type WorkflowResult<T extends WorkflowType> = WorkflowResults[T]
