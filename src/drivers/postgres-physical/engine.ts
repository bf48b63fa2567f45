/**
 * Interfaces between the physical drivers and the program that takes backups and archives WAL (the engine).
 *
 * pgBackRest implements all of `PhysicalEngine`. The pg_basebackup driver implements only `RestoreEngine`. An engine expires backups only
 * on request.
 */
import type { WalArchiveListing } from '../../core/wal.ts'
import type { Progress } from '../../core/progress.ts'

export type BackupType = 'full' | 'incremental' | 'differential'

/** A complete backup in the engine's repository. */
export interface EngineBackup {
  label: string
  type: BackupType
  /** ID of the recovery point, if Holdfast took the backup. */
  pointId?: string
  /** True for an orphaned backup that could not be removed yet. It is removed as soon as the engine allows. */
  givenUp?: boolean
  systemId: string
  timeline: number
  walStart: string
  walStop: string
  lsnStart: string
  lsnStop: string
  /** ISO 8601, in whole seconds. */
  startedAt: string
  stoppedAt: string
  /** Labels of the backups that this backup depends on, oldest first. */
  needs: string[]
  /** Size of the cluster. `repositoryBytes` is its stored size, and `addedBytes` is the part that this backup added to the repository. */
  sizeBytes: number
  repositoryBytes: number
  addedBytes: number
  /** True if any page failed its checksum during the backup. */
  pageErrors: boolean
}

export interface EngineInfo {
  /** False if the stanza has not been created. */
  exists: boolean
  systemId?: string
  postgresVersion?: string
  /** Name of the WAL archive directory by system identifier. Each major upgrade of PostgreSQL adds an entry. */
  archives: Readonly<Record<string, string>>
  encrypted: boolean
  /** True while a backup or an expiry is running. */
  busy: boolean
  /** Oldest first. */
  backups: EngineBackup[]
}

export interface EngineBackupOptions {
  /** Stored as an annotation of the backup, so that a retry can find it. */
  pointId: string
  signal: AbortSignal
  onProgress(progress: Progress): void
}

/** Options of `RestoreEngine.restore`. */
export interface EngineRestoreOptions {
  label: string
  /** Must be missing or empty. Belongs to the engine's operating system user. */
  dataDir: string
  /** Directory for the engine's locks and logs, so that the restore does not interfere with the live cluster. */
  workDir: string
  signal: AbortSignal
  onProgress(progress: Progress): void
}

/** Location of the repository, without secrets. Together with the credentials, it lets another host read the repository. */
export type EngineRepository = Readonly<Record<string, string>>

export interface RepositoryCheckResult {
  ok: boolean
  problems: string[]
}

/** Read access to the archived WAL of a cluster. */
export interface WalArchive {
  /** Name of the archive, used in messages and directory names. */
  readonly stanza: string
  /**
   * Writes an archived segment or history file to `to`, and returns false if the archive does not have it. The engine's user must own the
   * target directory.
   */
  archiveGet(wal: string, to: string): Promise<boolean>
  hasWal(wal: string): Promise<boolean>
  /** Lists the archive of the given database system, by default the current system. */
  archive(systemId?: string): Promise<WalArchiveListing>
}

/** The operations that a restore needs, independent of the backup program and the storage location. */
export interface RestoreEngine extends WalArchive {
  /** Returns the digest of the engine's manifest file for this backup, as stored. */
  manifestDigest(label: string): Promise<string>
  /** Lists the links in `pg_tblspc` of this backup, which are the tablespaces outside the data directory. */
  tablespaces(label: string): Promise<string[]>
  /** Fills `dataDir` with the files of the backup. The caller writes the recovery settings. */
  restore(options: EngineRestoreOptions): Promise<void>
  /** Returns the `restore_command` for an instance in `dataDir`. The command contains no secrets. */
  restoreCommand(options: { dataDir: string; workDir: string }): string
  /** Delivers WAL to the `restore_command` while `use` runs. Implemented only if that command cannot read the archive by itself. */
  serveWal?<T>(options: { workDir: string; signal: AbortSignal }, use: (signal: AbortSignal) => Promise<T>): Promise<T>
}

/** Runs `use` while the engine delivers WAL, if it needs to. The signal passed to `use` also aborts if the archive becomes unreadable. */
export const withWalDelivery = <T>(
  engine: Pick<RestoreEngine, 'serveWal'>,
  options: { workDir: string; signal: AbortSignal },
  use: (signal: AbortSignal) => Promise<T>,
): Promise<T> => (engine.serveWal ? engine.serveWal(options, use) : use(options.signal))

/** A backup program that keeps backups and WAL in its own repository. */
export interface PhysicalEngine extends RestoreEngine {
  readonly kind: 'pgbackrest'
  version(): Promise<string>
  info(): Promise<EngineInfo>
  /**
   * Takes a backup. The result has the actual type, which may differ from `type`. A failed or killed backup leaves no lock and no backup
   * mode behind, and its partial files do not count as a backup.
   * @throws BUSY if another backup is running.
   */
  backup(type: BackupType, options: EngineBackupOptions): Promise<EngineBackup>
  /** Reads the whole repository and verifies its checksums. If `labels` is given, damage to other backups is not reported. */
  verify(options: { signal: AbortSignal; labels?: readonly string[] }): Promise<RepositoryCheckResult>
  /**
   * Removes one backup. Does nothing if the backup does not exist.
   * @throws POINT_PROTECTED if another backup depends on it, or if it is the last full backup.
   */
  expire(label: string): Promise<void>
  /** Returns the labels of the backups that depend on this backup. */
  dependentsOf(label: string): Promise<string[]>
  /** Marks the backup as `givenUp`. */
  giveUp(label: string): Promise<void>
  /** Removes WAL older than the newest `keepFulls` full backups, except the WAL that older backups need to become consistent. */
  expireWal(keepFulls: number): Promise<void>
  /** Forces a WAL switch and waits until the segment is archived. */
  check(): Promise<void>
  /** Returns the WAL segment size of the current database system. */
  segmentBytes(): Promise<number>
  /** Counts the files of the cluster in this backup, including files stored in the backups that it depends on. */
  fileCount(label: string): Promise<number>
  repository(): Promise<EngineRepository>
  /** Returns the passphrase of an encrypted repository. It must be stored only in an encrypted artifact. */
  passphrase(): Promise<string | undefined>
}
