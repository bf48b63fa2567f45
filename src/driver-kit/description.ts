/**
 * The static description of a driver and its sources. Code outside the drivers reads this, and never the settings of a
 * particular driver.
 */
import type { z } from 'zod'
import type { BackupFormat } from '../core/records/driver-results.ts'
import type { SshHost } from '../util/network/ssh-options.ts'

/** A repository in which pgBackRest keeps the backups and the WAL of a source. */
export interface EngineRepository {
  /** The name of the Holdfast repository that stores the manifests of these backups. */
  repository: string
  /** The pgBackRest stanza, which other sources may share. */
  stanza: string
  /** The path of the pgBackRest configuration file on the database host. */
  pgbackrestConfig: string
}

/** The properties of one source that follow from its configuration. Values may be secret references. */
export interface SourceTraits {
  /** The local file or folder that has the data. */
  path?: string
  /** The URLs of the servers that have the data. */
  urls?: readonly string[]
  /** The libpq connection string of the server that has the data. */
  connection?: string
  /** The bastion through which `connection` is reached. */
  ssh?: SshHost
  /** The configured directory of the PostgreSQL programs. */
  binDir?: string
  /** The privileged login for restores into the live system. */
  restoreLogin?: string
  /** The failover group whose primary has the data. */
  group?: string
  /** True if the source is the database of Holdfast's own Temporal server. */
  isTemporalDatabase?: boolean
  /**
   * The repositories in which the engine keeps the backups itself: the source's own first, then one for each replica.
   */
  engineRepositories?: EngineRepository[]
  /** The archives of `holdfast wal push`: the current one first, then the source's earlier archives. */
  archives?: string[]
  /** The archive into which a worker streams the server's WAL. */
  streamedArchive?: string
  /** True if the server archives its PostgreSQL WAL for this source, so that a restore starts a new timeline. */
  archivesWal?: boolean
  /** The servers among which the primary moves, each with the host of its worker. */
  nodes?: readonly { host: string; address: string }[]
  /** True if single tables can be copied back into the live database. */
  canRestoreTables?: boolean
  /** True if a table restore can put the old values of columns back. */
  canRevertColumns?: boolean
  /** True if a restore to a time can use the WAL that another source archives for the same server. */
  canUseServerWal?: boolean
  /** The name of that other source, if the configuration states it. */
  walSource?: string
  /** How far back point-in-time recovery must reach, such as `7d`. */
  pitrWindow?: string
  /** True if the driver says when the next backup is due. */
  isBackedUpWhenDue?: boolean
}

/** Describes a driver without loading its code. Each driver exports the result from its config.ts. */
export const describeDriver = <Schema extends z.ZodType>(
  config: Schema,
  format: BackupFormat,
  getTraits: (source: z.infer<Schema>) => SourceTraits,
) => ({ config, format, getTraits })

/** Converts the setting `wal` of a source to {@link SourceTraits.archives}. */
export const listArchives = (wal: { archive: string; previousArchives: string[] }): string[] => [
  wal.archive,
  ...wal.previousArchives,
]
