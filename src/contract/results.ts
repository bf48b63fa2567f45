/** What each workflow ends with: the same for the command line, for a parent workflow and for whoever reads the history. */
import type { PointKind } from '../core/ids.ts'
import type { LogPlan } from '../core/log-expiry.ts'
import type { Omission, ProofDepth } from '../core/records.ts'
import type { SetMember } from '../core/sets.ts'
import type { TransitionPlan } from '../core/transitions.ts'
import type { ErrorCode } from '../core/errors.ts'
import type { FailbackReport, FailoverReport, PairPlan, StandbyReport } from './failover.ts'
import type { PitrTarget, WorkflowType } from './inputs.ts'
import type { Ended } from './messages.ts'
import type { Watch } from './notify.ts'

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
  /** Of the verification that the backup was asked for. */
  proof?: { ok: boolean; depth: string }
  /** Repositories that have a copy of it now. */
  copies?: string[]
  /** Data that retention deleted after this backup, one entry per repository. Absent if nothing was deleted. */
  pruned?: Pruned[]
}

/** Data that one retention run deleted. */
export interface Pruned {
  /** Absent for the source's own repository. */
  repository?: string
  recoveryPoints: { id: string; reason: string }[]
  /** Number of WAL or log segments. */
  segments: number
}

export interface BackupSetResult {
  set: string
  id: string
  members: Pick<SetMember, 'source' | 'barrier' | 'id' | 'problem'>[]
  warnings: string[]
}

export interface VerificationResult {
  ok: boolean
  source: string
  id: string
  depth: ProofDepth
  seconds: number
  /** How many checks there were. */
  assertions: number
  passed: number
  failures: string[]
  /** What a restore would not bring back as it was, also where nothing is lost by that. */
  notes?: string[]
  /** Of the instance that was left running: how to connect, and its name for discardInstance. */
  kept?: string
  instance?: string
  /** Of the copy that was verified. */
  repository?: string
  /** The write error, if the result could not be stored in the repository. The recovery point then keeps its previous state. */
  notRecorded?: { code: ErrorCode; message: string }
  /** Why a replica was used, and that the result was not recorded. */
  warnings?: string[]
}

