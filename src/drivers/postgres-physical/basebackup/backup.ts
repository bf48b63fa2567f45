/**
 * Takes a backup: runs pg_basebackup, writes a restore point, and stores the WAL up to that restore point in the
 * recovery point.
 */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError } from '../../../core/errors.ts'
import { parseLsn, segmentName, segmentNumberAt, segmentNumberBefore } from '../../../core/wal/lsns.ts'
import { buildRunName, terminateNamedSessions } from '../../../postgres/backup/backup-sessions.ts'
import { formatConnection, parseConnection, queryColumn, queryValue } from '../../../postgres/connection/client.ts'
import { asPolling } from '../../../util/concurrency/watchdog.ts'
import type { BackupOutput } from '../../../core/records/driver-results.ts'
import { keepDirAlive, removeAbandonedDirs } from '../../../driver-kit/scratch-dir.ts'
import { ARCHIVE_TIMEOUT_MS, ARCHIVER_HINT } from '../archiver-health.ts'
import { listSegmentsToRestorePoint, storeBundledWal } from '../bundled-wal.ts'
import { describeCluster } from '../preflight.ts'
import { markBackupEnd } from '../backup-end-barrier.ts'
import { type BasebackupJob, backUpClusterFiles } from './pg-basebackup.ts'
import { openPushedArchive } from './wal-archive.ts'

const SCRATCH_PREFIX = 'holdfast-basebackup-'

type BasebackupOutput = BackupOutput & { missingConfigFiles: string[] }

export async function backup(job: Omit<BasebackupJob, 'dir'>): Promise<BasebackupOutput> {
  const root = job.config.scratchDir ?? tmpdir()
  await removeAbandonedDirs(root, SCRATCH_PREFIX)
  // All attempts use the same directory, so a retry removes the leftovers of a killed attempt. Another installation
  // on this machine may back up a source of the same name in the same second.
  const runName = buildRunName({ ...job, name: job.source }, job.request.id)
  const dir = join(root, `${SCRATCH_PREFIX}${job.source}-${runName}`)
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const releaseDir = keepDirAlive(dir)
  try {
    return await takeBackup({ ...job, dir })
  } finally {
    releaseDir()
    await rm(dir, { recursive: true, force: true })
  }
}

async function takeBackup(job: BasebackupJob): Promise<BasebackupOutput> {
  const { connection, request } = job
  const { systemId, segmentBytes, bytes, superuser } = await describeCluster(connection)
  const archive = openPushedArchive(job, systemId)
  const taken = await withWalSender(job, (named) => backUpClusterFiles({ ...job, connection: named }, systemId))
  const mark = await markBackupEnd(job, archive, request.attempt > 1)
  const { timeline, lsnStart, lsnStop } = taken.summary
  const { user = 'postgres', dbname = user } = parseConnection(connection)
  // `getPhysicalBackup` reads this description.
  const description = {
    label: request.id,
    type: taken.inherited.length > 0 ? 'incremental' : 'full',
    walStart: segmentName({ timeline, number: segmentNumberAt(parseLsn(lsnStart), segmentBytes) }, segmentBytes),
    walStop: segmentName({ timeline, number: segmentNumberBefore(parseLsn(lsnStop), segmentBytes) }, segmentBytes),
    lsnStop,
    // Rounded down to whole seconds, so the backup may have ended up to one second later.
    stoppedAt: (await queryValue<Date>(connection, `select date_trunc('second', clock_timestamp())`)).toISOString(),
    manifestDigest: taken.manifest.blake3,
    segmentBytes,
    // Restored instances are inspected as a superuser, so that no grants are needed.
    role: superuser ?? user,
    database: dbname,
    archive: archive.name,
  }
  const { walStart } = description
  const segments = [walStart, ...listSegmentsToRestorePoint(walStart, mark.position.lsn, segmentBytes)]
  const added = [taken.archive, taken.manifest, ...(await storeBundledWal(job, archive, segments, { dir: job.dir }))]
  return {
    artifacts: [...taken.inherited, ...added],
    consistency: { ...mark.position, timeline, systemId, backup: description },
    content: mark.content,
    sizeBytes: Math.max(bytes, taken.summary.bytes),
    storedBytes: added.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    fileCount: taken.summary.files,
    missingConfigFiles: taken.summary.missingConfigFiles,
    warnings: [...taken.warnings, ...mark.warnings],
  }
}

/**
 * Runs `use` with a connection string whose `application_name` identifies this backup attempt. Terminates the WAL
 * senders of earlier or failed attempts.
 *
 * A WAL sender that waits for a checkpoint or for the archiver does not notice that pg_basebackup has exited. It keeps
 * occupying one of `max_wal_senders`, which a standby may need.
 */
async function withWalSender<T>(job: BasebackupJob, use: (connection: string) => Promise<T>): Promise<T> {
  const { source, config, connection, request } = job
  const prefix = `holdfast ${buildRunName({ name: source, connection, config }, request.id)}`
  const sender = `${prefix} ${request.attempt}`
  const earlierSenders = Array.from({ length: request.attempt - 1 }, (_, index) => `${prefix} ${index + 1}`)
  await terminateNamedSessions(connection, earlierSenders)
  const ended = new AbortController()
  const stalled = watchArchiver({ ...job, signal: ended.signal }, sender)
  try {
    return await use(formatConnection({ ...parseConnection(connection), application_name: sender })).finally(() =>
      ended.abort(),
    )
  } catch (error) {
    // Ignore a failure to terminate the session. If the server is unreachable, the original error is more informative.
    await terminateNamedSessions(connection, [sender]).catch(() => {})
    throw (await stalled) ?? error
  }
}

/**
 * Query for the number of files that the server has archived. Returns a row only while the WAL sender named `$1` waits
 * for the archiver.
 */
const ARCHIVED_COUNT_SQL = `select archived_count::text from pg_stat_archiver, pg_stat_activity
  where application_name = $1 and wait_event = 'BackupWaitWalArchive'`

/**
 * Watches a running backup, and terminates its WAL sender if WAL archiving makes no progress. At the end of a backup,
 * pg_basebackup waits until its WAL is archived, and PostgreSQL has no timeout for that wait.
 *
 * A failure of `archive_command` alone does not abort the backup, which may have taken hours, because PostgreSQL
 * retries after a minute.
 *
 * @returns The error to report, or undefined once `signal` aborts.
 */
async function watchArchiver(
  { connection, signal, onProgress }: BasebackupJob,
  sender: string,
): Promise<HoldfastError | undefined> {
  let last: { archived: string; at: number } | undefined
  while (await delay(last ? 1_000 : 5_000, true, { signal }).catch(() => false)) {
    try {
      const [archived] = await asPolling(() => queryColumn(connection, ARCHIVED_COUNT_SQL, sender))
      if (archived === undefined || signal.aborted) continue
      if (archived !== last?.archived) last = { archived, at: performance.now() }
      onProgress({ phase: 'wait for WAL archiving' })
      if (performance.now() - last.at < ARCHIVE_TIMEOUT_MS) continue
      await terminateNamedSessions(connection, [sender])
      const message = `Cannot finish the backup: PostgreSQL has archived no WAL for ${ARCHIVE_TIMEOUT_MS / 1000} s`
      return errors.archiveUnhealthy(message, { object: 'archive_command', next: ARCHIVER_HINT })
    } catch {
      // A refused connection must not fail a running backup, so poll again.
    }
  }
  return undefined
}
