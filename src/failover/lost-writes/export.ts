/**
 * Exports the writes that the old primary committed after the sites diverged.
 *
 * The writes are found in the old primary's own WAL and data, without help from clients. The export runs before the
 * site is rewound.
 */
import { chmod, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseLsn, parseSegmentTimeline } from '../../core/wal/lsns.ts'
import { toWarnings } from '../../core/warnings.ts'
import { formatConnection, queryRows, queryValue, withClient, withDatabase } from '../../postgres/connection/client.ts'
import {
  giveToScratchUser,
  giveTreeToPostgres,
  ISOLATION_SETTINGS,
  startInstance,
  stopInstance,
} from '../../postgres/instance/isolated-instance.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import {
  type DivergencePoint,
  ensureOldDataCopy,
  hasOldDataCopy,
  isDivergenceKnown,
  writeOldDataRecord,
} from '../rebuild/old-data-dir.ts'
import { getRebuildPaths, makeStartableAsPrimary } from '../rebuild/progress-file.ts'
import type { Site } from '../site.ts'
import { type ArchiveGet, findLastSharedTimeline } from '../../postgres/replication/wal-files.ts'
import { checkSharedCatalogs, exportDatabase, type LostRows, type RowSink, selectDatabaseChanges } from './rows.ts'
import { scanCommitsAfter, type WalScanResult } from './wal-scan.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import { getNoEventTriggersSettings } from '../../postgres/instance/login-triggers.ts'

export interface LostWrites extends LostRows {
  unknown: false
  transactions: number
  /** Commit times of the first and the last lost transaction. */
  firstAt?: string
  lastAt?: string
}

/** The lost writes, or the reason why they cannot be determined. */
export type LostWritesReport = LostWrites | { unknown: true; reason: string }

interface LostWritesExportRequest {
  /** The site of the old primary. Its server must be stopped, and may be fenced. */
  old: Site
  fork: DivergencePoint
  sink: RowSink
  archiveGet?: ArchiveGet
  onProgress?: (phase: string) => void
}

/**
 * Counts the transactions that were lost in a failover, and exports their rows as CSV. These transactions were
 * committed on the old primary but never reached the new primary. The export can be repeated as long as the copy of the
 * old data directory exists.
 *
 * @returns A report, with `unknown: true` if the old WAL cannot be read to its end or the old data cannot be recovered.
 */
export async function exportLostWrites(request: LostWritesExportRequest): Promise<LostWritesReport> {
  const report = await countAndExport(request)
  // Only a complete export allows the copy to be deleted once the site is streaming.
  if (!report.unknown && report.warnings.length === 0)
    await writeOldDataRecord(getRebuildPaths(request.old.dataDir), request.fork, true)
  return report
}

async function countAndExport(request: LostWritesExportRequest): Promise<LostWritesReport> {
  const { old, fork } = request
  const paths = getRebuildPaths(old.dataDir)
  if (!isDivergenceKnown(fork))
    return { unknown: true, reason: `Cannot tell where the history of ${paths.kept} branched off` }
  const from = (await hasOldDataCopy(paths, fork)) ? paths.kept : paths.data
  if (!(await pathExists(join(from, 'pg_wal')))) return { unknown: true, reason: `${join(from, 'pg_wal')} is missing` }
  request.onProgress?.('reading the WAL')
  const scan = await scanOldWal(request, from)
  if (scan.unreadable) return { unknown: true, reason: scan.unreadable }
  request.onProgress?.('copying the old data directory')
  const copyDir = await ensureOldDataCopy(old, fork)
  const first = scan.commits[0]
  if (!first) return { unknown: false, transactions: 0, tables: [], files: [], bytes: 0, warnings: [] }
  request.onProgress?.('recovering the old data in isolation')
  const { lsn, at: lastAt } = scan.commits.at(-1) ?? first
  const transactions = scan.commits.length
  try {
    const loss = await withIsolatedCluster(old, copyDir, async (connection) => {
      // The archive may have more WAL than the copy, which then lacks those rows.
      const recovered = await queryValue(connection, 'select checkpoint_lsn::text from pg_control_checkpoint()')
      if (parseLsn(recovered) < parseLsn(lsn))
        throw errors.sourceUnfit(
          `Cannot export all writes: the old data recovers only up to ${recovered}, and the last write is at ${lsn}`,
        )
      return exportAll(request, scan, connection)
    })
    return { unknown: false, transactions, firstAt: first.at, lastAt, ...loss }
  } catch (error) {
    if (!hasErrorCode(error, 'SOURCE_UNFIT')) throw error
    const reason = `Cannot read the rows of ${transactions} transactions that the old primary committed after ${fork.lsn}: ${error.message}`
    return { unknown: true, reason }
  }
}

