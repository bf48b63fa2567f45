/**
 * Exports the writes that the old primary committed after the sites diverged.
 *
 * The writes are found in the old primary's own WAL and data, without help from clients. The export runs before the site is rewound.
 */
import { chmod, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type Client, withClient } from '../../postgres/client.ts'
import { changeOwner, startInstance, stopInstance } from '../../postgres/instance.ts'
import { readSiteControlData } from '../control-data.ts'
import {
  ensureOldDataCopy,
  exists,
  hasOldDataCopy,
  isDivergenceKnown,
  writeOldDataRecord,
  type DivergencePoint,
} from '../rebuild/old-data-dir.ts'
import {
  exportDatabase,
  formatNameList,
  indexChangesByName,
  listChangedSharedCatalogs,
  type LostTable,
  type RowSink,
  selectDatabaseChanges,
} from './rows.ts'
import { getRebuildPaths, makeStartableAsPrimary } from '../rebuild/state.ts'
import { type Site, siteUser } from '../site.ts'
import { type ArchiveGet, parseLsn } from '../wal-files.ts'
import { scanCommitsAfter, type WalScanResult } from './wal-scan.ts'

export type { LostTable, RowSink } from './rows.ts'

export interface LostWrites {
  unknown: false
  transactions: number
  /** Commit times of the first and the last lost transaction. */
  firstAt?: string
  lastAt?: string
  tables: LostTable[]
  /** Keys of the exported files, as returned by the sink. */
  files: string[]
  bytes: number
  warnings: string[]
}

/** The lost writes, or the reason why they cannot be determined. */
export type LostWritesReport = LostWrites | { unknown: true; why: string }

export interface LostWritesExportRequest {
  /** The old primary. It must be stopped, and may be fenced. */
  old: Site
  fork: DivergencePoint
  sink: RowSink
  archiveGet?: ArchiveGet | undefined
  onProgress?: (phase: string) => void
}

/**
 * Counts the lost transactions and exports their rows as CSV. Reads from a copy of the old data directory, so the export can be repeated
 * until that copy is removed.
 *
 * @returns `unknown: true` if the old WAL cannot be read to its end or the old data cannot be recovered.
 */
export async function exportLostWrites(request: LostWritesExportRequest): Promise<LostWritesReport> {
  const report = await countAndExport(request)
  // Only a complete export allows the copy to be deleted once the site is streaming.
  if (isExportComplete(report)) await writeOldDataRecord(getRebuildPaths(request.old.dataDir), request.fork, true)
  return report
}

/** Returns true if all lost writes were exported. */
export const isExportComplete = (report: LostWritesReport): boolean => !report.unknown && report.warnings.length === 0

async function countAndExport(request: LostWritesExportRequest): Promise<LostWritesReport> {
  const { old, fork } = request
  const folders = getRebuildPaths(old.dataDir)
  if (!isDivergenceKnown(fork)) return { unknown: true, why: `Cannot tell where the history of ${folders.kept} branched off` }
  const from = (await hasOldDataCopy(folders, fork)) ? folders.kept : folders.data
  if (!(await exists(join(from, 'pg_wal')))) return { unknown: true, why: `${join(from, 'pg_wal')} is missing` }
  request.onProgress?.('reading the WAL')
  const scan = await scanOldWal(request, from)
  if (scan.unreadable) return { unknown: true, why: scan.unreadable }
  request.onProgress?.('keeping the old data')
  const kept = await ensureOldDataCopy(old, fork)
  const first = scan.commits[0]
  if (!first) return { unknown: false, transactions: 0, tables: [], files: [], bytes: 0, warnings: [] }
  request.onProgress?.('recovering the old data in isolation')
  const last = scan.commits.at(-1) ?? first
  const transactions = scan.commits.length
  try {
    const loss = await withIsolatedCluster(old, kept, async (instance) => {
      await requireRecovered(instance, last.lsn)
      return exportAll(request, scan, instance)
    })
    return { unknown: false, transactions, firstAt: first.at, lastAt: last.at, ...loss }
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'SOURCE_UNFIT') throw error
    return {
      unknown: true,
      why: `Cannot read the rows of ${transactions} transactions that were committed there after ${fork.lsn}: ${error.message}`,
    }
  }
}

