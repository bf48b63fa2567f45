/** The arguments that the core passes to a driver, and the results that a driver returns. */
import type { PointKind } from '../core/ids.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Artifact, DatabaseContent, EngineBackupReference, Inventory, Manifest, Omission } from '../core/records.ts'
import type { ArtifactSink } from '../repository/stream/artifact-sink.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'

/** The configuration of one source, and the services that its driver may use. */
export interface SourceContext<C> {
  /** The name of the source in holdfast.yaml. */
  source: string
  config: C
  /** The libpq connection string of a PostgreSQL source, with its password. Empty for other sources. */
  connection: string
  /** Resolves a secret reference. Call it only when the value is needed. */
  secret(reference: string): Promise<string>
  /** Opens a WAL archive by name. With `together`, it includes the archive's replicas, which may reach further back. */
  archive?(name: string, options?: { together?: boolean }): Promise<FetchableWalArchive>
  /** The Temporal server and namespace that Holdfast runs on, which a restore must never overwrite. */
  orchestrator: { address: string; namespace: string }
}

/** One operation on a source. If it fails after `signal` was aborted, the core reports CANCELLED. */
export interface Job<C> extends SourceContext<C>, DriverContext {}

/** One backup attempt. */
export interface BackupJob<C> extends Job<C> {
  request: BackupRequest
  sink: ArtifactSink
}

/** An operation with a scratch directory. The core creates it with mode 0700, and later removes it. */
export interface ScratchJob<C> extends Job<C> {
  dir: string
}

/** A restore to a new instance, or one step of a restore in place. */
export interface RestoreJob<C> extends ScratchJob<C> {
  manifest: Manifest
  /** `toFile` throws SPACE_SHORT before it downloads an artifact that does not fit. */
  artifacts: ArtifactSource
  /** Only the options that the driver lists in `restoreOptions`. */
  options: DriverRestoreOptions
  /** Where replay stops. Only a driver with `pointInTime` receives a target other than `latest`. */
  stopAt?: ReplayStopTarget
  /** True if the instance is for an operator, and false if it is for a verification. */
  promote?: boolean
}

/** The verification of a restored instance. */
export interface VerifyJob<C> extends ScratchJob<C> {
  manifest: Manifest
  instance: RestoredInstance
  /** `restore` compares names and counts, and `full` also compares contents. */
  depth: 'restore' | 'full'
  /** The source's `verify.checks`. */
  checks: readonly UserDefinedCheck[]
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

/** Options that narrow or redirect a restore. A driver refuses unsupported options with INPUT_INVALID. */
export interface DriverRestoreOptions {
  /** Restore only these files, graphs, collections or schemas, by the names that `holdfast point show` lists. */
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

/** A restored, isolated instance, or the destination of a restore. It is JSON-serializable, because activities exchange it. */
export interface RestoredInstance {
  kind: 'scratch' | 'new-instance'
  /** The directory that contains all its files. */
  dir: string
  /** A libpq connection string, URL or path, without secrets. Scratch instances listen on a socket in `dir`, or on loopback. */
  connection: string
  /** The name of the restored database, collection or directory. */
  database: string
  /** The command that inspects the instance, if it is not `psql` with `connection`. */
  connect?: string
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

/** A user-defined check of restored data (`verify.checks`). All fields except `name` are driver-specific. */
export interface UserDefinedCheck {
  name: string
  [question: string]: unknown
}
