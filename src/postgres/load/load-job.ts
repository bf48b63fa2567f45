/** Describes one load of a dump into a running server, and opens the sessions that perform it. */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { type Client, prepareConnection, withClient } from '../connection/client.ts'
import { parseConnection, withDatabase } from '../connection/conninfo.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { giveTreeToPostgres, sandboxPostgres } from '../instance/isolated-instance.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { parseMajorVersion } from '../programs.ts'
import type { RoleMapping } from '../sql/role-mapping.ts'
import {
  NO_TRIGGERS_FOR_SUPERUSER,
  pooledEnvironment,
  programEnvironment,
  psqlSession,
} from '../connection/session-settings.ts'
import type { TemporaryLogin } from '../privileges/temporary-login.ts'
import { run } from '../../util/process/run.ts'
import type { Command } from '../../util/process/command.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { readRecordedSource } from '../dump/database-info.ts'
import type { DownloadEntries } from '../dump/split-archive.ts'
import type { AdminStatement, AdminStatements } from './admin-statements.ts'
import { NO_PARALLEL_WORKERS } from './index-memory.ts'
import type { Loss } from './load-problems.ts'
import { parseServerError } from './server-errors.ts'

/**
 * The login that runs the statements of a dump, and the work that remains for the administrator. The load fills the lists.
 */
export interface LoadLogin extends TemporaryLogin, AdminStatements {
  /** True if Holdfast did not write the dump, so that its text cannot be trusted. */
  isImported: boolean
  mapping: RoleMapping
  /** The CREATE POLICY statements of the dump that restrict rows, with mapped roles and one character per byte. */
  restrictivePolicies: Set<string>
  /** The REFRESH statements of an archive, or the failed REFRESH statements of a script. */
  views: string[]
}

/** Returns a login for a load of this recovery point, with no work for the administrator yet. */
export function toLoadLogin(session: TemporaryLogin, { imported }: Manifest, mapping: RoleMapping): LoadLogin {
  const remaining = { prepare: [], handOver: [], eventTriggers: [], views: [], restrictivePolicies: new Set<string>() }
  return { ...session, ...remaining, mapping, isImported: imported !== undefined }
}

export interface LoadJob
  extends Pick<
    RestoreJob<LogicalSourceConfig>,
    'config' | 'manifest' | 'artifacts' | 'signal' | 'onProgress' | 'filterRows'
  > {
  binDir: string
  /**
   * The administrator's connection to any database of the server. The administrator is a superuser, or has CREATEDB.
   */
  connection: string
  isSuperuser: boolean
  /** If true, all objects go to the default tablespace, as they do in a scratch instance. */
  ignoresTablespaces?: boolean
  /** If set, this login runs the dump's statements instead of the administrator. Required on a live server. */
  login?: LoadLogin
  /** Name of the database to create. */
  database: string
  /** An existing folder for the dump's files, removed by the caller. */
  dir: string
  jobs: number
  /**
   * True if the dump is loaded into an isolated scratch instance instead of a live server. Such a load ignores
   * tablespaces and must not connect to other servers.
   */
  isIsolated?: boolean
  /** True for a warm standby, whose load ends with the indexes. Its promotion calls `finishArchive`. */
  isStandby?: boolean
  /** The `maintenance_work_mem` of each job. Defaults to 128 MB. */
  indexMemory?: string
  /** If set, large tables are analyzed during the load, and their SQL names are added. */
  analyzedTables?: string[]
  /** If set, large tables are compared during the load. The SQL names of the tables that match the backup are added. */
  matchedTables?: string[]
  /** If set, only the rows of these tables (`schema.table`) are loaded. All definitions are still restored. */
  tables?: readonly string[]
  /**
   * Receives the rejected extensions and forbidden definitions before any row is loaded, and can throw to end the load.
   */
  onPrepared?: (losses: readonly Loss[]) => void
  /** Receives the header and table of contents of the archive, as stored. Not called for an SQL script. */
  onContents?(contents: Buffer): void
  /** Receives a sentence about an intended difference from the backup that only the load of an SQL script reveals. */
  onNote?(note: string): void
  /**
   * If true, a table or a locale that the server rejects is replaced with a simpler one, so that the rows can be
   * loaded.
   */
  canSimplify?: boolean
  /** Filter that returns true for each archive entry that must not be restored. */
  shouldSkip?: (entry: TocEntry) => boolean
}

/** The schema in which a warm standby has its record. */
export const STANDBY_SCHEMA = 'holdfast_standby'

/** The advice of each refusal that the option `skipUnrestorable` overrides. */
export const SKIP_HINT = 'add --skip-unrestorable to restore the rows and everything else that this server accepts'

/** Returns a load that also skips the entries that depend on an object outside the backup's selection. */
export function skipOutsideSelection<Load extends LoadJob>(load: Load): Load {
  const names = new Set(readRecordedSource(load.manifest).unrestorable)
  return { ...load, shouldSkip: (entry) => names.has(describeEntry(entry)) || (load.shouldSkip?.(entry) ?? false) }
}

export type LoadTarget = Pick<LoadJob, 'connection' | 'login' | 'database' | 'signal'>

/** A pg_dump archive that has been downloaded to the local disk for pg_restore. */
export interface LocalArchive {
  path: string
  /** The entries in the archive's table of contents. Empty if the archive format is unsupported. */
  entries: readonly TocEntry[]
  /** The REFRESH statements for materialized views, which run last. */
  views: string[]
  /** Set if the file does not contain table data yet. Must be called before pg_restore reads the entries. */
  download?: DownloadEntries
}

