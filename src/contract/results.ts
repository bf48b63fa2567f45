/** Result types of the workflows, shared by the CLI, parent workflows and readers of the workflow history. */
import type { PointKind } from '../core/ids.ts'
import type { Omission, VerificationDepth } from '../core/records.ts'
import type { SetMember } from '../core/sets.ts'
import type { TransitionPlan } from '../core/storage-classes.ts'
import type { ErrorCode } from '../core/errors.ts'
import type { FailbackReport, FailoverReport, FailoverPlan, StandbyReport } from './failover.ts'
import type { PitrTarget, WorkflowType } from './inputs.ts'
import type { RunCompletion } from './messages.ts'
import type { NotifyState } from './notify.ts'
import type { WalPruneReport } from '../core/wal-retention.ts'

/** The result of one backup. */
export interface BackupResult {
  source: string
  id: string
  driver: string
  kind: string
  sizeBytes: number
  storedBytes: number
  seconds: number
  warnings: string[]
  /** Data of the source that the backup does not contain. */
  omissions?: Omission[]
  /** Advice from the preflight that does not degrade the run. */
  notes?: string[]
  /** The result of the verification, if one was requested with the backup. */
  verification?: { ok: boolean; depth: string }
  /** The repositories that now have a replica of the recovery point. */
  replicas?: string[]
  /** Data that retention deleted after this backup, one entry per repository. Absent if nothing was deleted. */
  pruned?: PruneSummary[]
}

/** Data that one retention run deleted. */
export interface PruneSummary {
  /** Absent for the source's own repository. */
  repository?: string
  recoveryPoints: { id: string; reason: string }[]
  /** Number of WAL or log segments. */
  segments: number
}

/** The result of backing up a recovery set. */
export interface BackupSetResult {
  set: string
  id: string
  members: Pick<SetMember, 'source' | 'barrier' | 'id' | 'problem'>[]
  warnings: string[]
}

/** The result of verifying one recovery point. */
export interface VerificationResult {
  ok: boolean
  source: string
  id: string
  depth: VerificationDepth
  seconds: number
  /** Total number of checks. */
  checks: number
  passed: number
  failures: string[]
  /** Known differences between a restore and the source, including harmless differences. */
  notes?: string[]
  /** Set if the restored instance was left running: how to connect to it. `instance` is its name for `discardInstance`. */
  kept?: string
  instance?: string
  /** The replica repository, if a replica was verified. */
  repository?: string
  /** The write error, if the result could not be stored in the repository. The recovery point then keeps its previous state. */
  notRecorded?: { code: ErrorCode; message: string }
  /** Why a replica was used, and that the result was not recorded. */
  warnings?: string[]
}

/** The fields that the reports of a restore and of a point-in-time recovery share. */
interface InstanceReport {
  source: string
  instance: string
  /** The repository that the recovery point was read from, if it is not the source's own. */
  repository?: string
  /** The host that a new instance runs on. */
  host?: string
  database: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /** Data that was not restored exactly and, for a restore, failed verifications of this recovery point or of newer ones. */
  warnings?: string[]
}

/** The result of a restore to a new instance (`new-instance`) or in place (`in-place`). */
export interface RestoreReport extends InstanceReport {
  id: string
  target: 'new-instance' | 'in-place'
  connection?: string
  /** The command that connects to the instance, if it is not `psql` with `connection`. */
  connect?: string
  bytes: number
  /** Set if the restore was limited to these tables. */
  tables?: RestoredTable[]
  safetyBackup?: string
  keptAs?: string
}

/** Where replay stopped, for engines that replay a log. */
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
  /** Describes what that command would change. Only set for tables that were requested. */
  changes?: string[]
}

export interface CopiedTable {
  name: string
  /** The live table that received the rows. */
  target: string
  way: 'recreate' | 'merge' | 'new table'
  /** Number of inserted rows. */
  rows: number
}

