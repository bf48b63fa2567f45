/**
 * The interface that every source driver implements. test/conformance/driver.ts tests each driver against it.
 *
 * A driver does not depend on Temporal, the repository layout or the location of the configuration file.
 */
import type { Readable } from 'node:stream'
import type { ArchiveExpiry, SnapshotExpiry } from '../contract/results.ts'
import type { Artifact, VerificationCheck, DatabaseContent, Inventory, Manifest, Omission, EngineBackupReference } from '../core/records.ts'
import type { PointKind } from '../core/ids.ts'
import type { EntryGap } from '../core/log-segments.ts'
import type { RecoveryWindows } from '../core/pitr-plan.ts'
import type { Command } from '../process/command.ts'
import type { ArchivedWalFile } from '../repository/wal/list.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'

/** A progress report for the operator. */
export interface Progress {
  phase: string
  bytes?: number
  parts?: number
  totalBytes?: number
  /** The runs that this run is waiting for. */
  behind?: string[]
}

/** Cancellation and progress reporting for one driver operation. */
export interface DriverContext {
  /** Aborted if the run is cancelled or stalls, or the worker stops. The driver must stop everything it started before it rejects. */
  signal: AbortSignal
  /** Shown to the operator. A new phase or a changed amount also resets the progress watchdog; see src/process/watchdog.ts. */
  onProgress(progress: Progress): void
}

/** The result of one health check. `next` tells the operator how to fix a failure. */
export interface HealthCheckResult {
  name: string
  ok: boolean
  detail: string
  next?: string
}

/** The state of a source before a backup. A failed check with `required: true` refuses the backup. */
export interface PreflightResult {
  versions: Record<string, string>
  /** The current size of the source, for progress and size checks. */
  estimateBytes: number
  checks: SourcePreflightCheck[]
}

export interface SourcePreflightCheck extends HealthCheckResult {
  required: boolean
  /**
   * How a backup reports the check if it fails and is not required. By default it is a warning, which degrades the run.
   * `note` is advice on the setup, which does not degrade the run. `byBackup` means that `backup` reports the same problem.
   */
  report?: 'note' | 'byBackup'
}

/** The parameters of one backup attempt. */
export interface BackupRequest {
  id: string
  kind: PointKind
  /** Starts at 1. Each attempt writes to different keys, so that a stale attempt cannot overwrite the objects of a later one. */
  attempt: number
  /**
   * Labels of the engine backups that recovery points reference. An incremental backup must build on one of them, because retention does
   * not protect others. If absent, any backup may be the base.
   */
  known?: readonly string[]
  /**
   * The recovery point whose objects may be reused. Absent if the driver does not share objects, or if there is no suitable base, for
   * example because it has other recipients.
   */
  base?: Manifest
  /** Reads the artifacts of `base`; fails with KEY_MISSING on a worker without an identity. */
  baseSource?: ArtifactSource
  /** The result of `snapshot`, if the driver implements it. */
  snapshot?: SnapshotHandle
  /** The last checkpoint that an earlier attempt of this run passed to `keep`, with a reader for it. */
  kept?: { checkpoint: Artifact; source: ArtifactSource }
  /** Saves a checkpoint for the next attempt: a small artifact that lists the objects stored so far, which that attempt may reuse. */
  keep?(checkpoint: Artifact): void
}

/** Locates a snapshot that is ready for upload, in a driver-specific format. It is JSON-serializable and has no secrets. */
export type SnapshotHandle = Readonly<Record<string, string | number | boolean>>

/** Stores the parts of a backup. The pipeline compresses, encrypts, digests and uploads each part. */
export interface ArtifactSink {
  /** Stores the output of a chain of programs, but only if all exit with 0. `onStderr` receives their stderr even on success. */
  store(part: { part: string; role: string; required: boolean; stages: Command[]; onStderr?(text: string): void }): Promise<Artifact>
  /** Stores a local file. zstd reads the file directly, so the artifact has no content digest. */
  storeFile(part: { part: string; role: string; required: boolean; file: string }): Promise<Artifact>
  /** Stores a stream and records its content digest. If the stream fails, nothing is stored. */
  storeStream(part: { part: string; role: string; required: boolean; stream: Readable }): Promise<Artifact>
  storeBytes(part: { part: string; role: string; required: boolean; bytes: Buffer }): Promise<Artifact>
}

