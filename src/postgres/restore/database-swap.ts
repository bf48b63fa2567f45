/**
 * Replaces a live database with a staging database: swaps the names atomically, and handles its replication slots and
 * subscriptions.
 */
import { errors, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, queryColumn, queryRows, queryValue, withClient } from '../connection/client.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { becomesTrue, until } from '../../util/concurrency/wait.ts'
import { CAN_END_SESSION_SQL, describeForeignSessions } from './restore-target.ts'

interface DatabaseSwapOptions extends Pick<DriverContext, 'onProgress'> {
  /** Connection string to a database of the server other than `live` and `staging`. */
  server: string
  live: string
  staging: string
  /**
   * The OID of the `staging` database when it was loaded. If the OID differs now, another attempt has recreated that
   * database.
   */
  oid: string
  /** New name for the replaced database. Undefined if there is none. */
  oldName: string | undefined
}

const MAX_RENAME_ATTEMPTS = 10

/**
 * Replaces the live database with the staging database. Both databases are renamed in one transaction, so that the live
 * name always exists. Existing sessions are terminated, and the old database refuses connections after the swap.
 */
export async function swapDatabaseNames(swap: DatabaseSwapOptions): Promise<void> {
  const { server, live, staging } = swap
  await withClient(server, {}, async (terminator) => {
    await requireNoPreparedTransactions(terminator, live)
    for (let attempt = 1; ; attempt += 1) {
      // Without this check, the attempts would disconnect the other clients in vain.
      const sessions = await describeForeignSessions(server, live)
      if (sessions)
        throw errors.sourceUnfit(`Cannot put the restored database in place: ${sessions}`, {
          object: live,
          next: 'nothing was changed; close these sessions, or grant pg_signal_backend to the login, then start the restore again',
        })
      const failure = await trySwap(swap, terminator)
      if (!failure) return
      // 55006 is object_in_use.
      if ((failure as { code?: string }).code === '55006' && attempt < MAX_RENAME_ATTEMPTS) continue
      const reason = `swapping the names of ${live} and ${staging} failed: ${messageOf(failure)}`
      throw errors.processFailed(`Cannot put the restored database in place: ${reason}`, {
        object: live,
        cause: failure,
        next: 'nothing was changed; stop the programs that connect to the database, then start the restore again',
      })
    }
  })
}

/** Makes one attempt to swap the database names. Returns the error, or undefined if the swap was committed. */
async function trySwap(
  { server, live, staging, oid, oldName, onProgress }: DatabaseSwapOptions,
  terminator: Client,
): Promise<unknown> {
  let hasEnded = false
  const failure = withClient(server, {}, async (client) => {
    await client.query('set lock_timeout = 10000')
    await client.query('begin')
    onProgress({ phase: `wait for the sessions of ${live} to end` })
    // The rename blocks new sessions and waits a few seconds for existing sessions, which `terminateSessions` ends
    // meanwhile. Connections are not disabled beforehand, because a crash could leave them disabled.
    if (oldName) await client.query(`alter database ${quoteIdentifier(live)} rename to ${quoteIdentifier(oldName)}`)
    onProgress({ phase: `give the restored database the name ${live}` })
    await client.query(`alter database ${quoteIdentifier(staging)} rename to ${quoteIdentifier(live)}`)
    // Check the OID after the rename, whose lock prevents another attempt from recreating the database.
    const { rowCount } = await client.query('select from pg_database where datname = $1 and oid::text = $2', [
      live,
      oid,
    ])
    if (rowCount === 0) throw new Error(`${staging} is not the database that was restored`)
    if (oldName) await disableDatabase(client, oldName)
    await client.query('commit')
  })
    .catch((error: unknown) => error)
    .finally(() => {
      hasEnded = true
    })
  const terminateSessions = async () => {
    const sql = `select pg_terminate_backend(pid) from pg_stat_activity a where datname in ($1, $2) and pid <> pg_backend_pid() and ${CAN_END_SESSION_SQL}
      and (usesysid is not null or current_setting('is_superuser') = 'on')`
    await terminator.query(sql, [live, staging])
    return hasEnded
  }
  await until(terminateSessions, {
    timeoutMs: 120_000,
    everyMs: 50,
    label: `the names of ${live} and ${staging} to be swapped`,
  })
  return failure
}

async function disableDatabase(client: Client, name: string): Promise<void> {
  await client.query(`alter database ${quoteIdentifier(name)} allow_connections false`)
  // The old subscriptions share their slots with the restored ones, and would consume the changes once connections are
  // allowed again.
  const enabled = 'subenabled and subdbid = (select oid from pg_database where datname = $1)'
  const { rowCount } = await client.query(`select from pg_subscription where ${enabled}`, [name])
  if (rowCount !== 0) await client.query(`update pg_subscription set subenabled = false where ${enabled}`, [name])
}

async function requireNoPreparedTransactions(client: Client, live: string): Promise<void> {
  const prepared = await queryColumn(client, 'select gid from pg_prepared_xacts where database = $1', live)
  if (prepared.length === 0) return
  throw errors.sourceUnfit(`Cannot replace ${live}: it has prepared transactions: ${prepared.join(', ')}`, {
    object: live,
    next: `connect to ${live}, and run COMMIT PREPARED or ROLLBACK PREPARED for each`,
  })
}