/**
 * The memory settings of pg_restore or psql.
 * - `fast`: more memory for index builds.
 * - `none`: the server's own settings.
 * - `minimal`: no additional memory and no parallel workers, for a statement that has run out of memory.
 */
export type LoadTuning = 'fast' | 'none' | 'minimal'

function selectMemorySettings(
  { indexMemory = '128MB', isIsolated }: LoadJob,
  tuning: LoadTuning,
): Record<string, string> {
  if (tuning === 'fast') return { maintenance_work_mem: indexMemory }
  if (tuning === 'none') return {}
  // Holdfast has also tuned the configuration of a scratch instance, so PostgreSQL's defaults must be named.
  return { ...NO_PARALLEL_WORKERS, ...(isIsolated && { maintenance_work_mem: '64MB', work_mem: '4MB' }) }
}

/**
 * Returns the environment variables for running pg_restore or psql during a restore. The variables override restored
 * role and database settings that could break the restore, such as a lock timeout or a read-only default.
 */
export async function loadEnvironment(load: LoadJob, { withoutTriggers = false, tuning = 'fast' as LoadTuning }) {
  const connection = await prepareConnection(withDatabase((load.login ?? load).connection, load.database))
  // A dump disables the timeouts itself, and the comparison finds the effects of other settings.
  if (isBehindPooler(connection)) return { ...pooledEnvironment(connection), LC_ALL: 'C' }
  const environment = programEnvironment(connection, {
    // A job may be idle while another builds an index. Servers before PostgreSQL 14 reject this setting.
    ...(parseMajorVersion(load.manifest.versions['postgresql'] ?? '') >= 14 && { idle_session_timeout: '0' }),
    default_transaction_read_only: 'off',
    lock_timeout: '0',
    role: 'none',
    synchronous_commit: 'off',
    ...selectMemorySettings(load, tuning),
    // The dump names the method of each of its tables. The source's default may not exist yet when an extension creates
    // tables.
    default_table_access_method: 'heap',
    // Only a superuser may choose these settings. A login has them as its defaults.
    ...(!load.login && { lc_messages: 'C', ...(withoutTriggers && { session_replication_role: 'replica' }) }),
  })
  return { ...environment, LC_ALL: 'C' }
}

/**
 * Puts psql or pg_restore into a sandbox if it loads into a scratch instance, because a dump can contain commands for
 * the client. The program reaches only `load.dir` and the instance's socket.
 */
export async function sandboxLoader({ isIsolated, dir, connection }: LoadJob, command: Command): Promise<Command> {
  if (!isIsolated) return command
  await giveTreeToPostgres(dir, SCRATCH_USER)
  return sandboxPostgres(command, { dir, sockets: [parseConnection(connection)['host'] ?? dir] })
}

/**
 * Runs `use` with a session on the database that is being restored. The session is writable and has triggers disabled.
 *
 * @throws SOURCE_UNREACHABLE if the connection was lost, even if `use` caught the resulting query error. Throws the
 *   abort reason instead if `signal` was aborted.
 */
export function withLoadSession<T>(
  { connection, login, database, signal }: LoadTarget,
  use: (client: Client) => Promise<T>,
): Promise<T> {
  const throwConnectionLost = (cause: unknown) => {
    signal.throwIfAborted()
    throw errors.sourceUnreachable(`Lost the connection to database ${database} while restoring it`, {
      object: database,
      cause,
      next: 'check the server log for the cause, then restore again',
    })
  }
  return withClient(login?.connection ?? connection, { database, signal }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${login ? '' : NO_TRIGGERS_FOR_SUPERUSER}`)
    // Test the connection afterwards: callers turn statement errors into warnings, which could hide a lost connection.
    return use(client).finally(() => client.query('select').catch(throwConnectionLost))
  })
}

/**
 * Matches an error of psql in any language, and captures the line number, the SQLSTATE and the message. Ignores the
 * error for an existing role (42710), and all warnings except those about a GRANT or REVOKE without effect (01007,
 * 01006).
 */
const PSQL_ERROR = /^psql:<stdin>:(\d+): [^:\n]+: +(?!42710: role |0[01](?!00[67]))(\w{5}): (.*)$/gm

/**
 * Runs the statements as the administrator, in one psql session on `connection`, and returns the rejected statements,
 * with their errors.
 *
 * @param encode - Converts a statement to psql's input.
 */
export async function runStatements(
  load: LoadJob,
  statements: readonly AdminStatement[],
  encode = (statement: string) => statement,
) {
  if (statements.length === 0) return []
  const settings = {
    role: 'none',
    default_transaction_read_only: 'off',
    ...(load.isSuperuser ? { lc_messages: 'C', client_min_messages: 'error' } : { client_min_messages: 'warning' }),
  }
  const session = psqlSession(await prepareConnection(load.connection), settings)
  const args = ['-Xqw', '--set=VERBOSITY=verbose', ...session.args, '--file=-']
  const stdin = Buffer.from(statements.map(({ statement }) => encode(statement)).join('\n'))
  const { stderr } = await run(
    await sandboxLoader(load, { program: join(load.binDir, 'psql'), args, env: session.env, stdin }),
    {
      signal: load.signal,
    },
  )
  const byLine = statements.flatMap((item) =>
    encode(item.statement)
      .split('\n')
      .map(() => item),
  )
  return [...stderr.matchAll(PSQL_ERROR)].map(([, line, code = '', error = '']) => ({
    statement: '',
    ...byLine[Number(line) - 1],
    code,
    error: parseServerError(error),
  }))
}
