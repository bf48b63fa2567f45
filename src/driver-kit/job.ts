/** The arguments that Holdfast passes to a driver, and the results that a driver returns. */
import type { ServerDestination } from '../contract/instances.ts'
import type { HealthCheckResult } from '../core/records/driver-results.ts'
import type { PointKind } from '../core/points/ids.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Artifact, Manifest, PointSummary } from '../core/records/schemas.ts'
import type { ArtifactSink } from '../repository/stream/artifact-sink.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'
import type { OwnStorage } from './own-storage.ts'
import type { Warning } from '../core/warnings.ts'
import type { ReplayEnd } from '../contract/results.ts'

/** The configuration of one source, and the services that its driver may use. */
export interface SourceContext<C> {
  /** The name of the source in holdfast.yaml. */
  source: string
  config: C
  /** The local file or folder that has the data, if any. */
  path?: string
  /** The libpq connection string of a PostgreSQL source, with its password. Empty for other sources. */
  connection: string
  /**
   * Returns the value of a secret, given its reference in the configuration. Call this only when the value is needed.
   */
  secret(reference: string): Promise<string>
  /**
   * Opens a WAL archive by name. With `includeReplicas`, reads also use the archive's replicas, which may have older
   * segments. With `isPresent`, they ignore `--as-of`.
   */
  archive?(name: string, options?: { includeReplicas?: boolean; isPresent?: boolean }): Promise<FetchableWalArchive>
  /**
   * The Temporal server and namespace that Holdfast runs on, which a restore must never overwrite. Absent without
   * Temporal.
   */
  orchestrator?: { address: string; namespace: string; standby?: { address: string } }
  /**
   * The configured repositories and scratch directories, which a backup must leave out and a restore must not change.
   */
  ownStorage?: OwnStorage
}

/**
 * The context of one operation on a source. If the operation fails after `signal` was aborted, Holdfast reports
 * CANCELLED.
 */
export interface Job<C> extends SourceContext<C>, DriverContext {}

/** The arguments of `Driver.backup`: the parameters of one backup attempt, and the sink that stores its artifacts. */
export interface BackupJob<C> extends Job<C> {
  request: BackupRequest
  sink: ArtifactSink
}

/**
 * The context of an operation that has a scratch directory. Holdfast creates the directory with mode 0700, and later
 * removes it.
 */
export interface ScratchJob<C> extends Job<C> {
  dir: string
}

/** The arguments of a restore to a new instance, or of one step of a restore in place. */
export interface RestoreJob<C> extends ScratchJob<C> {
  manifest: Manifest
  /**
   * Reads the artifacts of the recovery point. `toFile` throws SPACE_SHORT before it downloads an artifact that does
   * not fit.
   */
  artifacts: ArtifactSource
  /** The requested restore options. Contains only options that the driver lists in `restoreOptions`. */
  options: DriverRestoreOptions
  /**
   * The position at which WAL replay stops. Only a driver with the `pointInTime` capability receives a target other
   * than `latest`.
   */
  stopAt?: ReplayStopTarget
  /** True if an operator will use the restored instance, and false if the instance exists only for a verification. */
  promote?: boolean
  /**
   * The depth of the verification that follows, if known. At depth `restore`, a driver may skip work that only `full`
   * needs.
   */
  depth?: 'restore' | 'full'
  /** True after a total loss. The option `into` may then name the source's own location, which has no live data. */
  isSourceLost?: boolean
  /** Limits the rows that a restore of selected tables loads. Small tables are always loaded whole. */
  filterRows?: RowFilter
}

/**
 * Receives a table of a dump, with its SQL name, its column list and its COPY text. Returns the rows to load, without an
 * end-of-data marker, or undefined to load all rows.
 */
export type RowFilter = (table: {
  name: string
  columns: string
  bytes: number
  read(): AsyncIterable<Buffer>
}) => Promise<AsyncIterable<Buffer> | undefined>