/** The result of copying tables from a restored instance into the live database. */
export interface CopyBackResult {
  source: string
  instance: string
  tables: CopiedTable[]
  /** Warnings about data that was not copied back. */
  warnings: string[]
}

/** The result of a point-in-time recovery. */
export interface RecoveryReport extends InstanceReport {
  /** The recovery point from which replay started. */
  base: string
  target: PitrTarget
  stoppedAt: ReplayEnd
  connection: string
  /** The requested tables. */
  tables: RestoredTable[]
  seconds: number
  /** False if the live server could not switch its WAL segment. The recovery then used only WAL that was already archived. */
  walSwitched: boolean
}

/** The result for one source of a site recovery. `problem` is set if its restore failed. */
export interface RecoveredMember {
  source: string
  recoveryPoint?: string
  seconds: number
  warnings: string[]
  problem?: string
}

/** The result of restoring a whole recovery set. */
export interface SiteRecoveryResult {
  set: string
  recoverySet: string
  members: RecoveredMember[]
  seconds: number
  warnings: string[]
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
  warnings: string[]
}

export interface ProjectionResult {
  projection: string
  response: Record<string, unknown>
}

/** The result of removing a restored instance. */
export interface DiscardResult {
  discarded: string
  host?: string
}

/** The result of replication to one repository. */
export interface ReplicationSummary {
  /** Data that retention deleted in that repository afterwards. */
  pruned?: PruneSummary[]
  to: string
  copied: string[]
  /** Number of bytes transferred. */
  bytes: number
  /** Number of replicas that this run verified. */
  verified: number
  skipped: { id: string; why: string }[]
  /** The replicated log segments, one entry per archive. */
  logs?: { archive: string; segments: number; bytes: number }[]
  /** Number of skipped recovery points that `skipped` does not list. */
  unlistedSkips: number
}

/** The result of replicating one source to its replica repositories. */
export interface ReplicationReport {
  source: string
  replicas: ReplicationSummary[]
  /** Warnings about data that was not replicated. The next run retries it. */
  warnings: string[]
}

/** Objects that were moved to another storage class. */
export interface TransitionSummary {
  objects: number
  bytes: number
  /** Number of objects that stay in their storage class until their object lock expires. */
  locked: number
  /** Objects that do not match their manifest. They are left unchanged, so that a verification can inspect them. */
  mismatched?: { objects: number; first: string }
}

/** The result of pruning the WAL that is older than the recovery window. */
export interface ArchiveExpiry {
  segments: number
  bytes: number
  /** The reason why nothing can be pruned. `unhealthy` is set if waiting will not resolve it. */
  skipReason?: string
  unhealthy?: true
}

/** The result of pruning the snapshots that an engine keeps on the source host. */
export interface SnapshotExpiry {
  removed: number
  /** Number of expired snapshots that are kept because no verified recovery point has their content. */
  unverified: number
}

/** The plan and result of retention for one source in one repository. */
export interface RetentionReport {
  source: string
  /** The repository, if it is not the source's own. */
  repository?: string
  keep: { id: string; reasons: string[] }[]
  delete: { id: string; reason: string; label?: string }[]
  /** Recovery points that were not deleted because of an object lock. */
  locked: string[]
  /** Recovery points that were not deleted because they were put on hold after planning. */
  held: string[]
  /** Recovery points with a failed verification that no later, equally deep one has cleared. They block all deletions of the source. */
  failed?: string[]
  /** Recovery points that were not deleted because engine backups without a recovery point depend on them. `by` has their labels. */
  needed?: { id: string; by: string[] }[]
  /** Recovery points that are old enough for another storage class are listed in `move`, or in `stay` if they must remain readable. */
  move?: TransitionPlan['move']
  stay?: TransitionPlan['stay']
  moved?: TransitionSummary
  /** The recovery window, such as `7d`. Older WAL may be pruned. */
  pitrWindow?: string
  archive?: ArchiveExpiry
  /** The `holdfast wal push` archives that have a retention period. `logs` has the pruning plan of each. */
  walRetention?: { archive: string; keep: string }[]
  logs?: WalPruneReport[]
  /** The retention period of the engine's snapshots on the source host. */
  keepSnapshots?: string
  snapshots?: SnapshotExpiry
}

