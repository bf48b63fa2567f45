/** Names the databases of a warm standby, and lets only one run at a time access them. */
import { hash, randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { until } from '../util/concurrency/wait.ts'
import { errors } from '../core/errors.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Manifest } from '../core/records/schemas.ts'
import { removeAbandonedDirs } from '../driver-kit/scratch-dir.ts'
import { type Client, withClient, queryColumn, queryRows } from '../postgres/connection/client.ts'
import { formatAddress } from '../postgres/privileges/login-rights.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import type { LogicalSourceConfig, WarmStandbyConfig } from '../postgres/dump-config.ts'
import { readRecordedSource } from '../postgres/dump/database-info.ts'
import { dropDatabase } from '../postgres/restore/database-swap.ts'
import { dropReprintDatabase } from '../postgres/definitions/reprint.ts'
import { CAN_END_SESSION_SQL, findDatabaseOid } from '../postgres/restore/restore-target.ts'
import { withoutLoginTriggers } from '../postgres/instance/login-triggers.ts'

/** The warm standby of one source. */
export interface StandbyContext extends DriverContext {
  source: string
  config: LogicalSourceConfig
  settings: WarmStandbyConfig
  /** The administrator's connection string, to any database of the standby's server. */
  connection: string
  /** The role that replaces each role of the source. */
  roles: Record<string, string>
}

/**
 * A standby whose lock this process holds. `signal` also aborts if the lock is lost, and `connection` fires no login
 * triggers if the role may disable them.
 */
export interface LockedStandby extends StandbyContext {
  /** The session that holds the lock. */
  lock: Client
  /** A folder for temporary files, which only the worker's user can read. */
  dir: string
}

const hashSource = (source: string): string => hash('sha256', source).slice(0, 8)

/**
 * Returns the name of the standby's database. It differs from the source's, so that no application uses it by mistake.
 */
export const formatStandbyName = (source: string): string =>
  `holdfast_standby_${source.length > 30 ? `${source.slice(0, 21)}_${hashSource(source)}` : source}`

/** The start of the names of all marker roles. */
export const MARKER_PREFIX = 'holdfast_roles_'

/** Returns the name of the role whose members are the roles that Holdfast has created for a standby. */
export const formatMarkerName = (source: string): string =>
  formatStandbyName(source).replace('holdfast_standby_', MARKER_PREFIX)

/** Returns the start of the names that {@link createTemporaryName} returns. */
export const formatTemporaryPrefix = (source: string): string => `holdfast_standby_${hashSource(source)}_temp_`

/**
 * Returns a new name for a database that is being loaded, is replaced, or belongs to a drill. A stale attempt cannot
 * know it.
 */
export const createTemporaryName = (source: string): string =>
  `${formatTemporaryPrefix(source)}${randomBytes(4).toString('hex')}`

export const getScratchRoot = ({ config }: StandbyContext): string => config.scratchDir ?? tmpdir()

/** Returns the start of the names of the standby's folders on a worker. */
export const formatFolderPrefix = ({ source, connection }: StandbyContext): string =>
  `holdfast-standby-${hashSource(`${source} ${formatAddress(connection)}`)}-`

/** Returns the name that the promotion assigns to the standby. */
export const getPromotedName = ({ settings }: StandbyContext, manifest: Manifest): string =>
  settings.database ?? readRecordedSource(manifest).database.name

/** Drops the temporary databases that earlier attempts have left. Returns their number. */
export async function dropLeftovers({ connection, source, lock }: LockedStandby): Promise<number> {
  const sql = `select datname::text from pg_database where starts_with(datname, $1)`
  const names = await queryColumn(lock, sql, formatTemporaryPrefix(source))
  for (const name of names) await dropDatabase(connection, name)
  await dropReprintDatabase({ connection, database: formatStandbyName(source) })
  return names.length
}

/**
 * The kinds of run that use a standby. A holder of the lock also holds the advisory lock with the position of its kind.
 */
const USERS = ['lock', 'update', 'drill', 'promotion'] as const
type StandbyUser = Exclude<(typeof USERS)[number], 'lock'>

/** Returns a number below 2^31 that stands for the standby of a source on its server. */
export const toLockKey = (source: string): number => Number.parseInt(hashSource(source), 16) >>> 1

async function findHolder(
  on: Client | string,
  source: string,
): Promise<{ pid: number; user: StandbyUser | undefined } | undefined> {
  const [row] = await queryRows<{ pid: number; kind: number }>(
    on,
    `select pid, max(objid::int) as kind from pg_locks where locktype = 'advisory' and granted and classid = $1 and objsubid = 2
       and database = (select oid from pg_database where datname = current_database()) group by pid`,
    toLockKey(source),
  )
  return row && { pid: row.pid, user: USERS[row.kind] as StandbyUser }
}

/** Ends a drill of the standby. While a drill copies the standby, no client can connect to it. */
export async function preemptDrill({ connection, source }: StandbyContext): Promise<void> {
  const holder = await findHolder(connection, source)
  if (holder?.user === 'drill') await queryRows(connection, 'select pg_terminate_backend($1)', holder.pid)
}

const preemptedError = (source: string) =>
  errors.preempted(`Stopped by the promotion of the warm standby of ${source}`, {
    object: `the promotion of ${source}`,
  })

/**
 * Runs `body` with an advisory lock on the standby's server, which also works for a promotion without Temporal. Takes
 * the lock away from its holder, unless that is a promotion. Temporal runs one update or drill at a time, so their
 * holder is a stale attempt.
 *
 * @throws PREEMPTED if a promotion holds the lock, or takes it.
 */
export function withStandbyLock<T>(
  context: StandbyContext,
  user: StandbyUser,
  body: (locked: LockedStandby) => Promise<T>,
): Promise<T> {
  const { connection, source, signal } = context
  const key = toLockKey(source)
  return withClient(connection, { signal, applicationName: `holdfast-standby-${user}` }, async (lock) => {
    const acquire = async () => {
      const sql = 'select pg_advisory_lock($1, $2) where pg_try_advisory_lock($1, 0)'
      if ((await queryRows(lock, sql, key, USERS.indexOf(user))).length > 0) return true
      const holder = await findHolder(lock, source)
      if (holder?.user === 'promotion' && user !== 'promotion') throw preemptedError(source)
      await context.requireCurrent?.()
      await queryRows(lock, 'select pg_terminate_backend($1)', holder?.pid)
      return false
    }
    await until(acquire, { timeoutMs: 60_000, everyMs: 50, label: `the lock of the warm standby of ${source}`, signal })

    // A killed holder may have left decrypted rows.
    const prefix = `${formatFolderPrefix(context)}work-`
    await mkdir(getScratchRoot(context), { recursive: true })
    await removeAbandonedDirs(getScratchRoot(context), prefix, 0)
    const dir = await mkdtemp(join(getScratchRoot(context), prefix))

    const lost = new AbortController()
    lock.once('end', () => lost.abort())
    try {
      return await body({
        ...context,
        connection: await withoutLoginTriggers(connection),
        lock,
        dir,
        signal: AbortSignal.any([signal, lost.signal]),
      })
    } catch (error) {
      signal.throwIfAborted()
      const isHeld = await lock.query('select').catch(() => undefined)
      if (isHeld) throw error
      // The preview of a promotion ends a drill without taking the lock.
      const holder = await findHolder(connection, source)
      if (user === 'drill' || (user === 'update' && holder?.user === 'promotion')) throw preemptedError(source)
      throw errors.sourceUnreachable(`Lost the connection to the server of the warm standby of ${source}`, {
        object: source,
        cause: error,
      })
    } finally {
      await rm(dir, { recursive: true, force: true })
    }
  })
}

/** Ends the sessions of a database that the administrator may end. */
export async function endSessions({ lock }: LockedStandby, database: string): Promise<void> {
  const sql = `select pg_terminate_backend(pid) from pg_stat_activity a where datname = $1 and usesysid is not null and ${CAN_END_SESSION_SQL}`
  await lock.query(sql, [database])
}

/** Keeps all roles out of a database, apart from its owner's members and superusers. */
export async function closeDatabase(locked: LockedStandby, database: string): Promise<void> {
  await locked.lock.query(`revoke all on database ${quoteIdentifier(database)} from public`)
  await endSessions(locked, database)
}

/**
 * @throws SOURCE_UNFIT if a database has the name that the promotion needs, as the standby itself does after its
 *   promotion.
 */
export async function requireFreeName(context: StandbyContext, manifest: Manifest): Promise<void> {
  const { connection, source, settings } = context
  const database = getPromotedName(context, manifest)
  if ((await findDatabaseOid(connection, database)) === undefined) return
  throw errors.sourceUnfit(
    `${source} can have no warm standby on ${settings.server}, because the database ${database} exists there`,
    {
      object: database,
      next: `if it is the promoted standby, point sources.${source}.connection to it, and remove warmStandby. Otherwise rename it, or set sources.${source}.warmStandby.database to an unused name`,
    },
  )
}
