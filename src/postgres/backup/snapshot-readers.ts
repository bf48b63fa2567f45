/** Opens read-only sessions that share one exported snapshot, and reports their lock timeouts. */
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import {
  type Client,
  closeSession,
  connect,
  type ConnectOptions,
  describeConnection,
  queryRow,
  queryValue,
} from '../connection/client.ts'

/** Open sessions that all see the same snapshot. */
interface SnapshotReaders {
  /** The open sessions, each in a read-only transaction on the shared snapshot. */
  clients: readonly [Client, ...Client[]]
  snapshot: string
  /** The server's time (ISO 8601, UTC) and WAL position, read right after the snapshot was exported or imported. */
  time: string
  lsn: string
}

const BEGIN = 'begin transaction isolation level repeatable read read only'

/**
 * Opens read-only sessions that share one PostgreSQL snapshot, passes them to `use`, and closes them afterwards.
 *
 * Options:
 * - `count`: the number of sessions. Defaults to 1.
 * - `snapshot`: the ID of an exported snapshot to use. Defaults to a new snapshot.
 * - `lockWaitMs`: the lock timeout. Defaults to 60 seconds.
 * - `signal`: cancels running queries when aborted.
 *
 * @throws SOURCE_LOCKED if a standby cancels a session, or a program that `use` runs, because of a recovery conflict.
 */
export async function withReaders<T>(
  connection: string,
  options: ConnectOptions & { count?: number; snapshot?: string; lockWaitMs?: number },
  use: (readers: SnapshotReaders) => Promise<T>,
): Promise<T> {
  const clients: Client[] = []
  // If the server ends an idle session, the next query fails without the reason.
  const endings: unknown[] = []
  try {
    const open = async (snapshot?: string): Promise<Client> => {
      const client = await openReader(connection, { ...options, snapshot })
      clients.push(client)
      client.on('error', (error) => endings.push(error))
      return client
    }
    const first = await open(options.snapshot)
    const snapshot = options.snapshot ?? (await queryValue<string>(first, 'select pg_catalog.pg_export_snapshot()'))
    const { time, lsn } = await queryRow<{ time: string; lsn: string | null }>(
      first,
      `select pg_catalog.to_char(pg_catalog.timezone('UTC', pg_catalog.clock_timestamp()), 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time,
         (case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_last_wal_replay_lsn() else pg_catalog.pg_current_wal_insert_lsn() end)::text as lsn`,
    )
    while (clients.length < (options.count ?? 1)) await open(snapshot)
    return await use({ clients: clients as [Client, ...Client[]], snapshot, time, lsn: lsn ?? '' })
  } catch (cause) {
    const conflict = [cause, ...endings].find(isRecoveryConflict)
    if (!conflict) throw cause
    throw recoveryConflictError(
      connection,
      `the standby cancelled the session to replay WAL: ${messageOf(conflict)}`,
      cause,
    )
  } finally {
    await Promise.all(clients.map(closeSession))
  }
}

/** Returns the SOURCE_LOCKED error for a session that was in the way of a standby's replay. */
export function recoveryConflictError(connection: string, reason: string, cause: unknown): HoldfastError {
  const server = describeConnection(connection)
  return errors.sourceLocked(`Cannot read ${server}: ${reason}`, {
    object: server,
    cause,
    next: 'on the standby, set hot_standby_feedback = on, or raise max_standby_streaming_delay and max_standby_archive_delay; or back up the primary',
  })
}

/**
 * The messages may be translated. A read-only session at this isolation level gets a serialization failure (40001) for
 * no other reason.
 */
const isRecoveryConflict = (error: unknown): boolean =>
  (error as { code?: string } | undefined)?.code === '40001' || /conflict with recovery/.test(messageOf(error))

/** Opens one read-only session, in the exported `snapshot` or else in a new one. The caller closes it. */
async function openReader(
  connection: string,
  options: ConnectOptions & { snapshot?: string; lockWaitMs?: number },
): Promise<Client> {
  options.signal?.throwIfAborted()
  const client = await connect(connection, options)
  try {
    await beginReading(client, options)
    return client
  } catch (error) {
    await closeSession(client)
    throw error
  }
}

/** Starts a read-only transaction in a new session, in the exported `snapshot` or else in a new one. */
export async function beginReading(
  client: Client,
  { snapshot, lockWaitMs = 60_000 }: { snapshot?: string; lockWaitMs?: number },
): Promise<void> {
  // A snapshot can be imported only before the first query, and SHOW does not count as a query.
  const settings = readerSettings(Number(await queryValue(client, 'show server_version_num')), lockWaitMs)
  await client.query([BEGIN, ...settings.map((setting) => `set local ${setting}`)].join('; '))
  if (snapshot) await client.query(`set transaction snapshot '${snapshot.replaceAll("'", '')}'`)
}

/**
 * Returns the settings of a snapshot session. The settings apply the lock timeout, and disable the other timeouts of
 * the server, role or database.
 */
function readerSettings(version: number, lockWaitMs: number): string[] {
  return [
    'statement_timeout = 0',
    'idle_in_transaction_session_timeout = 0',
    `lock_timeout = ${lockWaitMs}`,
    // Makes the server cancel a query when its client has disconnected.
    ...(version >= 140_000 ? ['client_connection_check_interval = 2000'] : []),
    ...(version >= 170_000 ? ['transaction_timeout = 0'] : []),
  ]
}

/**
 * Converts a lock timeout in a Holdfast session or in pg_dump to a SOURCE_LOCKED error. Returns any other error
 * unchanged.
 */
export function translateLockTimeout(error: unknown, server: string): unknown {
  // 55P03 is lock_not_available. pg_dump's error quotes the LOCK TABLE statement that failed.
  const table = /LOCK TABLE (.+) IN ACCESS SHARE MODE/.exec(messageOf(error))?.[1]
  if ((error as { code?: string }).code !== '55P03' && table === undefined) return error
  // A full lock table also makes LOCK TABLE fail, and the server's hint names the setting to raise.
  if (/max_locks_per_transaction/.test(messageOf(error))) return error
  return errors.sourceLocked(
    `Cannot read ${table ?? 'a table'} of ${server}: another session holds a lock on it: ${messageOf(error)}`,
    {
      object: table ?? server,
      cause: error,
    },
  )
}
