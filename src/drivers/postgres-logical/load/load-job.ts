/** Describes one load of a dump into a running server, and opens the sessions that perform it. */
import { errors } from '../../../core/errors.ts'
import { type Client, withClient } from '../../../postgres/client.ts'
import { withDatabase } from '../../../postgres/conninfo.ts'
import type { TocEntry } from '../../../postgres/dump-toc.ts'
import { parseMajorVersion } from '../../../postgres/programs.ts'
import { NO_EVENT_TRIGGERS, programEnvironment } from '../../../postgres/session-settings.ts'
import type { RestoreJob } from '../../job.ts'

export interface LoadJob extends Pick<RestoreJob<unknown>, 'manifest' | 'artifacts' | 'signal' | 'onProgress'> {
  binDir: string
  /** A superuser connection to any database of the server. */
  connection: string
  /** Name of the database to create. */
  database: string
  /** An existing folder for the dump's files, removed by the caller. */
  dir: string
  jobs: number
  /**
   * True if the target is an isolated scratch instance and not a live server. The load then ignores tablespaces and must not connect to
   * other servers.
   */
  isIsolated?: boolean
  /** If set, only the rows of these tables (`schema.table`) are loaded. All definitions are still restored. */
  tables?: readonly string[]
  /** Filter that returns true for each archive entry that must not be restored. */
  shouldSkip?: (entry: TocEntry) => boolean
}

export type LoadTarget = Pick<LoadJob, 'connection' | 'database' | 'signal'>

/** A pg_dump archive that has been downloaded to the local disk for pg_restore. */
export interface LocalArchive {
  /** The file or folder to pass to pg_restore. */
  path: string
  /** The file with the TOC: the archive itself, or `toc.dat` for the directory format. */
  tocFile: string
  /** The entries in the archive's table of contents. Empty if the archive format is unsupported. */
  entries: readonly TocEntry[]
  /** The REFRESH statements for materialized views, which run last. */
  views: string[]
  /**
   * Length in bytes of the table of contents at the start of the pg_dump archive. To load faster, Holdfast edits the COPY statements there
   * to use FREEZE, which needs spare bytes in the file. Undefined if the file has none; COPY FREEZE is then not used.
   */
  tocBytes?: number
}

/**
 * Returns the environment variables for pg_restore or psql during a load. These override the restored role and database settings, which are
 * meant for the source's applications.
 */
export function loadEnvironment(load: LoadJob, { withoutTriggers = false }): Record<string, string> {
  const environment = programEnvironment(withDatabase(load.connection, load.database), {
    // A job may be idle while another builds an index. Servers before PostgreSQL 14 reject this setting.
    ...(parseMajorVersion(load.manifest.versions['postgresql'] ?? '') >= 14 && { idle_session_timeout: '0' }),
    default_transaction_read_only: 'off',
    lc_messages: 'C',
    lock_timeout: '0',
    role: 'none',
    synchronous_commit: 'off',
    maintenance_work_mem: '128MB',
    ...(withoutTriggers && { session_replication_role: 'replica' }),
  })
  return { ...environment, LC_ALL: 'C' }
}

/**
 * Runs `use` with a session on the database that is being loaded. The session overrides a read-only default and disables triggers.
 *
 * Callers turn statement errors into warnings, which could hide a lost connection. The connection is therefore tested after `use` ends.
 *
 * @throws SOURCE_UNREACHABLE if the connection was lost, or the abort reason if the signal was aborted.
 */
export function withLoadSession<T>({ connection, database, signal }: LoadTarget, use: (client: Client) => Promise<T>): Promise<T> {
  const throwConnectionLost = (cause: unknown) => {
    signal.throwIfAborted()
    throw errors.sourceUnreachable(`Lost the connection to database ${database} while restoring it`, {
      object: database,
      cause,
      next: 'check the server log for the cause, then restore again',
    })
  }
  return withClient(connection, { database, signal }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    return use(client).finally(() => client.query('select').catch(throwConnectionLost))
  })
}
