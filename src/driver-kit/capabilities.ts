/**
 * Interfaces for the optional capabilities of a driver: snapshots, point-in-time recovery, external repositories and
 * import.
 */
import type { WalArchiveListing } from '../core/wal/lsns.ts'
import type { ArchiveExpiry, SnapshotExpiry, WalCatchUp } from '../contract/results.ts'
import type { PointKind } from '../core/points/ids.ts'
import type { RecoveryWindows } from '../core/wal/pitr-plan.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Manifest, VerificationCheck } from '../core/records/schemas.ts'
import type { ArtifactSink } from '../repository/stream/artifact-sink.ts'
import type { ArchivedWalFile } from '../repository/wal/list.ts'
import type { BackupRequest, Job, ReplayStopTarget, RestoreJob, SnapshotHandle, SourceContext } from './job.ts'
import type { BackupOutput } from '../core/records/driver-results.ts'
import type { WalPrunePlan } from '../core/wal/wal-retention.ts'
import type { Warning } from '../core/warnings.ts'
import type { WritableWalArchive } from '../repository/wal/push.ts'
import type { ServerProblem } from '../contract/server-problems.ts'
import type { StreamedPosition } from '../contract/wal-stream.ts'

/**
 * The capability of engines that first write a backup to a local file or snapshot. The driver's `backup` method uploads
 * the snapshot in a separate activity, so a retried upload does not repeat the snapshot.
 */
export interface Snapshots<C> {
  /** Makes the engine write the snapshot. A retry finds the existing snapshot by the request's ID. */
  create(job: Job<C>, request: BackupRequest): Promise<SnapshotHandle>
  /** Removes the snapshot with this ID, including the leftovers of a killed attempt. */
  remove(job: Job<C>, id: string): Promise<void>
  /** Decides whether the source has changed enough since the newest recovery point to need a new backup. */
  isDue?(job: Job<C>, newest: Manifest | undefined): Promise<BackupDueResult>
  /**
   * Prunes the engine's snapshots on the source host. A snapshot is deleted only if a verified recovery point contains
   * its data.
   */
  prune?(job: Job<C>, retention: SnapshotRetentionRequest): Promise<SnapshotExpiry>
}

/**
 * Lists the recovery points of a source. `label` is the label in the engine's own repository, if any. `readManifest`
 * returns undefined if the recovery point was deleted in the meantime.
 */
export type StoredPointLister = () => Promise<{ label?: string; readManifest(): Promise<Manifest | undefined> }[]>

/** Says how the recovery windows of an archive are read. */
export interface WindowOptions {
  /** If true, the result may miss a gap that has appeared in older WAL within the last day. */
  canUseCache?: boolean
  /** If true, the WAL in the archive's replicas counts too, as it does in a recovery. */
  includeReplicas?: boolean
}

/** The destination of streamed WAL, and the callbacks that report on the stream. */
export interface WalStreamRequest {
  archive: WritableWalArchive
  /** The replication slot that keeps the WAL on the server until it is stored. */
  slot: string
  signal: AbortSignal
  /** Called after each upload, and repeatedly while the server is idle. */
  onStored(position: StreamedPosition): void
  onSlotChecked(warning: string | undefined): void
  /** Called when the receiver starts to handle this many bytes of WAL. An upload reports nothing until it ends. */
  onTransfer?(bytes: number): void
}

/** The details of the installation that a probe of the live server needs. */
export interface ServerProbeRequest {
  signal: AbortSignal
  /** The replication slots of all configured sources. */
  ownSlots: readonly string[]
  /** Returns the source's newest backup, if any. Called only if needed, because it lists the repository. */
  readNewestBackup(): Promise<Manifest | undefined>
}

/** The archived WAL after a base backup, as a verification replays it. Has either `target` or `skipReason`. */
export interface WalReplayRange {
  /** The end of the base backup (ISO 8601). */
  since: string
  /** The stored segments of the range in order, each with the time at which it was stored (ISO 8601). */
  segments: { wal: string; storedAt: string }[]
  target?: ReplayStopTarget
  /** The reason why no replay is possible, such as a gap. */
  skipReason?: string
  /** True if the base backup is outside the history that the range follows. An earlier one may be inside. */
  isOtherHistory?: true
}