export interface RestoreReport {
  source: string
  id: string
  target: 'beside' | 'live'
  instance: string
  /** Where the recovery point was taken from, if that is not the source's own repository. */
  repository?: string
  /** The host that a new instance runs on. */
  host?: string
  connection?: string
  /** A command that connects to it, where psql with the connection does not. */
  connect?: string
  database: string
  /** Of the database that was made next to the live one: only that one is swapped in. */
  oid?: string
  bytes: number
  /** Where only these were asked for. */
  tables?: TableBack[]
  safetyBackup?: string
  keptAs?: string
  /** What an operator has to know or to do now. */
  notes?: string[]
  /** What did not come back as it was, and what verifications say against this recovery point, or against newer ones. */
  warnings?: string[]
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

/** A table of a copy, with the command that copies its rows back into the live database. */
export interface TableBack {
  name: string
  rows: number
  copyBack: string
  /** What that command would change, in sentences; only for tables that were asked for. */
  changes?: string[]
}

export interface CopiedTable {
  name: string
  /** The live table that got the rows. */
  target: string
  way: 'recreate' | 'merge' | 'new table'
  /** How many were inserted. */
  rows: number
}

export interface CopyBackResult {
  source: string
  instance: string
  tables: CopiedTable[]
  /** What did not come back. */
  warnings: string[]
}

export interface RecoveryReport {
  source: string
  instance: string
  /** The host that it runs on. */
  host?: string
  /** The recovery point that replay began from. */
  base: string
  /** Where that was taken from, if it is not the source's own repository. */
  repository?: string
  target: PitrTarget
  stoppedAt: ReplayEnd
  connection: string
  database: string
  /** Tables that were asked for. */
  tables: TableBack[]
  notes?: string[]
  /** What was asked for and is not in the copy. */
  warnings?: string[]
  seconds: number
  /** False where the live side could not end its WAL segment: then only what was archived is known. */
  walSwitched: boolean
}

export interface RecoveredMember {
  source: string
  recoveryPoint?: string
  seconds: number
  warnings: string[]
  problem?: string
}

export interface SiteRecoveryResult {
  set: string
  recoverySet: string
  members: RecoveredMember[]
  seconds: number
  warnings: string[]
}

export interface MigrationResult {
  source: string
  schemaVersion: string | number
  run: string
  /** Taken before the migration: the way back. */
  recoveryPoint: string
  proof?: { ok: boolean; depth: string }
  /** The last that the migration printed. */
  said: string
  seconds: number
  warnings: string[]
}

export interface ProjectionResult {
  projection: string
  said: Record<string, unknown>
}

export interface DiscardResult {
  discarded: string
  host?: string
}

export interface CopiesMade {
  /** Data that retention deleted in that repository afterwards. */
  pruned?: Pruned[]
  to: string
  copied: string[]
  /** Of the bytes that were sent. */
  bytes: number
  /** Verified there by this run. */
  proved: number
  passedOver: { id: string; why: string }[]
  /** Of the log that the engine ships, by its archives. */
  logs?: { archive: string; segments: number; bytes: number }[]
  /** So many more were passed over. */
  unnamed: number
}

export interface CopyReport {
  source: string
  copies: CopiesMade[]
  /** What is missing; the next run tries it again. */
  warnings: string[]
}

/** Objects that were moved to another storage class. */
export interface Moved {
  objects: number
  bytes: number
  /** Objects under a lock, which stay in their class until it ends. */
  locked: number
  /** Objects that are not what the manifest says: left as they are, for a verification to look at. */
  unlike?: { objects: number; first: string }
}

/** WAL from before the recoverable window. */
export interface ArchiveExpiry {
  segments: number
  bytes: number
  /** Why nothing may be deleted; `unhealthy` where waiting does not help. */
  left?: string
  unhealthy?: true
}

/** The engine's own snapshots, where the source is. */
export interface SnapshotExpiry {
  removed: number
  /** Old enough, and kept because no good recovery point has their content. */
  unproved: number
}

export interface RetentionReport {
  source: string
  /** Where these recovery points are, if that is not the source's own repository. */
  repository?: string
  keep: { id: string; reasons: string[] }[]
  delete: { id: string; reason: string; label?: string }[]
  /** Still under object lock. */
  locked: string[]
  /** Held since the plan was made: not deleted. */
  held: string[]
  /** Recovery points whose last verification failed: nothing of the source is deleted while there is one. */
  failed?: string[]
  /** Not deleted: the engine's backups that need them, by their labels, belong to no recovery point. */
  needed?: { id: string; by: string[] }[]
  /** Old enough for another storage class, and those that stay in theirs all the same. */
  move?: TransitionPlan['move']
  stay?: TransitionPlan['stay']
  moved?: Moved
  /** The span of which every moment stays recoverable; WAL from before it may be deleted. */
  pitrWindow?: string
  archive?: ArchiveExpiry
  /** Archives of `holdfast wal-push` that have a rule, and what is deleted from each. */
  keepLogs?: { archive: string; keep: string }[]
  logs?: LogPlan[]
  /** How long the engine's own snapshots stay where the source is. */
  keepSnapshots?: string
  snapshots?: SnapshotExpiry
}

export interface ImportedBackup {
  /** Absent in a dry run. */
  id?: string
  from: string
  kind: PointKind
  createdAt: string
  sizeBytes: number
  warnings: string[]
}

export interface AdoptResult {
  source: string
  dryRun: boolean
  adopted: ImportedBackup[]
  /** Those that are recovery points already. */
  already: number
  /** Backups for the next run. */
  more: number
  /** What is not a backup of this source, and why; `broken` where it was meant as one. */
  left: { from: string; why: string; broken: boolean }[]
  leftCount: number
  brokenCount: number
}

/** The oldest recovery point that could be opened, and how much of it was read. */
export interface OldestOpened {
  /** Absent where nothing there is encrypted by Holdfast and can be read. */
  point?: string
  part?: string
  /** Its whole content, or its first bytes where it is large. */
  looked?: 'whole' | 'beginning'
  /** So many recovery points were passed over, because they have to be retrieved from an archive first. */
  archived?: number
}

export interface KeyCheck extends OldestOpened {
  source: string
  /** The same of each repository that has copies of the source: there may be older ones. */
  copies?: ({ repository: string } & OldestOpened)[]
}

export interface RotationReport {
  source: string
  /** Who can open every recovery point now, or could. */
  recipients: string[]
  points: number
  /** How many were given headers for them, or would be, wherever they are; and the first of them. */
  rotated: number
  ids: string[]
  /** Recipients that are no longer configured and can still open recovery points, each with how many. */
  former: Record<string, number>
  /** Recovery points that this worker's identity does not open, that are damaged or in an archive: left as they are. */
  problems: { id: string; repository?: string; code: string; message: string }[]
  /** Where retrieval is wanted: what has to be retrieved before it can be rotated, with its storage class. */
  frozen?: { id: string; repository?: string; archived: string }[]
}

export interface WorkflowResults {
  backup: BackupResult & Ended
  backupWhenDue: { due: boolean; detail: string; backup?: string }
  backupSet: BackupSetResult & Ended
  verifyRestore: VerificationResult & Ended
  restore: RestoreReport & Ended
  pointInTimeRecovery: RecoveryReport & Ended
  copyBack: CopyBackResult & Ended
  recoverSite: SiteRecoveryResult & Ended
  rebuildProjection: ProjectionResult & Ended
  migrate: MigrationResult & Ended
  discardInstance: DiscardResult
  failover: FailoverReport & Ended
  failback: FailbackReport & Ended
  rebuildStandby: StandbyReport & Ended
  evaluateReadiness: PairPlan & { ready: boolean }
  copyPoints: CopyReport & Ended
  /** One for each source. */
  retention: RetentionReport[]
  deleteRecoveryPoint: RetentionReport & Ended
  holdRecoveryPoint: { source: string; recoveryPoint: string; held: boolean }
  adopt: AdoptResult & Ended
  rotateKeys: { sources: RotationReport[] } & Ended
  checkKeys: { sources: KeyCheck[] } & Ended
  notify: Watch & Pick<Ended, 'outcome'>
  walSwitch: { segment: string }
}

/** Each workflow type has its result. */
export type WorkflowResult<T extends WorkflowType> = WorkflowResults[T]