/** Runs a query that generates SQL statements, then runs each generated statement. */
const runGeneratedSql = (server: string, generator: string, values: unknown[]): Promise<void> =>
  withClient(server, {}, async (client) => {
    for (const statement of await queryColumn(client, generator, ...values)) await client.query(statement)
  })

/**
 * Moves the database `to` into the tablespace of the database `from`. Call this function while `to` is empty, because
 * the move copies all its files.
 */
export async function copyTablespace(server: string, from: string, to: string): Promise<void> {
  await runGeneratedSql(
    server,
    `select format('alter database %I set tablespace %I', made.datname, spcname) as statement
     from pg_database source join pg_tablespace s on s.oid = source.dattablespace join pg_database made on made.dattablespace <> s.oid
     where source.datname = $1 and made.datname = $2 and has_tablespace_privilege(s.oid, 'create')`,
    [from, to],
  )
}

/** Drops the database if it exists, and terminates its sessions. */
export async function dropDatabase(server: string, name: string): Promise<void> {
  const unmark = `select format('alter database %I is_template false', datname) from pg_database where datname = $1 and datistemplate`
  await runGeneratedSql(server, unmark, [name])
  const drop = `drop database if exists ${quoteIdentifier(name)}`
  await queryRows(server, `${drop} with (force)`).catch((error: { code?: string }) => {
    // FORCE can fail for an ordinary role if autovacuum works in the database. A plain DROP ends that worker itself.
    if (error.code !== '42501') throw error
    return queryRows(server, drop)
  })
}

function listLogicalSlots(server: string, database: string): Promise<string[]> {
  return queryColumn(
    server,
    'select slot_name::text from pg_replication_slots where database = $1 and not temporary order by 1',
    database,
  )
}

const canDropSlots = (server: string) =>
  queryValue<boolean>(server, 'select rolsuper or rolreplication from pg_roles where rolname = current_user')

/**
 * Describes how replacing a database affects its logical replication slots and subscriptions, for the confirmation
 * prompt. Slots and subscriptions remain attached to the old, renamed database.
 */
export async function describeReplicationEffects(server: string, database: string): Promise<string[]> {
  const slots = (await listLogicalSlots(server, database)).join(', ')
  const sql = `select subname::text from pg_subscription join pg_database d on d.oid = subdbid where datname = $1 order by 1`
  const subscriptions = (await queryColumn(server, sql, database)).join(', ')
  return [
    slots &&
      `its logical slots ${slots} ${(await canDropSlots(server)) ? 'are dropped' : 'stop working'}, and you must create them again`,
    subscriptions && `its subscriptions ${subscriptions} stop, and must copy their tables again`,
  ].filter(Boolean)
}

/**
 * Drops the logical slots of the replaced database, which would otherwise retain WAL until the disk is full. Returns a
 * note for the operator, or calls `warn` if slots remain.
 */
export async function dropSlots(
  server: string,
  oldName: string,
  live: string,
  warn: (warning: string) => void,
): Promise<string[]> {
  const names = (await listLogicalSlots(server, oldName)).join(', ')
  if (names === '') return []
  // A terminated consumer session holds its slot for a short time.
  const drop = async () => {
    await queryRows(
      server,
      'select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = $1 and not active',
      oldName,
    )
    return (await listLogicalSlots(server, oldName)).length === 0
  }
  const dropOrWait = () =>
    becomesTrue(drop, { timeoutMs: 30_000, everyMs: 100, label: `the slots ${names} of ${oldName} to be free` })
  // A provider can allow its administrator to drop slots without the attribute REPLICATION.
  const isDropped = await ((await canDropSlots(server)) ? dropOrWait() : drop().catch(() => false))
  if (isDropped)
    return [
      `these logical slots were dropped with the old database: ${names}. Create them again in ${live}, and let each consumer (subscription, Debezium) read its tables again`,
    ]
  warn(
    `the logical slots ${names} of ${oldName} are no longer needed, and retain WAL: terminate their sessions, then drop them with select pg_drop_replication_slot(…), or drop ${oldName}`,
  )
  return []
}

/**
 * Compares the logical replication subscriptions of the restored database `live` and the replaced database `oldName`.
 * Returns a note for the operator about each subscription that is now missing or disabled. Subscriptions restored from
 * a pg_dump archive are always disabled.
 */
export async function describeStoppedSubscriptions(server: string, oldName: string, live: string): Promise<string[]> {
  const rows = await queryRows<{ name: string; isLost: boolean }>(
    server,
    `select old.subname::text as name, new.subname is null as "isLost" from pg_catalog.pg_subscription old
     left join pg_catalog.pg_subscription new
       on new.subname = old.subname and new.subdbid = (select oid from pg_catalog.pg_database where datname = $2)
     where old.subdbid = (select oid from pg_catalog.pg_database where datname = $1)
       and (new.subname is null or not new.subenabled) order by 1`,
    oldName,
    live,
  )
  return rows.map(({ name, isLost }) =>
    isLost
      ? `the subscription ${name} of ${live} is not in the backup. Drop its slot on the publisher, where it retains WAL, then create the subscription again`
      : `the subscription ${name} of ${live} is stopped. To copy its tables again, empty them, then: alter subscription ${name} enable; alter subscription ${name} refresh publication;`,
  )
}