/** The point-in-time recovery capability, for engines that can replay a log up to a target position. */
export interface PointInTime<C> {
  /**
   * Selects the base backup and timeline for a target, without side effects. Throws TARGET_OUT_OF_RANGE or
   * TARGET_AMBIGUOUS.
   */
  plan(
    source: SourceContext<C>,
    target: ReplayStopTarget,
    manifests: readonly Manifest[],
  ): Promise<{ label: string; timeline: number; pointId?: string }>
  /**
   * Returns the recovery windows and gaps of a source that archives its WAL.
   *
   * @param listPoints - Lists the stored recovery points, at which windows can start. If omitted, an engine with its
   *   own repository counts all backups in that repository.
   */
  window?(source: SourceContext<C>, listPoints?: StoredPointLister, options?: WindowOptions): Promise<RecoveryWindows>
  /**
   * Asks the live server whether it archives its WAL. Returns the reason if it does not. Throws if the server cannot be
   * reached.
   */
  findArchiverFailure?(source: SourceContext<C>, signal: AbortSignal): Promise<string | undefined>
  /**
   * Plans a replay from the base backup `from` up to the base backup `to`, or without `to` up to the end of the archive.
   * Throws if the archive cannot be listed.
   */
  planReplay?(source: SourceContext<C>, from: Manifest, to?: Manifest): Promise<WalReplayRange>
  /**
   * Asks the live server what will break the next base backup or a replay. Cheap enough to be called twice a minute.
   * Throws if the server cannot be reached.
   */
  findServerProblems?(source: SourceContext<C>, request: ServerProbeRequest): Promise<ServerProblem[]>
  /** Opens the archived WAL of the cluster `systemId`. Needs no live server. */
  openArchive?(source: SourceContext<C>, systemId: string): ArchiveReader
  /** Opens the archived WAL that follows the base backup `manifest`. Its downloads go to the new directory `dir`. */
  openRecords?(
    source: SourceContext<C>,
    request: DriverContext & { manifest: Manifest; timeline: number; dir: string },
  ): Promise<WalRecordReader>
  /** Replays the WAL in a temporary instance, as far as `request.use` asks. The caller must destroy `dir`. */
  replayInSteps?(source: SourceContext<C>, request: SteppedReplayRequest): Promise<void>
  /** Streams the live server's WAL until the server stops. Throws if the connection or the store fails. */
  streamWal?(source: SourceContext<C>, request: WalStreamRequest): Promise<void>
  /** Ends the current WAL segment, waits until the segment is archived, and returns its name. */
  switchWal?(source: SourceContext<C>): Promise<string>
  /** Copies missed WAL, up to the segment `last`, between the repositories that the server archives to. */
  catchUpWal?(source: SourceContext<C>, context: DriverContext, last: string): Promise<WalCatchUp[]>
  /**
   * Returns the labels of the base backups that must be kept, so that every moment in the configured recovery window
   * stays recoverable.
   */
  findBases?(source: SourceContext<C>, retention: Pick<WalRetentionRequest, 'window' | 'points'>): Promise<string[]>
  /** Selects the segments of a Holdfast WAL archive that no recovery point needs, without deleting them. */
  planWalPruning?(source: SourceContext<C>, retention: WalPruneRequest): WalPrunePlan
  /**
   * Deletes WAL that is older than the recovery window from the engine's own archive. WAL that a recovery point needs
   * to become consistent is kept. With `dryRun`, only reports the amount. If nothing can be pruned, the result states
   * the reason.
   */
  pruneWal?(source: SourceContext<C>, retention: WalRetentionRequest): Promise<ArchiveExpiry>
}

/** The archived WAL of one cluster. The methods throw the errors of the repository. */
export interface ArchiveReader {
  list(): Promise<WalArchiveListing>
  /** Returns true if the archive has the whole segment. */
  has(segment: string): Promise<boolean>
  /** Copies a segment to the path `to`, and pads an incomplete one with zeros. Returns false if it is missing. */
  fetch(segment: string, to: string): Promise<boolean>
}

/**
 * The resource managers whose records may be listed. Of these records, only PREPARE has a user's text. Others, such as
 * XLOG and LogicalMessage, print text whose end cannot be found.
 */
export type ResourceManager = 'Database' | 'Heap' | 'Heap2' | 'Standby' | 'Storage' | 'Transaction'

/** Unbroken WAL of one timeline and its ancestors. `first` and `last` are the numbers of its segments. */
export interface WalRecordReader {
  segmentBytes: number
  first: number
  last: number
  nameOf(segment: number): string
  /**
   * Passes the lines of pg_waldump for the records that start in these segments. The records of each manager are in
   * order, and a commit follows its changes. Returns false if a segment is missing, and throws INTEGRITY if it is
   * unreadable. The earlier segments `next` are downloaded meanwhile.
   */
  readRecords(
    segments: { first: number; last: number; next?: { first: number; last: number } },
    managers: readonly ResourceManager[],
    onLines: (lines: string[]) => Promise<void> | void,
  ): Promise<boolean>
}

/** A replay that waits at chosen WAL records. */
export interface SteppedReplayRequest
  extends DriverContext,
    Pick<RestoreJob<unknown>, 'manifest' | 'artifacts' | 'dir'> {
  /** The start of the first record before which the replay waits. */
  lsn: string
  timeline: number
  /** If set, the files of other databases may be left out. `bytes` estimates the size of this one. */
  onlyDatabase?: { oid: number; bytes: number }
  use(standby: SteppedStandby): Promise<void>
}