/** The arguments of `Driver.verify`: the restored instance, and the manifest to compare it with. */
export interface VerifyJob<C> extends ScratchJob<C> {
  manifest: Manifest
  instance: RestoredInstance
  /** The verification depth. `restore` compares names and counts, and `full` also compares contents. */
  depth: 'restore' | 'full'
  /** The user-defined checks from the source's `verify.checks` setting. */
  checks: readonly UserDefinedCheck[]
  /**
   * Reads the artifacts of the recovery point. At depth `full`, a driver uses it to try the ways to restore that
   * `instance` did not use. Absent if only the instance is checked, such as the staged data of a restore in place.
   */
  artifacts?: ArtifactSource
}

/** The result of the checks before a backup. If a check with `required: true` fails, the backup does not start. */
export interface PreflightResult {
  versions: Record<string, string>
  /** The current size of the source, for progress and size checks. */
  estimateBytes: number
  checks: SourcePreflightCheck[]
}

export interface SourcePreflightCheck extends HealthCheckResult {
  required: boolean
  /**
   * How a backup reports a failure of this check if `required` is false:
   * - Unset: as a warning, so that the run ends as degraded (completed with problems).
   * - `note`: as advice, which does not affect the outcome of the run.
   * - `byBackup`: not at all, because the driver's `backup` method reports the same problem.
   */
  report?: 'note' | 'byBackup'
  /**
   * If true, `holdfast doctor` treats a failure as a suggestion, because backups are complete and can be verified
   * regardless.
   */
  isAdvice?: boolean
}

/** The parameters of one backup attempt. */
export interface BackupRequest {
  id: string
  kind: PointKind
  /**
   * The attempt number, from 1. Each attempt writes to different keys, so that a stale attempt cannot overwrite a later
   * attempt's objects.
   */
  attempt: number
  /**
   * For engines with their own repository, such as pgBackRest: the labels of the backups that Holdfast has recorded as
   * recovery points. An incremental backup must be based on one of them, because retention may delete any other backup.
   * If absent, any backup may be the base.
   */
  recordedLabels?: readonly string[]
  /** The labels among `recordedLabels` whose backups are on an abandoned timeline. They must not be a base. */
  abandonedLabels?: readonly string[]
  /**
   * The recovery point that this backup builds on. It may also reuse the objects of that one's parents. Absent if the
   * driver does not set `increments`, or if this is a full backup.
   */
  base?: Manifest
  /**
   * Reads the artifacts of the base recovery point. Fails with KEY_MISSING on a worker that has no age identity to
   * decrypt them.
   */
  baseSource?: ArtifactSource
  /** Reads the manifest of the source's newest recovery point. If `filter` is set, only matching points count. */
  readPrevious?(filter?: (point: PointSummary) => boolean): Promise<Manifest | undefined>
  /** Set if the backup reads a restored copy. This backup of the original server has the settings to record. */
  original?: { manifest: Manifest; artifacts: ArtifactSource }
  /** With `original`: the OIDs of the only tables whose rows are needed. Such a dump must never be published. */
  rowsOf?: readonly number[]
  /** The snapshot to upload, as returned by `Snapshots.create`. Absent if the driver takes no snapshots. */
  snapshot?: SnapshotHandle
  /**
   * The progress of an earlier attempt of this backup, if it called `saveCheckpoint`. `checkpoint` is the stored file
   * that lists the objects already uploaded, and `source` reads that file.
   */
  previousCheckpoint?: { checkpoint: Artifact; source: ArtifactSource }
  /**
   * Records the progress of this backup, so that a retry does not have to upload everything again. `checkpoint` is a
   * small stored file that lists the objects uploaded so far. The retry receives it as `previousCheckpoint`.
   */
  saveCheckpoint?(checkpoint: Artifact): void
}

/**
 * A driver-specific reference to a snapshot that is ready for upload. The reference is JSON-serializable and contains
 * no secrets.
 */
export type SnapshotHandle = Readonly<Record<string, string | number | boolean>>

