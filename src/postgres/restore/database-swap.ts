/**
 * Replaces a live database with a staging database: swaps the names atomically, and handles its replication slots and
 * subscriptions.
 */
import { errors, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, queryColumn, queryRows, queryValue, withClient } from '../connection/client.ts'
import { withDatabase } from '../connection/conninfo.ts'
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
  /**
   * Called with the last session of the replaced database, while no other session exists or can begin. It may connect
   * to `staging`. The names are swapped only if it succeeds. Each attempt calls it again.
   */
  onIdle?(last: Client): Promise<void>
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

const TERMINATE_SQL = `select pg_terminate_backend(pid) from pg_stat_activity a
  where datname in ($1, $2) and pid not in (pg_backend_pid(), $3) and ${CAN_END_SESSION_SQL}
    and (usesysid is not null or current_setting('is_superuser') = 'on')`

/** True if a rename has locked the database `$1` against new sessions. */
const IS_LOCKED_SQL = `select exists (select from pg_locks l join pg_database d on d.oid = l.objid
  where l.classid = 'pg_database'::regclass and d.datname = $1 and l.mode = 'AccessExclusiveLock' and l.granted)`

const IS_ALONE_SQL =
  'select not exists (select from pg_stat_activity where datname = $1 and usesysid is not null and pid <> $2)'

/** Makes one attempt to swap the database names. Returns the error, or undefined if the swap was committed. */
async function trySwap(swap: DatabaseSwapOptions, terminator: Client): Promise<unknown> {
  const { server, live, staging, oldName, onIdle } = swap
  let hasEnded = false
  let failure: Promise<unknown> | undefined
  const startRenames = (ready?: Promise<unknown>) => {
    failure = withClient(server, {}, (client) => renameDatabases(client, swap, ready))
      .catch((error: unknown) => error)
      .finally(() => {
        hasEnded = true
      })
  }
  const endSessions = (sparedPid = 0, isDone = async () => false) => {
    const terminate = async () => {
      await terminator.query(TERMINATE_SQL, [live, staging, sparedPid])
      return hasEnded || isDone()
    }
    const label = `the names of ${live} and ${staging} to be swapped`
    return until(terminate, { timeoutMs: 120_000, everyMs: 50, label })
  }

  // The first rename keeps new sessions out while it waits for the spared one, which thus sees the final state.
  if (onIdle && oldName) {
    const handedOver = Promise.withResolvers<unknown>()
    const useLastSession = async (last: Client) => {
      // The transaction keeps a pooler on the same server session.
      await last.query('begin; set local idle_in_transaction_session_timeout = 0')
      const pid = await queryValue<number>(last, 'select pg_backend_pid()')
      startRenames(handedOver.promise)
      const ask = (sql: string, ...values: unknown[]) => queryValue<boolean>(terminator, sql, live, ...values)
      await endSessions(pid, async () => (await ask(IS_LOCKED_SQL)) && ask(IS_ALONE_SQL, pid))
      if (!hasEnded) await onIdle(last)
    }
    const error = await withClient(withDatabase(server, live), {}, useLastSession).catch((cause: unknown) => cause)
    if (!failure) return error
    handedOver.resolve(error)
  } else startRenames()

  await endSessions()
  return failure
}

/**
 * Renames both databases in one transaction.
 *
 * @param ready - Awaited between the renames. If it resolves to an error, the transaction is rolled back.
 */
async function renameDatabases(
  client: Client,
  { live, staging, oid, oldName, onProgress }: DatabaseSwapOptions,
  ready?: Promise<unknown>,
): Promise<void> {
  await client.query('set lock_timeout = 10000')
  await client.query('begin')
  onProgress({ phase: `wait for the sessions of ${live} to end` })
  // The rename blocks new sessions and waits a few seconds for existing sessions, which are terminated meanwhile.
  // Connections are not disabled beforehand, because a crash could leave them disabled.
  if (oldName) await client.query(`alter database ${quoteIdentifier(live)} rename to ${quoteIdentifier(oldName)}`)
  const error = await ready
  if (error) throw error

  onProgress({ phase: `give the restored database the name ${live}` })
  await client.query(`alter database ${quoteIdentifier(staging)} rename to ${quoteIdentifier(live)}`)
  // Check the OID after the rename, whose lock prevents another attempt from recreating the database.
  const { rowCount } = await client.query('select from pg_database where datname = $1 and oid::text = $2', [live, oid])
  if (rowCount === 0) throw new Error(`${staging} is not the database that was restored`)
  if (oldName) await disableDatabase(client, oldName)
  await client.query('commit')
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