/** The result of a backup, from which the manifest is built. */
export interface BackupOutput {
  artifacts: Artifact[]
  reference?: EngineBackupReference
  consistency: Manifest['consistency']
  content?: DatabaseContent
  inventory?: Inventory
  /**
   * Number of items in the whole source by plural unit, such as `{ keys: 1200 }`, for the shrink guard. Omit a unit that could not
   * be counted. Rows are taken from `content`.
   */
  counts?: Record<string, number>
  /** Size of the whole source, also for an incremental or deduplicated backup. */
  sizeBytes: number
  /** Set if it differs from the sum of the artifacts, because the engine stored the data itself. */
  storedBytes?: number
  fileCount: number
  warnings: string[]
  /** Data of the source that the backup does not contain. Collect it with `createOmissions`, and do not repeat it in `warnings`. */
  omissions?: Omission[]
}

/** Downloads, decrypts and decompresses artifacts. A read fails at its end if the BLAKE3 does not match. */
export interface ArtifactSource {
  /** Pipes the content to the command's stdin. Resolves after all programs have exited with 0 and the digest has matched. */
  feed(artifact: Artifact, into: Command): Promise<void>
  /** Writes the content to a new file. */
  toFile(artifact: Artifact, path: string): Promise<void>
  read(artifact: Artifact): Promise<Readable>
}

/** A restored, isolated instance, or the destination of a restore. It is JSON-serializable, because activities exchange it. */
export interface RestoredInstance {
  kind: 'scratch' | 'new-instance' | 'in-place'
  /** The directory that contains all its files. */
  dir: string
  /** A libpq connection string, URL or path, without secrets. Scratch instances listen on a socket in `dir`, or on loopback. */
  connection: string
  /** The name of the restored database, collection or directory. */
  database: string
  /** The command that inspects the instance, if it is not `psql` with `connection`. */
  connect?: string
}

/** Options that narrow or redirect a restore. A driver refuses unsupported options with INPUT_INVALID. */
export interface DriverRestoreOptions {
  /** Restore only these files, graphs, collections or schemas, by the names that `holdfast show` lists. */
  parts?: readonly string[]
  /** PostgreSQL, to a new instance only: the driver may omit the rows of all other tables. */
  tables?: readonly string[]
  /** A destination other than the configured location of the source, such as a directory or another name. */
  into?: string
  /** How to treat existing data in the destination. */
  mode?: 'empty' | 'replace' | 'upsert'
  /** Replay the log up to this time, which includes a UTC offset, or to its end with `latest`. */
  to?: string
  /** The sequence number of the last event to restore. */
  toSequence?: number
}

/** The artifacts, scratch directory and options for the commit step of a restore in place. */
export interface InPlaceCommitContext {
  context: DriverContext
  source: ArtifactSource
  dir: string
  choice: DriverRestoreOptions
  /** Throws CANCELLED if this attempt is stale. Call it right before a step that must not run twice. */
  requireCurrent?(): Promise<void>
}

/** Read access to a recovery point, for inspecting it without a restore. */
export interface PointReadContext {
  context: DriverContext
  source: ArtifactSource
}

/** The changes that a restore in place would make to the live target. */
export interface RestoreDiff {
  /** The display name of the live target. */
  target: string
  /** Number of items that only the recovery point has. `removed` counts the items that only the live target has. */
  added: number
  changed: number
  removed: number
  same: number
  /** The first changes; the list may be truncated. */
  changes: { change: 'added' | 'changed' | 'removed'; name: string; why?: string }[]
}

/** A user-defined check of restored data (`verify.checks`). All fields except `name` are driver-specific. */
export interface UserDefinedCheck {
  name: string
  [question: string]: unknown
}

/** The position at which a point-in-time recovery stops. */
export interface ReplayStopTarget {
  time?: string
  lsn?: string
  xid?: string
  name?: string
  /** The sequence number of an event. */
  sequence?: number
  latest?: boolean
  timeline?: number
}