async function scanOldWal({ old, fork, archiveGet }: LostWritesExportRequest, dataDir: string): Promise<WalScanResult> {
  const control = await readSiteControlData({ ...old, dataDir })
  const walDir = join(dataDir, 'pg_wal')
  const lastShared = (await findLastSharedTimeline(walDir, fork)) ?? fork.timeline
  const workDir = await createProcessTempDir('wal')
  // The command that fetches from the archive may run as another user and must be able to traverse this directory.
  await chmod(workDir, 0o711)
  const scan = await scanCommitsAfter({
    binDir: old.binDir,
    walDir,
    archiveGet:
      archiveGet && (async (name, into) => parseSegmentTimeline(name) <= lastShared && archiveGet(name, into)),
    timeline: fork.timeline,
    segmentBytes: Number(control.raw['Bytes per WAL segment']) || undefined,
    from: fork.lsn,
    workDir,
    signal: old.signal,
  })
  if (scan.unreadable) return scan
  // Recovery starts at the checkpoint record, so WAL that ends before it is truncated.
  const isTruncated = control.timeline === fork.timeline && parseLsn(scan.end) < parseLsn(control.checkpointLsn)
  return isTruncated
    ? { ...scan, unreadable: `the WAL ends at ${scan.end}, before the last checkpoint at ${control.checkpointLsn}` }
    : scan
}

const DATABASES_SQL = 'select oid::int as oid, datname as name, datallowconn as open from pg_database order by datname'

async function exportAll(
  { old, sink, onProgress }: LostWritesExportRequest,
  scan: WalScanResult,
  cluster: string,
): Promise<LostRows> {
  const { commits, changesByTable: changes, complete } = scan
  const xids = `{${commits.flatMap(({ xid, subxids }) => [xid, ...subxids]).join(',')}}`
  const loss: LostRows = { tables: [], files: [], bytes: 0, warnings: [] }
  for (const database of await queryRows<{ oid: number; name: string; open: boolean }>(cluster, DATABASES_SQL)) {
    if (database.open) {
      onProgress?.(`exporting from ${database.name}`)
      const connection = withDatabase(cluster, database.name)
      const query = { connection, binDir: old.binDir, database, xids, changes, complete, sink }
      await withClient(connection, {}, (client) => exportDatabase({ ...query, client }, loss))
    } else if (selectDatabaseChanges(changes, database.oid).size > 0) {
      loss.warnings.push({
        id: 'lost-writes',
        message: `${database.name}: does not accept connections; its rows are not exported`,
      })
    }
  }
  loss.warnings.push(...toWarnings('lost-writes', ...(await checkSharedCatalogs(cluster, changes))))
  return loss
}

/** Selects a superuser, which can read every row. Prefers the role `$1`. */
const SUPERUSER_SQL = 'select rolname from pg_roles where rolsuper and rolcanlogin order by rolname <> $1 limit 1'

/**
 * Timeout for starting the copy of the old data directory. Its crash recovery can take hours if there is much WAL to
 * replay.
 */
const RECOVERY_TIMEOUT_MS = 6 * 3600_000

/**
 * Starts the copy of the old data directory read-only, without network, archiving or replication. After crash recovery,
 * calls `use` with the connection string of a superuser, which contains no secret. Always stops the server afterwards.
 * @throws SOURCE_UNFIT if the copy does not start.
 */
async function withIsolatedCluster<T>(
  site: Site,
  dataDir: string,
  use: (connection: string) => Promise<T>,
): Promise<T> {
  await stopInstance({ dataDir })
  await makeStartableAsPrimary({ dataDir })
  const socketDir = await createProcessTempDir('old')
  try {
    const settings = await readOnlySettings({ ...site, dataDir })
    await giveToScratchUser(dataDir)
    await startInstance({
      dataDir,
      socketDir,
      binDir: site.binDir,
      settings,
      logFile: join(dataDir, 'holdfast.log'),
      timeoutMs: RECOVERY_TIMEOUT_MS,
      signal: site.signal,
    }).catch((cause: unknown) => {
      if (!hasErrorCode(cause, 'PROCESS_FAILED')) throw cause
      const { details, object } = cause
      throw errors.sourceUnfit(`Cannot start a copy of the old data: ${cause.message}`, { object, cause, details })
    })
    const { user } = site.database
    const login = { host: socketDir, port: ISOLATION_SETTINGS.port, user, dbname: 'postgres' }
    const superuser = await queryValue<string | undefined>(formatConnection(login), SUPERUSER_SQL, user)
    return await use(formatConnection(login, { user: superuser ?? user }))
  } finally {
    await stopInstance({ dataDir })
    await rm(socketDir, { recursive: true, force: true })
    await giveTreeToPostgres(dataDir, site.osUser)
  }
}

async function readOnlySettings(site: Site): Promise<Record<string, string>> {
  const { raw } = await readSiteControlData(site)
  return {
    ...(await getNoEventTriggersSettings(site.dataDir)),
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
