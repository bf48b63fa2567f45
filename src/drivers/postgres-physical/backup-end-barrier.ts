/**
 * Writes a restore point (a named position in the WAL) after a physical backup. A verification replays WAL up to that
 * position.
 *
 * If the source sets `barrier: true`, the table contents at the restore point are recorded too, for comparison with the
 * restored data. Writes to all tables are blocked briefly while a snapshot is exported and the restore point is
 * written, so that both show the same data.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { DatabaseContent } from '../../core/records/schemas.ts'
import { toWarnings } from '../../core/warnings.ts'
import {
  type Client,
  closeSession,
  connect,
  queryRow,
  queryValue,
  withClient,
} from '../../postgres/connection/client.ts'
import { readColumnTypes } from '../../postgres/restore/live-tables.ts'
import { measureContent, mergeSequenceReadings, readSequences } from '../../postgres/verify/content-digests.ts'
import { listRelations } from '../../postgres/backup/table-selection.ts'
import { switchWalAndAwaitArchive } from './archiver-health.ts'
import type { PhysicalBackupJob, WalArchive } from './engine.ts'

interface WalPosition {
  /** The name of the restore point in the WAL. Missing if the role may not create restore points. */
  restorePoint?: string
  lsn: string
  time: string
}

/**
 * The result of writing a restore point while writes are blocked: its position and the table contents, or the reason
 * for the failure.
 */
type BarrierResult = Partial<{ position: WalPosition; content: DatabaseContent; failureReason: string }>

/** The database whose contents are measured. `binDir` is the directory of the pg_dump program that reads the schema. */
type ContentSource = DriverContext & { connection: string; binDir: string }

const MAX_BARRIER_ATTEMPTS = 4
const LOCK_TIMEOUT_MS = 2_000
/**
 * Idle timeout of the session that blocks writes. If the worker hangs while holding the table locks, the server ends
 * the session after this time and writers continue.
 */
const IDLE_IN_TRANSACTION_TIMEOUT_MS = 10_000

const INSUFFICIENT_PRIVILEGE = '42501'
/**
 * SQLSTATEs worth a retry: lock not available, statement timeout, deadlock, and a table that was dropped concurrently.
 */
const RETRYABLE_SQLSTATES = ['55P03', '57014', '40P01', '42P01']
/** Matches lock failures in the output of pg_dump. */
const DUMP_CANNOT_LOCK = /LOCK TABLE|IN ACCESS SHARE MODE/

/**
 * Writes a restore point (a named position in the WAL) after a finished backup, and waits until that WAL is archived.
 *
 * If the source sets `barrier: true`, also blocks writes briefly to record the table contents at the restore point, for
 * later verification. If the tables cannot be locked, the contents are omitted with a warning.
 *
 * @param isRetry - True if an earlier attempt may have written a restore point. The retry then uses a new name, because
 *   replay stops at the first restore point with a given name.
 * @returns The WAL `position` of the restore point, the recorded `content` and `warnings`. `position.nextXid` is
 *   greater than the ID of every transaction that completed before the backup ended.
 */
export async function markBackupEnd(job: PhysicalBackupJob, archive: WalArchive, isRetry: boolean) {
  const { connection, config, request } = job
  job.onProgress({ phase: 'restore point' })
  const nextXid = await queryValue(connection, 'select pg_snapshot_xmax(pg_current_snapshot())::text')
  const name = isRetry ? `holdfast_${request.id}_${Date.now().toString(36)}` : `holdfast_${request.id}`
  const barrier = config.barrier ? await createRestorePointWithBarrier({ ...job, binDir: config.binDir }, name) : {}
  const position =
    barrier.position ?? (await withClient(connection, {}, (client) => createPlainRestorePoint(client, name)))
  await switchWalAndAwaitArchive(job, archive)
  const messages = [
    position.restorePoint === undefined &&
      'the role may not call pg_create_restore_point, so a verification cannot test the archive after the backup',
    barrier.failureReason &&
      `Cannot lock the tables for "barrier: true", so a verification cannot compare the contents: ${barrier.failureReason}`,
  ].filter((text) => typeof text === 'string')
  return {
    position: { ...position, nextXid },
    content: barrier.content,
    warnings: toWarnings('not-checked', ...messages),
  }
}

/**
 * Writes a restore point while writes are briefly blocked, and records the table contents at that position. If a
 * privilege is missing or locking fails, returns the reason as `failureReason`.
 */
export async function createRestorePointWithBarrier(source: ContentSource, name: string): Promise<BarrierResult> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await tryBarrier(source, name)
    } catch (error) {
      const code = (error as { code?: string }).code ?? ''
      source.signal.throwIfAborted()
      if (code === INSUFFICIENT_PRIVILEGE) return { failureReason: messageOf(error) }
      if (!RETRYABLE_SQLSTATES.includes(code) && !DUMP_CANNOT_LOCK.test(messageOf(error))) throw error
      if (attempt === MAX_BARRIER_ATTEMPTS)
        return { failureReason: `${messageOf(error)} (${MAX_BARRIER_ATTEMPTS} attempts)` }
    }
    await delay(100 + Math.random() * 400 * attempt, undefined, { signal: source.signal })
  }
}