/** The result of a restore to a new instance. */
export interface RestoreOutput {
  target: RestoredInstance
  /** Where replay stopped, for engines that replay. */
  stoppedAt?: { lsn?: string; time?: string; xid?: string; sequence?: string; timeline?: number; paused: boolean }
  bytes: number
  /** Information for the operator. */
  notes?: string[]
  /** Describes requested data that may be missing. */
  warnings?: string[]
}

/**
 * A restore in place: stage the data, then commit it or roll back. If the engine allows it, the commit is atomic and keeps the old data.
 */
export interface InPlaceRestore {
  /** Returns the unique identifier of the live target, which the operator must confirm. `choice` may select another target. */
  fingerprint(choice?: DriverRestoreOptions): Promise<string>
  /**
   * Checks the preconditions without changing anything. If a reader is given, a refusal may list the changes that the restore would make.
   *
   * @throws CONFIRM_MISMATCH if `confirm` is not the fingerprint.
   * @throws SPACE_SHORT if there is not enough free space.
   */
  check(manifest: Manifest, confirm: string, choice?: DriverRestoreOptions, reader?: PointReadContext): Promise<void>
  /** Stages and checks the restored data, after removing the leftovers of an earlier attempt. `stagedId` uniquely identifies the staged data. */
  stage(
    context: DriverContext,
    manifest: Manifest,
    source: ArtifactSource,
    place?: { dir: string; choice: DriverRestoreOptions },
  ): Promise<{ database: string; stagedId?: string; bytes: number; warnings?: string[] }>
  /**
   * Commits: replaces the live data with the staged data. It is idempotent. If `stagedId` is given, only that staged data is accepted, because a
   * stale attempt may have recreated it incompletely.
   */
  commit(manifest: Manifest, confirm: string, stagedId?: string, commit?: InPlaceCommitContext): Promise<InPlaceCommitResult>
  /** Steps that run after the commit, once dependent applications are back. A failure degrades the restore. */
  readonly postChecks?: readonly { name: string; run(context: DriverContext): Promise<void> }[]
  /** True if a restore with these options includes the projections, so they need no rebuild. */
  restoresProjections?(choice: DriverRestoreOptions): boolean
  /** Rolls back: removes the staged data. Does nothing if there is none, or after a commit. */
  rollback(manifest: Manifest, place?: { dir: string; choice: DriverRestoreOptions }): Promise<void>
}

/** The result of committing a restore in place. */
export interface InPlaceCommitResult {
  database: string
  /** The name under which the replaced data is kept. */
  keptAs?: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /** Warnings about data that is missing although the commit succeeded. */
  warnings?: string[]
}

/** The input for pruning an engine's own WAL archive. */
export interface WalRetentionRequest {
  /** The recovery window, such as `7d`. Every moment in it must remain recoverable. */
  window: string
  /** The recovery points of all sources that use the archive. `usable` means no failed verification, so replay may start from it. */
  points: readonly { manifest: Manifest; usable: boolean }[]
  /** In a dry run: the recovery points that a real run would already have deleted. */
  leaving?: readonly Manifest[]
  dryRun: boolean
}

/** The input for planning the pruning of a `holdfast wal-push` archive. `held` lists its segments. */
export interface LogRetentionRequest {
  archive: string
  held: readonly ArchivedWalFile[]
  /** All retained recovery points, regardless of their archive. */
  points: readonly Manifest[]
  /** IDs of the recovery points that failed verification, or whose dependency did. */
  unusable?: readonly string[]
  /** Segments that were archived at or after this time are kept. */
  before: Date
}

/** The segments to prune from a `holdfast wal-push` archive. */
export interface LogRetentionPlan {
  /** Segment names, oldest first. Pruning them never leaves a gap. */
  go: string[]
  /** The number of expired segments that are kept, and the recovery point that needs them. */
  needed?: { segments: number; by: string }
  /** The reason why nothing can be pruned. */
  left?: string
  /** Gaps in the log after the recovery point `after`. Replay from that recovery point cannot pass them. */
  missing?: { gaps: EntryGap[]; after: string }
}

