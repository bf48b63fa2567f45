/**
 * Writes the restore point that follows a physical backup. A verification replays WAL up to it.
 *
 * With `barrier: true` the table contents are recorded as well. While writers run, no snapshot matches a WAL position exactly. The barrier
 * therefore blocks writes for a few milliseconds, exports a snapshot and writes the restore point, so that both show the same data.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { messageOf } from '../../core/errors.ts'
import type { DatabaseContent } from '../../core/records.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, closeSession, connect, withClient } from '../../postgres/client.ts'
import { measureContent, mergeSequenceReadings, readSequences } from '../../postgres/content.ts'
import { listRelations } from '../../postgres/relations.ts'

export interface BackupRestorePoint {
  /** Name of the restore point in the WAL. Missing if the role may not create restore points. */
  restorePoint?: string
  lsn: string
  time: string
  /** Table contents at the restore point. Recorded only with a barrier. */
  content?: DatabaseContent
  warnings: string[]
}

export interface RestorePointOptions {
  name: string
  signal: AbortSignal
  /** Called periodically while contents are read. */
  onProgress(): void
  /** Directory of pg_dump, which reads the schema. */
  binDir: string
}

const MAX_BARRIER_ATTEMPTS = 4
const LOCK_TIMEOUT_MS = 2_000
/** If the worker hangs while it holds the locks, the server ends its session after this time and writers continue. */
const IDLE_IN_TRANSACTION_TIMEOUT_MS = 10_000

/** SQLSTATEs worth a retry: lock not available, statement timeout, deadlock, and a table that was dropped concurrently. */
const RETRYABLE_SQLSTATES = ['55P03', '57014', '40P01', '42P01']
/** Matches lock failures in the output of pg_dump. */
const DUMP_CANNOT_LOCK = /LOCK TABLE|IN ACCESS SHARE MODE/

/**
 * Writes a restore point behind a barrier and records the contents. Returns `{ refused }` with the reason if a privilege is missing or all
 * attempts to lock fail.
 */
export async function createRestorePointWithBarrier(
  connection: string,
  options: RestorePointOptions,
): Promise<BackupRestorePoint | { refused: string }> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await tryBarrier(connection, options)
    } catch (error) {
      const code = (error as { code?: string }).code ?? ''
      options.signal.throwIfAborted()
      if (code === '42501') return { refused: messageOf(error) }
      if (!RETRYABLE_SQLSTATES.includes(code) && !DUMP_CANNOT_LOCK.test(messageOf(error))) throw error
      if (attempt === MAX_BARRIER_ATTEMPTS) return { refused: `${messageOf(error)} (${MAX_BARRIER_ATTEMPTS} tries)` }
    }
    await delay(100 + Math.random() * 400 * attempt, undefined, { signal: options.signal })
  }
}

async function tryBarrier(connection: string, options: RestorePointOptions): Promise<BackupRestorePoint> {
  const { name, signal } = options
  const holder = await connect(connection)
  const reader = await connect(connection).catch(async (error: unknown) => {
    await closeSession(holder)
    throw error
  })
  const stop = () => {
    for (const client of [holder, reader]) void closeSession(client)
  }
  signal.addEventListener('abort', stop, { once: true })
  try {
    const tables = await listTablesToLock(holder)
    // TRUNCATE and table rewrites ignore snapshots, so the reader takes a weak lock to block them until it has finished. The reader must
    // lock first. Otherwise it could queue behind an ALTER TABLE that waits for the holder, while the holder waits for the reader.
    await reader.query(`begin isolation level repeatable read read only; set local lock_timeout = ${LOCK_TIMEOUT_MS}`)
    if (tables.length > 0) await reader.query(`lock table ${tables.join(', ')} in access share mode`)
    await holder.query(
      `begin; set local lock_timeout = ${LOCK_TIMEOUT_MS}; set local statement_timeout = ${LOCK_TIMEOUT_MS}; set local idle_in_transaction_session_timeout = ${IDLE_IN_TRANSACTION_TIMEOUT_MS}`,
    )
    if (tables.length > 0) await holder.query(`lock table ${tables.join(', ')} in share mode`)
    // Snapshots and locks do not apply to sequences. At the restore point, each sequence is between its values before and after.
    const before = await readSequences(holder)
    const { id } = await queryOneRow<{ id: string }>(holder, 'select pg_export_snapshot() as id')
    await reader.query(`set transaction snapshot '${id}'`)
    const point = await writeRestorePoint(holder, name)
    await holder.query('commit')
    const sequences = mergeSequenceReadings(before, await readSequences(holder))
    // pg_dump may queue behind a TRUNCATE that waits for the reader, which waits for pg_dump: the server cannot see this deadlock.
    const content = await readPhysicalContent(reader, connection, { ...options, lockWaitMs: LOCK_TIMEOUT_MS })
    await reader.query('commit')
    return { ...point, content: { ...content, sequences }, warnings: [] }
  } finally {
    signal.removeEventListener('abort', stop)
    stop()
  }
}

