/**
 * The interface between the shared code of the physical driver and an engine, which takes the backups and archives the
 * WAL.
 */
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest, TimelinePosition } from '../../core/records/schemas.ts'
import type { WalArchiveListing } from '../../core/wal/lsns.ts'
import type { Client } from '../../postgres/connection/client.ts'
import type { PointInTime } from '../../driver-kit/capabilities.ts'
import type { Driver, RequiredProgram } from '../../driver-kit/driver.ts'
import type {
  BackupJob,
  Job,
  PreflightResult,
  RestoreJob,
  SourceContext,
  SourcePreflightCheck,
} from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import type { PhysicalSourceConfig } from './config.ts'

/** The parts of the driver that differ between pgBackRest and pg_basebackup. */
export interface PhysicalEngine<C = PhysicalSourceConfig> {
  capabilities: Pick<Driver<C>, 'increments' | 'externalRepository' | 'importer'>
  pointInTime: PointInTime<C>
  /** The programs that the engine needs on PATH. */
  programs: RequiredProgram[]
  /** The programs that the engine needs in PostgreSQL's `binDir`. */
  serverPrograms: string[]
  /** Returns undefined if the WAL is streamed. */
  describeArchiver(config: C): ArchiverDescription | undefined
  /**
   * Runs the preflight checks that are specific to the backup engine, and returns them with the versions of its
   * programs.
   */
  preflight(job: Job<C>, client: Client, server: ClusterSummary): Promise<Omit<PreflightResult, 'estimateBytes'>>
  /** `missingConfigFiles` names the standard configuration files that the backup lacks, if the engine can tell. */
  backup(job: PhysicalBackupJob<C>): Promise<BackupOutput & { missingConfigFiles?: string[] }>
  /**
   * Opens the archive that the server currently writes to, for reading the WAL of the cluster with the given system
   * identifier.
   */
  openArchive(source: SourceContext<C>, systemId: string | undefined): WalArchive
  /**
   * Opens the backup of a recovery point for a restore. `needsArchive` is true if the restore replays archived WAL
   * beyond the end of the backup, as in point-in-time recovery.
   */
  openBackup(job: RestoreJob<C>, needsArchive: boolean): Promise<RestorableBackup>
  /**
   * Lists the tablespaces of a backup that are outside the data directory. An engine that cannot back up tablespaces
   * omits this method.
   */
  listTablespaces?(source: SourceContext<C>, manifest: Manifest): Promise<string[]>
  /** Returns notes for the operator about a cluster that was restored from this backup. */
  describeRestore?(manifest: Manifest): string[]
  /**
   * Returns a hint that names the settings to add before the source can be restored in place, or undefined if it has
   * them all.
   */
  explainNoInPlace(config: C): string | undefined
}

/** The `archive_command` that an engine expects. */
export interface ArchiverDescription {
  /** The value to recommend. */
  command: string
  /** The name of the program that the command must run. */
  program: string
  /** An additional check of the server's value. */
  checkCommand?(value: string): SourcePreflightCheck
}

/**
 * The context of a physical backup attempt. Its `binDir` is resolved to PostgreSQL programs that support the server's
 * version.
 */
export type PhysicalBackupJob<C = PhysicalSourceConfig> = BackupJob<C & { binDir: string }> & {
  /** The position of the server at the start of the backup, if it is known. */
  position?: TimelinePosition
}

/** Facts about a running cluster. */
export interface ClusterSummary {
  version: string
  systemId: string
  hasChecksums: boolean
  /** The total size of the cluster's databases in bytes. */
  bytes: number
  segmentBytes: number
  /** The name of a superuser that can log in, or null if none exists. */
  superuser: string | null
}

/** Read access to the archived WAL of a cluster. */
export interface WalArchive {
  /** The name of the pgBackRest stanza or of Holdfast's WAL archive. */
  readonly name: string
  /** True if a worker streams the WAL into the archive, and not the server's `archive_command`. */
  readonly isStreamed?: boolean
  /**
   * Copies a WAL segment or history file from the archive to the path `to`. Returns false if the archive lacks the
   * file. The operating system user that runs the backup engine must own the target directory.
   *
   * @param restored - Reads the WAL of this restored cluster, because the live cluster may be lost or upgraded.
   */
  archiveGet(wal: string, to: string, restored?: InstanceDirs): Promise<boolean>
  /**
   * Returns the length of the streamed pieces of a segment that precede the first damaged one, and a function that
   * joins them at the path `to`. Returns undefined if there are none.
   */
  openIntactStart?(wal: string): Promise<{ bytes: number; fetch(to: string): Promise<unknown> } | undefined>
  /** Returns true if the archive has the whole file. */
  hasWal(wal: string): Promise<boolean>
  /**
   * Lists the archived WAL of the cluster with the given system identifier. Defaults to the cluster that the archive
   * was opened for.
   */
  archive(systemId?: string): Promise<WalArchiveListing>
}

/** The directories of a restored cluster. */
export interface InstanceDirs {
  dataDir: string
  /**
   * Directory for the backup engine's locks, logs and scripts, so that a restore does not interfere with the live
   * cluster.
   */
  workDir: string
}

/** A cluster in which the tables of some databases are sparse files of zeros. Never connect to those databases. */
export interface ClusterPart {
  /** The OIDs of those databases. */
  omitted: number[]
  /** The estimated size of the rest. */
  bytes: number
}

/** Access to the files of one backup, and to the archive with the WAL written after that backup. */
export interface RestorableBackup {
  archive: WalArchive
  /** The role and database for connections to the restored instance. */
  role: string
  database: string
  /**
   * Restores the files of the backup into the data directory, which must be missing or empty. The caller writes the
   * recovery settings.
   */
  restoreFiles(dirs: InstanceDirs, context: DriverContext, part?: ClusterPart): Promise<void>
  /**
   * Returns a `restore_command` that needs no worker, for a server that the operator starts after a restore in place. It
   * contains no secrets. An engine without this method needs `service`.
   */
  restoreCommand?(dirs: InstanceDirs): string
}

/**
 * Returns the source with a WAL archive that consists of all its copies. A recovery reads it this way, because the own
 * repository may have lost WAL that a replica still has.
 */
export const withWalReplicas = <Source extends Pick<SourceContext<unknown>, 'archive'>>(source: Source): Source => {
  const { archive } = source
  return archive
    ? { ...source, archive: (name, options) => archive(name, { ...options, includeReplicas: true }) }
    : source
}