/**
 * Throws SOURCE_UNFIT if the copy did not recover up to `lsn`. The archive may have more WAL than the copy, which then lacks those rows.
 */
async function requireRecovered(instance: IsolatedOldCluster, lsn: string): Promise<void> {
  const sql = 'select checkpoint_lsn::text as lsn from pg_control_checkpoint()'
  const recovered = await instance.query('postgres', async (client) => (await client.query<{ lsn: string }>(sql)).rows[0]?.lsn ?? '0/0')
  if (parseLsn(recovered) < parseLsn(lsn))
    throw errors.sourceUnfit(`Cannot export all writes: the old data recovers only up to ${recovered}, and the last write is at ${lsn}`)
}

async function scanOldWal({ old, fork, archiveGet }: LostWritesExportRequest, dataDir: string): Promise<WalScanResult> {
  const control = await readSiteControlData({ ...old, dataDir })
  const workDir = await mkdtemp(join(tmpdir(), 'holdfast-wal-'))
  // The command that fetches from the archive may run as another user and must be able to traverse this directory.
  await chmod(workDir, 0o711)
  const scan = await scanCommitsAfter({
    binDir: old.binDir,
    walDir: join(dataDir, 'pg_wal'),
    archiveGet,
    timeline: fork.timeline,
    segmentBytes: Number(control.raw['Bytes per WAL segment']) || undefined,
    from: fork.lsn,
    workDir,
    signal: old.signal,
  })
  if (scan.unreadable) return scan
  // Recovery starts at the checkpoint record, so WAL that ends before it is truncated.
  const isTruncated = control.timeline === fork.timeline && parseLsn(scan.end) < parseLsn(control.checkpointLsn)
  return isTruncated ? { ...scan, unreadable: `the WAL ends at ${scan.end}, before the last checkpoint at ${control.checkpointLsn}` } : scan
}

async function exportAll(
  { old, sink, onProgress }: LostWritesExportRequest,
  scan: WalScanResult,
  instance: IsolatedOldCluster,
): Promise<Pick<LostWrites, 'tables' | 'files' | 'bytes' | 'warnings'>> {
  const xids = `{${scan.commits.flatMap(({ xid, subxids }) => [xid, ...subxids]).join(',')}}`
  const loss = { tables: [] as LostTable[], files: [] as string[], bytes: 0, warnings: [] as string[] }
  for (const database of await listDatabases(instance)) {
    if (!database.open) {
      if (selectDatabaseChanges(scan.changesByTable, database.oid).size > 0)
        loss.warnings.push(`${database.name}: does not accept connections; its rows are not exported`)
      continue
    }
    onProgress?.(`exporting from ${database.name}`)
    const found = await instance.query(database.name, (client) =>
      exportDatabase({
        client,
        connection: instance.connection(database.name),
        binDir: old.binDir,
        database,
        xids,
        changes: scan.changesByTable,
        complete: scan.complete,
        sink,
      }),
    )
    loss.tables.push(...found.tables)
    loss.files.push(...found.files)
    loss.bytes += found.bytes
    loss.warnings.push(...found.warnings)
  }
  const globals = await findChangedGlobals(instance, scan)
  if (globals.length > 0)
    loss.warnings.push(
      `the lost transactions changed roles, databases or settings of them (${formatNameList(globals)}); such changes are not exported`,
    )
  return loss
}

async function findChangedGlobals(instance: IsolatedOldCluster, { changesByTable }: WalScanResult): Promise<string[]> {
  const touched = selectDatabaseChanges(changesByTable, SHARED_DATABASE_OID)
  if (touched.size === 0) return []
  const sql = "select relname as name, pg_relation_filenode(oid)::text as file from pg_class where relisshared and relkind = 'r'"
  const catalogs = await instance.query('postgres', async (client) => (await client.query<{ name: string; file: string }>(sql)).rows)
  return listChangedSharedCatalogs(indexChangesByName(catalogs, touched))
}