async function tryBarrier(source: ContentSource, name: string): Promise<BarrierResult> {
  const { connection, signal } = source
  const lockHolder = await connect(connection)
  const reader = await connect(connection).catch(async (error: unknown) => {
    await closeSession(lockHolder)
    throw error
  })
  const closeSessions = () => {
    for (const client of [lockHolder, reader]) void closeSession(client)
  }
  signal.addEventListener('abort', closeSessions, { once: true })
  try {
    const tables = await listTablesToLock(lockHolder)
    // TRUNCATE and table rewrites ignore snapshots, so the reader takes a weak lock to block them until it has
    // finished. The reader must lock first. Otherwise it could queue behind an ALTER TABLE that waits for the holder,
    // while the holder waits for the reader.
    await reader.query(`begin isolation level repeatable read read only; set local lock_timeout = ${LOCK_TIMEOUT_MS}`)
    if (tables.length > 0) await reader.query(`lock table ${tables.join(', ')} in access share mode`)
    await lockHolder.query(
      `begin; set local lock_timeout = ${LOCK_TIMEOUT_MS}; set local statement_timeout = ${LOCK_TIMEOUT_MS}; set local idle_in_transaction_session_timeout = ${IDLE_IN_TRANSACTION_TIMEOUT_MS}`,
    )
    if (tables.length > 0) await lockHolder.query(`lock table ${tables.join(', ')} in share mode`)
    // Snapshots and locks do not apply to sequences. At the restore point, each sequence is between its values before
    // and after.
    const before = await readSequences(lockHolder)
    await reader.query(`set transaction snapshot '${await exportSnapshot(lockHolder)}'`)
    const position = await writeRestorePoint(lockHolder, name)
    await lockHolder.query('commit')
    const sequences = mergeSequenceReadings(before, await readSequences(lockHolder))
    // pg_dump may queue behind a TRUNCATE that waits for the reader, which waits for pg_dump: the server cannot see
    // this deadlock.
    const content = await readPhysicalContent(reader, source, LOCK_TIMEOUT_MS)
    await reader.query('commit')
    return { position, content: { ...content, sequences } }
  } finally {
    signal.removeEventListener('abort', closeSessions)
    closeSessions()
  }
}

/**
 * Measures the database contents in the session's snapshot. Includes only the data that WAL replay reproduces exactly,
 * so sequences, unlogged tables and materialized views are skipped.
 */
export async function readPhysicalContent(
  client: Client,
  source: ContentSource,
  lockWaitMs?: number,
): Promise<DatabaseContent> {
  const { connection, binDir, signal } = source
  const content = await measureContent(client, {
    backupKind: 'physical',
    usesCopy: true,
    sequences: false,
    schema: { connection, binDir, snapshot: await exportSnapshot(client), lockWaitMs },
    signal,
    onTable: () => source.onProgress({ phase: 'contents' }),
    // Skip materialized views. A refresh ignores snapshots, the views cannot be locked, and their rows are derived from
    // the tables.
    tables: ({ kind }) => kind === 'table',
  })
  return { ...content, columns: await readColumnTypes(client) }
}

const exportSnapshot = (client: Client) => queryValue(client, 'select pg_export_snapshot()')

/**
 * Writes a restore point without recording contents. If the role may not create restore points, returns the current
 * LSN.
 */
async function createPlainRestorePoint(client: Client, name: string): Promise<WalPosition> {
  try {
    return await writeRestorePoint(client, name)
  } catch (error) {
    if ((error as { code?: string }).code !== INSUFFICIENT_PRIVILEGE) throw error
    return readPosition(client, 'pg_current_wal_lsn()')
  }
}

async function writeRestorePoint(client: Client, name: string): Promise<WalPosition> {
  return { restorePoint: name, ...(await readPosition(client, `pg_create_restore_point('${name}')`)) }
}

async function readPosition(client: Client, lsnExpression: string): Promise<WalPosition> {
  const { lsn, time } = await queryRow<{ lsn: string; time: Date }>(
    client,
    `select ${lsnExpression}::text as lsn, clock_timestamp() as time`,
  )
  return { lsn, time: time.toISOString() }
}

/**
 * Lists the tables to lock in order to block writes. The list is sorted, so that concurrent backups lock in the same
 * order. Includes `pg_largeobject` for a superuser.
 */
async function listTablesToLock(client: Client): Promise<string[]> {
  const tables = (await listRelations(client))
    .filter(({ kind, unlogged }) => kind === 'table' && !unlogged)
    .map(({ name }) => name)
    .sort()
  const isSuperuser = await queryValue<boolean>(client, 'select rolsuper from pg_roles where rolname = current_user')
  return isSuperuser ? [...tables, 'pg_catalog.pg_largeobject'] : tables
}

/**
 * Runs a checkpoint if the control file still names the previous timeline, as it does right after a promotion. A backup
 * program that reads the control file would otherwise refuse to run.
 */
export async function checkpointAfterPromotion(connection: string): Promise<void> {
  const isBehind = await queryValue<boolean>(
    connection,
    "select not pg_is_in_recovery() and timeline_id <> ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int from pg_control_checkpoint()",
  )
  if (isBehind) await withClient(connection, {}, (client) => client.query('checkpoint'))
}