/** Options that narrow or redirect a restore. A driver refuses unsupported options with INPUT_INVALID. */
export interface DriverRestoreOptions {
  /** Restore only these files, graphs, collections or schemas, by the names that `holdfast point show` lists. */
  parts?: readonly string[]
  /** Restore only the files or keys that match these globs, and those in `parts`. */
  patterns?: readonly string[]
  /**
   * The PostgreSQL tables whose rows must be restored. The driver may omit the rows of all other tables. Applies only
   * to a restore to a new instance.
   */
  tables?: readonly string[]
  /** A destination other than the configured location of the source, such as a directory or another name. */
  into?: string
  /**
   * How to treat existing data in the destination: `empty` fails if data exists, `replace` deletes data that is not in
   * the recovery point, and `upsert` keeps such data.
   */
  mode?: 'empty' | 'replace' | 'upsert'
  /** Replays the WAL up to this time, which has a UTC offset. */
  time?: string
  /** If true, replays all archived WAL. */
  endOfLog?: boolean
  /** The sequence number of the last event to restore. */
  sequence?: number
  /** A database on a named PostgreSQL server. The job's `connection` then leads to that server. */
  server?: ServerDestination
  /** The role that replaces each role of the source. The key `*` stands for all roles that cannot be kept. */
  roles?: Record<string, string>
  /** If true, a restore to a server creates the roles that the database uses and the server lacks. */
  createRoles?: boolean
  /**
   * If true, leaves out the damaged files of a recovery point, or the objects that PostgreSQL rejects, and lists them
   * in warnings.
   */
  skipUnrestorable?: boolean
  /**
   * The tables (`schema.table`) that a restore into a PostgreSQL server keeps even if their loaded rows differ from the
   * backup.
   */
  acceptDifferences?: readonly string[]
  /** The number of tables or indexes to load at once. By default, it follows the size of the destination. */
  jobs?: number
}

/** The position at which a point-in-time recovery stops. */
export interface ReplayStopTarget {
  time?: string
  lsn?: string
  xid?: string
  name?: string
  /** The sequence number of the last event to replay, for a source that is an event store. */
  sequence?: number
  endOfLog?: boolean
  timeline?: number
  /**
   * With `time` and `timeline`: if the WAL ends or has a gap before that time, replay stops after the last commit that
   * it can reach.
   */
  acceptsEarlierEnd?: boolean
  /** With `time`: the OID of a database. If it was dropped by then, replay stops before its files are removed. */
  beforeDropOf?: number
}

/**
 * Describes where a recovery point was restored to: an isolated scratch instance or a destination that the operator
 * chose. JSON-serializable, because activities exchange this value.
 */
export interface RestoredInstance {
  /**
   * A `new-instance` may differ from the recovery point, for example by replayed WAL, so a verification does not
   * compare its contents.
   */
  kind: 'scratch' | 'new-instance'
  /** The directory that contains all files of the instance. */
  dir: string
  /**
   * The address of the instance without secrets: a libpq connection string, a URL or a path. A scratch instance listens
   * on a socket in `dir`, or on the loopback interface.
   */
  connection: string
  /** True if code in the restored data may have had an administrator's rights. Nothing may be copied back from there. */
  isUntrusted?: boolean
  /** The name of the restored database, collection or directory. */
  database: string
  /**
   * A shell command with which the operator can inspect the instance. Defaults to `psql` with the instance's connection
   * string.
   */
  connect?: string
  /**
   * True if restored data may be outside `dir` and is removed with the instance. Such an instance does not expire by
   * default.
   */
  hasExternalData?: boolean
  /** For the verification that follows at once: the tables that were found equal to the backup during the restore. */
  matchedTables?: string[]
  /** For a PostgreSQL server that can be stopped: its programs and command-line settings, for the next start. */
  restartOptions?: { binDir: string; settings: Record<string, string> }
}

/** The result of a restore to a new instance. */
export interface RestoreOutput {
  target: RestoredInstance
  /** The position at which WAL replay stopped. Set only by engines that replay WAL. */
  stoppedAt?: ReplayEnd
  /**
   * The reason why replay stopped before its target time, as `acceptsEarlierEnd` or `beforeDropOf` allow.
   * With `clock-jump`, stored commits from before the target follow a later one, and a warning says so.
   */
  stoppedEarly?: 'end-of-wal' | 'drop' | 'clock-jump'
  bytes: number
  /** Information for the operator. */
  notes?: string[]
  /** Warnings about requested data that may be missing from the restored instance. */
  warnings?: Warning[]
}

/** A user-defined check of restored data (`verify.checks`). All fields except `name` are driver-specific. */
export interface UserDefinedCheck {
  name: string
  [field: string]: unknown
}