/** A backup that was taken without Holdfast and can be imported. */
export interface ImportableBackup {
  /** A stable identifier that does not depend on the location, such as a digest or an engine label. */
  origin: string
  /** Its location, for display. */
  from: string
  kind: PointKind
  createdAt: string
  completedAt: string
  description: string
  tags: string[]
  schemaVersion?: string | number
  sizeBytes: number
  /** Warnings about unknown or uncertain properties of the backup. */
  warnings: string[]
}

/** The result of scanning for backups to import. */
export interface ImportScanResult {
  /** Oldest first, so that each backup follows its dependencies. */
  backups: ImportableBackup[]
  /** Number of backups that were imported earlier. */
  already: number
  /** Skipped items with the reason. `broken` is true for a damaged backup, and false for an item that is not a backup of this source. */
  left: { from: string; why: string; broken: boolean }[]
}

/** Imports existing backups as recovery points. The originals are never changed or removed. */
export interface BackupImporter {
  /**
   * Scans paths or other driver-specific locations for backups.
   *
   * @param known - Origins of the recovery points of all sources that share the engine's repository.
   * @param own - Origins of this source's recovery points, which an imported backup may depend on.
   */
  scan(context: DriverContext, from: readonly string[], known: ReadonlySet<string>, own?: ReadonlySet<string>): Promise<ImportScanResult>
  /** Imports a backup that `scan` returned. Throws INTEGRITY if it has changed since the scan. */
  import(
    context: DriverContext,
    backup: ImportableBackup,
    id: string,
    sink: ArtifactSink,
  ): Promise<BackupOutput & { versions: Record<string, string> }>
}

/** Whether enough was written to take another backup. */
export interface BackupDueResult {
  due: boolean
  /** The reason, for operators who inspect a run that did nothing. */
  detail: string
}

/** The input for pruning the snapshots that an engine keeps on the source host. */
export interface SnapshotRetentionRequest {
  /** Snapshots younger than this duration, such as `7d`, are kept. */
  keep: string
  /** The recovery points that were verified by a restore. */
  verified: readonly Manifest[]
  dryRun: boolean
}

