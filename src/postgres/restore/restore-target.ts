/** Locates the database that a restore creates or replaces on a live server, and checks that the login can do so. */
import { errors, hasErrorCode } from '../../core/errors.ts'
import { formatRestoreLoginHint, quoteShellArg, RESTORE_ROLE } from '../../core/shell.ts'
import { queryColumn, queryRow, queryValue } from '../connection/client.ts'
import { describeConnection, parseConnection, withDatabase } from '../connection/conninfo.ts'
import { formatAddress, type LoginRights, readSystemId } from '../privileges/login-rights.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { appendIdentifierSuffix, quoteIdentifier } from '../sql/quote.ts'
import { formatLoginName } from '../privileges/temporary-login.ts'
import type { LiveTarget } from '../../driver-kit/driver.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { readRecordedSource } from '../dump/database-info.ts'

export type TargetJob = Omit<RestoreJob<LogicalSourceConfig>, 'dir'>
type TargetRequest = Pick<TargetJob, 'connection' | 'options'> & {
  /** Set by {@link connectToServer}: the name of the source's database, which `connection` then does not lead to. */
  droppedDatabase?: string
}

export interface DatabaseTarget {
  /**
   * A connection string to another database of the server, because a session cannot rename or drop its own database.
   */
  server: string
  /** The name of the database to create or replace. */
  live: string
  /** The name of the temporary database that the backup is loaded into. */
  staging: string
  /** The name of the temporary login. */
  role: string
  /** False if the database is the source's own. */
  isCopy: boolean
}

/** Returns a connection string to a database that every server has, other than `database`. */
export const toOtherDatabase = (connection: string, database: string): string =>
  withDatabase(connection, database === 'postgres' ? 'template1' : 'postgres')

/**
 * Returns the request unchanged if its database exists. If that was dropped, the result connects to another database of
 * the same server, as a restore to a named server does. Every step of a restore calls this first.
 *
 * @throws SOURCE_UNREACHABLE if the connection fails for another reason.
 */
export async function connectToServer<T extends TargetRequest>(request: T): Promise<T> {
  const { connection, options } = request
  if (options.server) return request
  try {
    await queryValue(connection, 'select')
    return request
  } catch (error) {
    // 3D000 is invalid_catalog_name.
    if (!hasErrorCode(error, 'SOURCE_UNREACHABLE') || error.details['sqlstate'] !== '3D000') throw error
    const { user, dbname = process.env['PGDATABASE'] ?? user } = parseConnection(connection)
    if (!dbname) throw error
    return { ...request, connection: toOtherDatabase(connection, dbname), droppedDatabase: dbname }
  }
}

async function locateDatabase({ connection, options, droppedDatabase }: TargetRequest) {
  const current = await queryValue(connection, 'select current_database()::text')
  const live = options.server?.database ?? droppedDatabase ?? current
  return { live, server: live === current ? toOtherDatabase(connection, live) : connection }
}

export async function locateTarget(job: TargetJob): Promise<DatabaseTarget> {
  const { live, server } = await locateDatabase(job)
  const staging = appendIdentifierSuffix(live, `_restore_${job.manifest.id}`)
  return { server, live, staging, role: formatLoginName(live), isCopy: job.options.server?.isSource === false }
}

export const findDatabaseOid = (server: string, database: string) =>
  queryValue<string | undefined>(server, 'select oid::text from pg_database where datname = $1', database)

/**
 * Describes the database, so that the user can confirm its replacement. The fingerprint has the form
 * `<system identifier>/<database>/<oid>`. It has the address if the identifier is unreadable, and ends in `/missing` if
 * there is nothing to replace.
 */
export async function identifyDatabase(request: TargetRequest): Promise<LiveTarget> {
  const { connection, options } = request
  const { live } = await locateDatabase(request)
  const oid = await findDatabaseOid(connection, live)
  const address = describeConnection(options.server || oid === undefined ? withDatabase(connection, live) : connection)
  return {
    fingerprint: `${(await readSystemId(connection)) ?? formatAddress(connection)}/${live}/${oid ?? 'missing'}`,
    name:
      options.server?.isSource === false
        ? `the database ${address} on ${options.server.name}`
        : `the live database ${address}`,
    condition: oid === undefined ? 'the database belongs on this server' : 'this is the database to replace',
    isMissing: oid === undefined,
  }
}