async function listDatabases(instance: IsolatedOldCluster): Promise<{ oid: number; name: string; open: boolean }[]> {
  return instance.query('postgres', async (client) => {
    const sql = 'select oid::int as oid, datname as name, datallowconn as open from pg_database order by datname'
    return (await client.query<{ oid: number; name: string; open: boolean }>(sql)).rows
  })
}

/** Database OID under which the WAL records changes to shared catalogs. */
const SHARED_DATABASE_OID = 0

export interface IsolatedOldCluster {
  /** Returns a connection string for a superuser. It contains no secret. */
  connection(dbname: string): string
  query<T>(dbname: string, use: (client: Client) => Promise<T>): Promise<T>
}

/** Crash recovery can take hours if there is much WAL to replay. */
const RECOVERY_TIMEOUT_MS = 6 * 3600_000

/**
 * Starts the copy of the old data directory read-only, without network, archiving or replication. Calls `use` after crash recovery and
 * always stops the server afterwards.
 * @throws SOURCE_UNFIT if the copy does not start.
 */
async function withIsolatedCluster<T>(site: Site, dataDir: string, use: (instance: IsolatedOldCluster) => Promise<T>): Promise<T> {
  await stopInstance({ dataDir })
  await makeStartableAsPrimary({ dataDir })
  const socketDir = await mkdtemp(join(tmpdir(), 'holdfast-old-'))
  try {
    const user = siteUser(site)
    if (user) await changeOwner(user, socketDir)
    const settings = await readOnlySettings({ ...site, dataDir })
    const { port } = await startInstance({
      dataDir,
      socketDir,
      binDir: site.binDir,
      osUser: site.osUser,
      settings,
      logFile: join(dataDir, 'holdfast.log'),
      timeoutMs: RECOVERY_TIMEOUT_MS,
      signal: site.signal,
    }).catch(throwStartFailure)
    const connectionFor = (role: string) => (dbname: string) =>
      `host=${socketDir} port=${port} user=${quoteConninfoValue(role)} dbname=${quoteConninfoValue(dbname)}`
    const connection = connectionFor(await findSuperuser(connectionFor(site.database.user)('postgres'), site.database.user))
    return await use({ connection, query: (dbname, run) => withClient(connection(dbname), {}, run) })
  } finally {
    await stopInstance({ dataDir })
    await rm(socketDir, { recursive: true, force: true })
  }
}

async function readOnlySettings(site: Site): Promise<Record<string, string>> {
  const { raw } = await readSiteControlData(site)
  return {
    default_transaction_read_only: 'on',
    autovacuum: 'off',
    restore_command: '',
    checkpoint_timeout: '1d',
    shared_buffers: '64MB',
    // The limits must be high enough for the old primary's prepared transactions and replication slots.
    max_prepared_transactions: raw['max_prepared_xacts setting'] ?? '0',
    wal_level: 'logical',
    max_replication_slots: '1000',
    max_wal_senders: '0',
    // The copy may be rewound later, and pg_rewind needs its WAL and WAL-logged hint bits.
    wal_keep_size: '1000GB',
    wal_log_hints: 'on',
    track_commit_timestamp: raw['track_commit_timestamp setting'] ?? 'off',
  }
}

function throwStartFailure(cause: unknown): never {
  if (!(cause instanceof HoldfastError) || cause.code !== 'PROCESS_FAILED') throw cause
  const { details, object } = cause
  throw errors.sourceUnfit(`Cannot start a copy of the old data: ${cause.message}`, { object, cause, details })
}

/** Returns a superuser, which can read every row. Prefers the role `preferred`, and falls back to it if no superuser can log in. */
async function findSuperuser(connection: string, preferred: string): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ rolname: string }>(
      'select rolname from pg_roles where rolsuper and rolcanlogin order by rolname <> $1 limit 1',
      [preferred],
    )
    return rows[0]?.rolname ?? preferred
  })
}

function quoteConninfoValue(word: string): string {
  return `'${word.replace(/[\\']/g, '\\$&')}'`
}