/** Backs up, restores and verifies one source. Optional members are features that only some engines have. */
export interface SourceDriver {
  readonly kind: string
  readonly capabilities: {
    pointInTime: boolean
    incremental: boolean
    hostBound: boolean
    parts: boolean
    /** True if a recovery point may reuse objects of `BackupRequest.base`. A driver with incremental backups does so only for those. */
    sharesObjects?: boolean
    /** The supported restore options. Others are refused before the restore starts. */
    restoreOptions?: readonly (keyof DriverRestoreOptions)[]
  }
  /** Inspects the source without changing it. */
  preflight(context: DriverContext): Promise<PreflightResult>
  /** Makes the engine write a file or snapshot, which `backup` then uploads. A retry finds the existing snapshot by the request's ID. */
  snapshot?(context: DriverContext, request: BackupRequest): Promise<SnapshotHandle>
  /** Removes the snapshot with this ID, including the leftovers of a killed attempt. It is idempotent. */
  removeSnapshot?(context: DriverContext, id: string): Promise<void>
  /**
   * Returns the source's current position in a driver-specific format. Every later backup contains the data up to it. If the engine
   * supports it, this also creates a restore point named `label`.
   */
  mark?(context: DriverContext, label: string): Promise<Record<string, string>>
  /** Takes one consistent backup. It leaves nothing on the source except its snapshot, even after a failure or cancellation. */
  backup(context: DriverContext, request: BackupRequest, sink: ArtifactSink): Promise<BackupOutput>
  /**
   * Restores a recovery point to a new instance in `dir`, isolated from archiving, replication and the network. It first removes the
   * leftovers of an earlier attempt. Drivers without point-in-time recovery refuse `to`.
   */
  restore(
    context: DriverContext,
    manifest: Manifest,
    source: ArtifactSource,
    options: { dir: string; to?: ReplayStopTarget; promote?: boolean; choice?: DriverRestoreOptions },
  ): Promise<RestoreOutput>
  /** Runs the checks of this depth on a restored instance. A failed check is returned, not thrown. */
  verify(
    context: DriverContext,
    manifest: Manifest,
    target: RestoredInstance,
    options: { depth: 'restore' | 'full'; checks: readonly UserDefinedCheck[] },
  ): Promise<VerificationCheck[]>
  /** Stops the instance and removes `dir`. It is idempotent, and also works after a partial restore. */
  destroy(target: { dir: string }): Promise<void>
  /** Selects the base backup and timeline for a target, without side effects. Throws TARGET_OUT_OF_RANGE or TARGET_AMBIGUOUS. */
  plan?(target: ReplayStopTarget, manifests: readonly Manifest[]): Promise<{ label: string; timeline: number; pointId?: string }>
  /** Returns the recovery windows and gaps of a source that archives its log. */
  window?(): Promise<RecoveryWindows>
  /** Verification at depth `list` for a backup that the engine stores: checks that it exists, without reading its data. */
  listReference?(manifest: Manifest): Promise<VerificationCheck[]>
  /**
   * Verification at depth `read` for backups that the engine stores: reads the engine's whole repository, without a time limit. With
   * `manifest`, it reports only the damage that affects that recovery point.
   */
  verifyRepository?(context: DriverContext, manifest?: Manifest): Promise<{ ok: boolean; problems: string[] }>
  /** Absent if the source cannot be restored in place. */
  inPlace?: InPlaceRestore
  /** Explains why `inPlace` is absent, or what to do instead. */
  readonly inPlaceHint?: string
  /** Absent if the driver cannot import backups. */
  readonly importer?: BackupImporter
  /** Returns the changes that a restore in place would make, without changing anything. */
  diff?(manifest: Manifest, choice: DriverRestoreOptions, reader: PointReadContext): Promise<RestoreDiff>
  /** Deletes the engine's backup with this label, after its manifest was deleted. It is idempotent. */
  expirePoint?(label: string): Promise<void>
  /** Returns the labels of the engine backups that depend on this one, and would make `expirePoint` refuse. */
  dependentsOf?(label: string): Promise<string[]>
  /**
   * Deletes what the engine stored for a backup that will never be published, including the leftovers of a killed attempt. Backups whose
   * labels are in `published` are kept. It is idempotent.
   */
  discardBackup?(context: DriverContext, id: string, published: readonly string[]): Promise<void>
  /**
   * Prunes the WAL from before the recovery window, except the WAL that makes each recovery point consistent. With `dryRun`, it only
   * reports the amount. If nothing can be pruned, the reason is returned, not thrown.
   */
  expireArchive?(retention: WalRetentionRequest): Promise<ArchiveExpiry>
  /** Returns the labels of the base backups that the recovery window needs. */
  findBases?(retention: Pick<WalRetentionRequest, 'window' | 'points'>): Promise<string[]>
  /** Selects the segments of a `holdfast wal-push` archive that no recovery point needs. It deletes nothing. */
  planLog?(retention: LogRetentionRequest): LogRetentionPlan
  /** Decides whether enough was written since the newest recovery point to take another. */
  due?(context: DriverContext, newest: Manifest | undefined): Promise<BackupDueResult>
  /** Prunes the engine's snapshots on the source host, but only those whose content is in a verified recovery point. */
  expireSnapshots?(context: DriverContext, retention: SnapshotRetentionRequest): Promise<SnapshotExpiry>
  /** Ends the current WAL segment and returns its name once the archive has it. */
  switchWal?(): Promise<string>
}

/** The dependencies that a driver receives in addition to the configuration of its source. */
export interface DriverDependencies {
  /** The name of the source. */
  source: string
  /** PostgreSQL only: returns the current connection string. In a failover group, it points to the primary site. */
  connection(): Promise<string>
  /** Resolves a secret reference. Call it only when the value is needed. */
  secret(reference: string): Promise<string>
  /** Opens a `holdfast wal-push` archive by name. With `together`, it includes the archive's replicas, which may reach further back. */
  archive?(name: string, options?: { together?: boolean }): Promise<FetchableWalArchive>
  /** The Temporal server and namespace that Holdfast runs on, which a restore must never overwrite. */
  orchestrator: { address: string; namespace: string }
}
