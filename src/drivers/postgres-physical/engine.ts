/** The interface between the shared code of the physical driver and an engine, which takes the backups and archives the WAL. */
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records.ts'
import type { WalArchiveListing } from '../../core/wal.ts'
import type { Client } from '../../postgres/client.ts'
import type { PointInTime } from '../capabilities.ts'
import type { Driver, RequiredProgram } from '../driver.ts'
import type { BackupJob, BackupOutput, Job, PreflightResult, RestoreJob, SourceContext } from '../job.ts'
import type { PhysicalSourceConfig } from './config.ts'

/** The parts of the driver that differ between pgBackRest and pg_basebackup. */
export interface PhysicalEngine<C = PhysicalSourceConfig> {
  capabilities: Pick<Driver<C>, 'sharesObjects' | 'externalRepository' | 'importer'>
  pointInTime: PointInTime<C>
  /** The programs that the engine needs on PATH. `serverPrograms` are in the `binDir` of PostgreSQL. */
  programs: RequiredProgram[]
  serverPrograms: string[]
  /** Returns the `archive_command` to recommend, and the name of the program that it must run. */
  describeArchiver(config: C): { command: string; program: string }
  /** Returns the engine's own versions and preflight checks. */
  preflight(job: Job<C>, client: Client, server: ClusterSummary): Promise<Omit<PreflightResult, 'estimateBytes'>>
  backup(job: PhysicalBackupJob<C>): Promise<BackupOutput>
  /** Opens the archive that the server currently writes to. */
  openArchive(source: SourceContext<C>): WalArchive
  /** Opens the backup of a recovery point. `needsArchive` is false if replay ends at the restore point of that backup. */
  openBackup(job: RestoreJob<C>, needsArchive: boolean): Promise<RestorableBackup>
  /** Lists the tablespaces of a backup that are outside its data directory. Absent if the engine cannot back them up. */
  listTablespaces?(source: SourceContext<C>, manifest: Manifest): Promise<string[]>
  /** Returns advice on the missing settings if the source cannot be restored in place. */
  explainNoInPlace(config: C): string | undefined
}

/** A backup attempt whose `binDir` matches the version of the server. */
export type PhysicalBackupJob<C = PhysicalSourceConfig> = BackupJob<C & { binDir: string }>

/** Facts about a running cluster. */
export interface ClusterSummary {
  version: string
  systemId: string
  hasChecksums: boolean
  /** The total size of its databases. */
  bytes: number
  segmentBytes: number
  /** A superuser that can log in. */
  superuser: string | null
}

/** Read access to the archived WAL of a cluster. */
export interface WalArchive {
  /** The name of the stanza or archive. */
  readonly name: string
  /** Writes a segment or history file to `to`, or returns false if it is missing. The engine's user must own the target directory. */
  archiveGet(wal: string, to: string): Promise<boolean>
  hasWal(wal: string): Promise<boolean>
  /** Lists the archive of the given database system, by default the current system. */
  archive(systemId?: string): Promise<WalArchiveListing>
  /**
   * Delivers WAL to the `restore_command` while `use` runs. The signal passed to `use` also aborts if the archive becomes unreadable.
   * Absent if that command can read the archive by itself.
   */
  serveWal?<T>(workDir: string, signal: AbortSignal, use: (signal: AbortSignal) => Promise<T>): Promise<T>
}

/** Runs `use`, and meanwhile delivers WAL if the archive requires that. */
export const withWalDelivery = <T>(archive: WalArchive, workDir: string, signal: AbortSignal, use: (signal: AbortSignal) => Promise<T>) =>
  archive.serveWal ? archive.serveWal(workDir, signal, use) : use(signal)

/** The directories of a restored cluster. Both belong to the operating system user of PostgreSQL. */
export interface InstanceDirs {
  dataDir: string
  /** Holds the engine's locks, logs and scripts, so that a restore does not interfere with the live cluster. */
  workDir: string
}

/** The files of one backup, and the archive that continues it. */
export interface RestorableBackup {
  archive: WalArchive
  /** The role and database for connections to the restored instance. */
  role: string
  database: string
  /** Fills `dataDir`, which must be missing or empty. The caller writes the recovery settings. */
  restoreFiles(dirs: InstanceDirs, context: DriverContext): Promise<void>
  /** Returns the `restore_command`, which contains no secrets. */
  restoreCommand(dirs: InstanceDirs): string
}