/** Reads the contents visible in the session's snapshot, limited to data that WAL replay to a barrier reproduces exactly. */
export async function readPhysicalContent(
  client: Client,
  connection: string,
  { binDir, signal, onProgress, lockWaitMs }: Omit<RestorePointOptions, 'name'> & { lockWaitMs?: number },
): Promise<DatabaseContent> {
  const { id: snapshot } = await queryOneRow<{ id: string }>(client, 'select pg_export_snapshot() as id')
  return measureContent(client, {
    carried: 'physical',
    sequences: false,
    schema: { connection, binDir, snapshot, ...(lockWaitMs !== undefined && { lockWaitMs }) },
    signal,
    onTable: onProgress,
    // Skip materialized views. A refresh ignores snapshots, the views cannot be locked, and their rows are derived from the tables.
    tables: ({ kind }) => kind === 'table',
  })
}

/** Writes a restore point without recording contents. If the role may not create restore points, returns the current LSN and a warning. */
async function createRestorePointWithoutBarrier(connection: string, { name }: RestorePointOptions): Promise<BackupRestorePoint> {
  const client = await connect(connection)
  try {
    return { ...(await writeRestorePoint(client, name)), warnings: [] }
  } catch (error) {
    if ((error as { code?: string }).code !== '42501') throw error
    const { lsn, time } = await queryOneRow<{ lsn: string; time: Date }>(
      client,
      'select pg_current_wal_lsn()::text as lsn, clock_timestamp() as time',
    )
    return {
      lsn,
      time: time.toISOString(),
      warnings: ['the role may not call pg_create_restore_point, so a verification cannot test the archive after the backup'],
    }
  } finally {
    await closeSession(client)
  }
}

async function writeRestorePoint(client: Client, name: string): Promise<{ restorePoint: string; lsn: string; time: string }> {
  const { lsn, time } = await queryOneRow<{ lsn: string; time: Date }>(
    client,
    `select pg_create_restore_point('${name}')::text as lsn, clock_timestamp() as time`,
  )
  return { restorePoint: name, lsn, time: time.toISOString() }
}

/**
 * Lists the tables that the barrier locks, sorted so that all barriers lock in the same order. Includes `pg_largeobject` for a superuser.
 */
async function listTablesToLock(client: Client): Promise<string[]> {
  const tables = (await listRelations(client))
    .filter(({ kind, unlogged }) => kind === 'table' && !unlogged)
    .map(({ name }) => name)
    .sort()
  const { superuser } = await queryOneRow<{ superuser: boolean }>(
    client,
    'select rolsuper as superuser from pg_roles where rolname = current_user',
  )
  return superuser ? [...tables, 'pg_catalog.pg_largeobject'] : tables
}

async function queryOneRow<Row extends object>(client: Client, sql: string): Promise<Row> {
  const { rows } = await client.query<Row>(sql)
  const row = rows[0]
  if (!row) throw new Error(`no row: ${sql}`)
  return row
}

export interface RestorePointSetup {
  connection: string
  barrier: boolean
  binDir: string
}

/**
 * Runs a checkpoint if the control file still names the previous timeline, as it does right after a promotion. A backup program that reads
 * the control file would otherwise refuse to run.
 */
export async function checkpointAfterPromotion(connection: string): Promise<void> {
  await withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ behind: boolean }>(
      "select not pg_is_in_recovery() and timeline_id <> ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int as behind from pg_control_checkpoint()",
    )
    if (rows[0]?.behind) await client.query('checkpoint')
  })
}

/**
 * Writes the restore point for the recovery point `id`, behind a barrier if configured. If the barrier fails, writes a plain restore point
 * and adds a warning.
 *
 * @param isRetry - True if an earlier attempt may have written the restore point. A new name is used then, because replay stops at the
 *   first restore point with a given name.
 */
export async function createBackupRestorePoint(
  setup: RestorePointSetup,
  { signal, onProgress }: DriverContext,
  id: string,
  isRetry: boolean,
): Promise<BackupRestorePoint> {
  const options = {
    name: isRetry ? `holdfast_${id}_${Date.now().toString(36)}` : `holdfast_${id}`,
    signal,
    binDir: setup.binDir,
    onProgress: () => onProgress({ phase: 'contents' }),
  }
  if (!setup.barrier) return createRestorePointWithoutBarrier(setup.connection, options)
  const behind = await createRestorePointWithBarrier(setup.connection, options)
  if (!('refused' in behind)) return behind
  const mark = await createRestorePointWithoutBarrier(setup.connection, options)
  return {
    ...mark,
    warnings: [...mark.warnings, `Cannot take the lock of barrier: true, so a verification cannot compare the contents: ${behind.refused}`],
  }
}

/**
 * Returns the lowest transaction ID above all completed transactions (`xmax` of the current snapshot). Call it after the backup has ended.
 */
export async function readNextXid(connection: string): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ xid: string }>('select pg_snapshot_xmax(pg_current_snapshot())::text as xid')
    return (rows[0] as { xid: string }).xid
  })
}