/** A read-only instance that has the locks of the open transactions. Each `lsn` is the start of a WAL record. */
export interface SteppedStandby {
  /** A superuser's connection string for the database `template1`. */
  connection: string
  /** The number of restarts so far. A restart ends all sessions, and any method can cause one. */
  readonly restarts: number
  /** Replays all records before or through the one at `lsn`. Throws INTEGRITY if the WAL does not lead there. */
  advance(side: 'before' | 'through', lsn: bigint): Promise<void>
  /** While `use` runs, `connection` leads to a writable copy without locks. This copies all files of the instance. */
  withPromotedCopy<T>(use: () => Promise<T>): Promise<T>
}

/**
 * The capability of engines that store backups in their own repository, such as pgBackRest. A manifest references such
 * a backup by the engine's label.
 */
export interface ExternalRepository<C> {
  /**
   * Checks that the engine's repository has the backup that a manifest references, without reading its data. Used for a
   * verification at depth `list`.
   */
  check(job: Job<C>, manifest: Manifest): Promise<VerificationCheck[]>
  /**
   * Reads the engine's whole repository and reports damage, for the verification depth `read`. If `manifest` is given,
   * only damage to that recovery point is reported.
   */
  verify(job: Job<C>, manifest?: Manifest): Promise<{ ok: boolean; problems: string[] }>
  /** Deletes a backup after its manifest was deleted. Throws POINT_PROTECTED if another backup depends on it. */
  delete(job: Job<C>, label: string): Promise<void>
  /** Returns the labels of the backups that depend on the backup `label`. */
  dependents(job: Job<C>, label: string): Promise<string[]>
  /**
   * Deletes the data of an abandoned backup from the backup engine's own repository.
   *
   * @param id - The recovery point ID of the abandoned backup.
   * @param published - The engine's labels of the completed backups, which must not be deleted.
   */
  discard(job: Job<C>, id: string, published: readonly string[]): Promise<void>
}

/** Imports existing backups as recovery points. The originals are never changed or removed. */
export interface Importer<C> {
  /**
   * Searches the locations in `from`, such as directories, for backups that can be imported.
   *
   * @param known - The identifiers (`origin`) of the backups that Holdfast has already recorded, for any source.
   * @param own - The identifiers of the backups recorded for this source. An imported incremental backup may depend on
   *   these.
   */
  scan(
    job: Job<C>,
    from: readonly string[],
    known: ReadonlySet<string>,
    own?: ReadonlySet<string>,
  ): Promise<ImportScanResult>
  /** Imports a backup that `scan` returned. Throws INTEGRITY if it has changed since the scan. */
  import(
    job: Job<C>,
    backup: ImportableBackup,
    id: string,
    sink: ArtifactSink,
  ): Promise<BackupOutput & { versions: Record<string, string> }>
}

/** The decision whether the source has changed enough since its last backup to need a new backup. */
export interface BackupDueResult {
  due: boolean
  /** Explains why a backup is or is not due, for operators who inspect a run that took no backup. */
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

/** The input for pruning an engine's own WAL archive. */
export interface WalRetentionRequest {
  /** The recovery window, such as `7d`. Every moment in it must remain recoverable. */
  window: string
  /**
   * The recovery points of all sources that use the WAL archive. `usable` is false if WAL replay must not start from
   * the recovery point because of a failed verification.
   */
  points: readonly { manifest: Manifest; usable: boolean }[]
  /**
   * In a dry run, the expired recovery points to treat as deleted, because a real run deletes them before it prunes the
   * WAL.
   */
  pruned?: readonly Manifest[]
  dryRun: boolean
}

/**
 * The input for deciding which WAL segments to delete from an archive that Holdfast manages. `files` lists the
 * archive's contents.
 */
export interface WalPruneRequest {
  archive: string
  files: readonly ArchivedWalFile[]
  /** All recovery points that the retention policy keeps, including those whose WAL is in another archive. */
  points: readonly Manifest[]
  /**
   * IDs of the recovery points that failed verification, or that depend on a recovery point that failed verification.
   */
  unusable?: readonly string[]
  /** Segments that were archived at or after this time are kept. */
  before: Date
}

/** A backup that was taken without Holdfast and can be imported. */
export interface ImportableBackup {
  /**
   * A stable identifier of the backup, such as a digest or an engine label. It does not change if the backup is moved.
   */
  origin: string
  /** The location of the backup, for display. */
  from: string
  kind: PointKind
  createdAt: string
  completedAt: string
  description: string
  tags: string[]
  schemaVersion?: string | number
  sizeBytes: number
  /** Warnings about unknown or uncertain properties of the backup. */
  warnings: Warning[]
}

/** The result of scanning for backups to import. */
export interface ImportScanResult {
  /** The backups that can be imported, oldest first, so that each backup follows its dependencies. */
  backups: ImportableBackup[]
  /** Number of backups that were imported earlier. */
  alreadyImported: number
  /**
   * The files or backups that the scan skipped, each with the reason. `damaged` is true for a damaged backup, and false
   * for an item that is not a backup of this source.
   */
  skipped: { from: string; reason: string; damaged: boolean }[]
}