/** Returns the owner of a database, or undefined if the database is missing. */
export const findDatabaseOwner = (server: string, database: string) =>
  queryValue<string | undefined>(
    server,
    'select pg_get_userbyid(datdba)::text from pg_database where datname = $1',
    database,
  )

/**
 * Throws SOURCE_UNFIT unless the server is a primary on which the login can create a database, and rename the existing
 * one.
 */
export async function requireReplaceable(
  job: TargetJob,
  { server, live, isCopy }: DatabaseTarget,
  rights: LoginRights,
): Promise<void> {
  const object = describeConnection(withDatabase(server, live))
  const refuse = (reason: string, next: string, needsLogin?: boolean) =>
    errors.sourceUnfit(`Cannot restore ${object}: ${reason}`, { object, next, details: { needsLogin } })
  const { isStandby, subscriptions } = await queryRow<{ isStandby: boolean; subscriptions: string | null }>(
    server,
    `select pg_is_in_recovery() as "isStandby", (select string_agg(subname, ', ') from pg_subscription join pg_database d on d.oid = subdbid
       where datname = $1 and subenabled) as subscriptions`,
    live,
  )
  if (isStandby)
    throw refuse('it is a standby', `connect the ${job.options.server ? 'server' : 'source'} to the primary`)
  if (rights.isSuperuser && isBehindPooler(server))
    throw refuse(
      'a superuser needs a temporary login for the load, which a connection pooler does not know',
      `restore as an owner with CREATEDB, or add a direct connection to servers in holdfast.yaml and use --server NAME --into ${quoteShellArg(live)}`,
    )
  if (rights.isSuperuser) return
  const user = quoteIdentifier(rights.user)
  const owner = (await findDatabaseOwner(server, live)) ?? rights.user
  const lacking = [
    ...(rights.canCreateDatabases ? [] : [{ right: 'CREATEDB', sql: `alter role ${user} createdb` }]),
    ...(rights.assignable.includes(owner)
      ? []
      : [{ right: `the rights of the owner ${owner}`, sql: `grant ${quoteIdentifier(owner)} to ${user}` }]),
  ]
  if (lacking.length > 0) {
    const grant = rights.superusers.includes(owner)
      ? `as a superuser, give the database to a role with CREATEDB, and restore as that role`
      : `as an administrator, run: ${lacking.map(({ sql }) => sql).join('; ')}`
    // A user may have created an empty database in place of a dropped one. The restore needs no rights on a missing
    // database.
    const isRecreated =
      !isCopy && !rights.assignable.includes(owner) && owner !== readRecordedSource(job.manifest).database.owner
    const drop = `if ${owner} has only created an empty ${live}, drop it, and the restore creates it with its original owner. Otherwise: `
    throw refuse(
      `the role ${rights.user} lacks ${lacking.map(({ right }) => right).join(' and ')}`,
      (isRecreated ? drop : '') +
        (job.options.server ? grant : formatRestoreLoginHint(RESTORE_ROLE, job.manifest.source)),
      !job.options.server,
    )
  }
  if (subscriptions)
    throw refuse(
      `only a superuser can stop its subscriptions during the swap: ${subscriptions}`,
      'run: alter subscription NAME disable',
    )
}

/** SQL condition that is true if the current role may end the session `pg_stat_activity a`. */
export const CAN_END_SESSION_SQL = `(current_setting('is_superuser') = 'on' or not exists (select from pg_roles where oid = a.usesysid and rolsuper)
  and (pg_has_role(a.usesysid, 'usage') or pg_has_role('pg_signal_backend', 'usage')))`

/** Returns a sentence about the sessions of a database that the login may not end, or undefined if there are none. */
export async function describeForeignSessions(server: string, database: string): Promise<string | undefined> {
  const sql = `select distinct usename::text from pg_stat_activity a where datname = $1 and usename is not null and not ${CAN_END_SESSION_SQL} order by 1`
  const roles = await queryColumn(server, sql, database)
  return roles.length > 0
    ? `${database} has sessions of ${roles.join(', ')}, which the login of the restore may not end`
    : undefined
}