/** An existing backup that was imported as a recovery point, or would be in a dry run. */
export interface ImportedBackup {
  /** Absent in a dry run. */
  id?: string
  from: string
  kind: PointKind
  createdAt: string
  sizeBytes: number
  warnings: string[]
}

/** The result of importing existing backups. */
export interface ImportResult {
  source: string
  dryRun: boolean
  imported: ImportedBackup[]
  /** Number of backups that were imported earlier. */
  already: number
  /** Number of backups that remain for the next run. */
  more: number
  /** Skipped items with the reason. `broken` is true for a damaged backup, and false for an item that is not a backup of this source. */
  skipped: { from: string; why: string; broken: boolean }[]
  skippedCount: number
  brokenCount: number
}

/** The oldest recovery point that a key check decrypted, and how much of it was read. */
export interface DecryptionCheck {
  /** Absent if the repository has no readable recovery point that Holdfast encrypted. */
  point?: string
  part?: string
  /** Whether the whole artifact was read or, if it is large, only its beginning. */
  extent?: 'whole' | 'beginning'
  /** Number of recovery points that were skipped because they are in an archive storage class. */
  archived?: number
}

/** The result of the key check for one source. */
export interface KeyCheck extends DecryptionCheck {
  source: string
  /** The result for each replica repository, which may have older recovery points. */
  replicas?: ({ repository: string } & DecryptionCheck)[]
}

/** The result of key rotation for one source. */
export interface RotationReport {
  source: string
  /** The configured recipients, for which the recovery points are rotated. */
  recipients: string[]
  points: number
  /** Number of recovery points in all repositories that received new headers, or would in a dry run. `ids` lists the first ones. */
  rotated: number
  ids: string[]
  /** Recipients that are no longer configured, each with the number of recovery points that it can still decrypt. */
  former: Record<string, number>
  /** Recovery points that were not rotated because they are damaged, archived, or cannot be decrypted with this worker's identity. */
  problems: { id: string; repository?: string; code: string; message: string }[]
  /** If retrieval was requested: the recovery points to retrieve before rotation, with their storage class. */
  toRetrieve?: { id: string; repository?: string; archived: string }[]
}

/** The result type of each workflow, by workflow type. */
export interface WorkflowResults {
  backup: BackupResult & RunCompletion
  backupWhenDue: { due: boolean; detail: string; backup?: string }
  backupSet: BackupSetResult & RunCompletion
  verifyRestore: VerificationResult & RunCompletion
  restore: RestoreReport & RunCompletion
  pointInTimeRecovery: RecoveryReport & RunCompletion
  copyBack: CopyBackResult & RunCompletion
  recoverSite: SiteRecoveryResult & RunCompletion
  rebuildProjection: ProjectionResult & RunCompletion
  migrate: MigrationResult & RunCompletion
  discardInstance: DiscardResult
  failover: FailoverReport & RunCompletion
  failback: FailbackReport & RunCompletion
  rebuildStandby: StandbyReport & RunCompletion
  evaluateReadiness: FailoverPlan & { ready: boolean }
  replicate: ReplicationReport & RunCompletion
  /** One report per source. */
  retention: RetentionReport[]
  deleteRecoveryPoint: RetentionReport & RunCompletion
  holdRecoveryPoint: { source: string; recoveryPoint: string; held: boolean }
  importBackups: ImportResult & RunCompletion
  rotateKeys: { sources: RotationReport[] } & RunCompletion
  checkKeys: { sources: KeyCheck[] } & RunCompletion
  notify: NotifyState & Pick<RunCompletion, 'outcome'>
  walSwitch: { segment: string }
}

/** The result of the workflow type `T`. */
export type WorkflowResult<T extends WorkflowType> = WorkflowResults[T]
