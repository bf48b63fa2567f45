/** Takes a backup: runs pg_basebackup, writes a restore point, and stores the WAL up to that restore point in the recovery point. */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError } from '../../../core/errors.ts'
import type { Artifact } from '../../../core/records.ts'
import { parseLsn, segmentNumberBefore, segmentName, segmentNumberAt } from '../../../core/wal.ts'
import { asPolling } from '../../../process/watchdog.ts'
import { keepDirAlive, removeAbandonedDirs } from '../../kit/scratch-dir.ts'
import type { BackupOutput, BackupRequest } from '../../job.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { formatConnection, parseConnection, withClient } from '../../../postgres/client.ts'
import { listPhysicalOmissions } from '../../../postgres/relations.ts'
import { buildRunName, terminateNamedSessions } from '../../../postgres/backup-sessions.ts'
import { ARCHIVE_TIMEOUT_MS, switchWalAndAwaitArchive } from '../archiver.ts'
import { readNextXid, createBackupRestorePoint, checkpointAfterPromotion } from '../restore-point.ts'
import { listSegmentsToRestorePoint } from '../bundled-wal.ts'
import type { BasebackupConfig } from '../config.ts'
import type { PushedWalArchive } from './wal-archive.ts'
import { type PgBasebackupResult, backUpClusterFiles } from './pg-basebackup.ts'

export interface BasebackupSetup {
  source: string
  config: BasebackupConfig & { binDir: string }
  connection: string
  log: PushedWalArchive
}

export async function takeBasebackup(
  setup: BasebackupSetup,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { config, connection, log } = setup
  const { id, attempt } = request
  await checkpointAfterPromotion(connection)
  const server = await readClusterDetails(connection)
  const root = config.scratchDir ?? tmpdir()
  await removeAbandonedDirs(root, SCRATCH_PREFIX)
  // All attempts use the same directory, so a retry removes the leftovers of a killed attempt.
  const folder = join(root, `${SCRATCH_PREFIX}${setup.source}-${id}`)
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true, mode: 0o700 })
  const releaseFolder = keepDirAlive(folder)
  try {
    const isBaseOfSameCluster = request.base?.consistency.systemId === server.systemId
    const { base: _, ...requestWithoutBase } = request
    const taken = await withWalSender(setup, context, request, (named) =>
      backUpClusterFiles({ ...config, connection: named, folder, sink, context }, isBaseOfSameCluster ? request : requestWithoutBase),
    )
    context.onProgress({ phase: 'mark' })
    const nextXid = await readNextXid(connection)
    const mark = await createBackupRestorePoint({ ...config, connection }, context, id, attempt > 1)
    await switchWalAndAwaitArchive(log, connection, context)
    const backup = await describeBackup(setup, taken, { id, ...server })
    const needed = [backup.walStart, ...listSegmentsToRestorePoint(backup.walStart, mark.lsn, server.segmentBytes)]
    const wal = await storeWalSegments(log, needed, { folder, sink, context })
    return {
      artifacts: [...taken.files, taken.manifest, ...wal],
      consistency: {
        time: mark.time,
        lsn: mark.lsn,
        timeline: taken.facts.timeline,
        systemId: server.systemId,
        nextXid,
        ...(mark.restorePoint && { restorePoint: mark.restorePoint }),
        backup,
      },
      ...(mark.content && { content: mark.content }),
      sizeBytes: Math.max(server.bytes, taken.facts.bytes),
      storedBytes: [...taken.files.slice(-1), taken.manifest, ...wal].reduce((sum, { storedBytes }) => sum + storedBytes, 0),
      fileCount: taken.facts.files,
      warnings: [...fullBackupFallbackWarnings(request, taken), ...taken.warnings, ...mark.warnings],
      omissions: await listPhysicalOmissions(connection, context.signal),
    }
  } finally {
    releaseFolder()
    await rm(folder, { recursive: true, force: true })
  }
}

const SCRATCH_PREFIX = 'holdfast-basebackup-'

/**
 * Runs `use` with a connection string that names this attempt, and terminates the WAL senders of earlier or failed attempts.
 *
 * A WAL sender that waits for a checkpoint or for the archiver does not notice that pg_basebackup has exited. It keeps occupying one of
 * `max_wal_senders`, which a standby may need.
 */
async function withWalSender<T>(
  setup: BasebackupSetup,
  context: DriverContext,
  { id, attempt }: BackupRequest,
  use: (connection: string) => Promise<T>,
): Promise<T> {
  const { source, config, connection } = setup
  const nameOf = (number: number) => `holdfast ${buildRunName({ name: source, connection, config }, id)} ${number}`
  const earlier = Array.from({ length: attempt - 1 }, (_, index) => nameOf(index + 1))
  await terminateNamedSessions(connection, earlier)
  const ended = new AbortController()
  const stalled = watchArchiver(connection, nameOf(attempt), { ...context, signal: ended.signal })
  try {
    return await use(formatConnection({ ...parseConnection(connection), application_name: nameOf(attempt) })).finally(() => ended.abort())
  } catch (error) {
    // Ignore a failure to terminate the session. If the server is unreachable, the original error is more informative.
    await terminateNamedSessions(connection, [nameOf(attempt)]).catch(() => {})
    throw (await stalled) ?? error
  }
}

function fullBackupFallbackWarnings({ kind }: BackupRequest, { type, warnings }: PgBasebackupResult): string[] {
  const needsNoWarning = kind !== 'incremental' || type === 'incremental' || warnings.length > 0
  return needsNoWarning ? [] : ['a full backup was taken instead of incremental, because there was no backup to build on']
}

interface ClusterDetails {
  systemId: string
  segmentBytes: number
  bytes: number
  /** A superuser that can log in. Restored instances are inspected as this role, so that no grants are needed. */
  superuser: string | null
}

async function readClusterDetails(connection: string): Promise<ClusterDetails> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ system: string; segment: string; bytes: string; superuser: string | null }>(
      `select system_identifier::text as system, (select setting from pg_settings where name = 'wal_segment_size') as segment,
        (select sum(pg_database_size(oid))::text from pg_database) as bytes,
        (select rolname::text from pg_roles where rolsuper and rolcanlogin order by oid limit 1) as superuser
       from pg_control_system()`,
    )
    const [{ system, segment, bytes, superuser }] = rows as [(typeof rows)[number]]
    return { systemId: system, segmentBytes: Number(segment), bytes: Number(bytes), superuser }
  })
}

/** Builds `consistency.backup` of the manifest, in the shape that `getPhysicalBackup` reads. */
async function describeBackup(
  { config, connection }: BasebackupSetup,
  { facts, type, manifest }: PgBasebackupResult,
  { id, segmentBytes, superuser }: Pick<ClusterDetails, 'segmentBytes' | 'superuser'> & { id: string },
) {
  const { timeline, lsnStart, lsnStop } = facts
  const wal = (number: number) => segmentName({ timeline, number }, segmentBytes)
  const { user, dbname } = parseConnection(connection)
  return {
    label: id,
    type,
    walStart: wal(segmentNumberAt(parseLsn(lsnStart), segmentBytes)),
    walStop: wal(segmentNumberBefore(parseLsn(lsnStop), segmentBytes)),
    lsnStop,
    // Rounded down to whole seconds, so the backup may have ended up to one second later.
    stoppedAt: new Date(Math.floor((await readServerTime(connection)) / 1000) * 1000).toISOString(),
    manifestDigest: manifest.blake3,
    segmentBytes,
    role: superuser ?? user ?? 'postgres',
    database: dbname ?? user ?? 'postgres',
    archive: config.wal.archive,
  }
}

const readServerTime = (connection: string): Promise<number> =>
  withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ now: Date }>('select clock_timestamp() as now')
    return rows[0]?.now.getTime() ?? 0
  })

/** Copies WAL segments from the archive into the recovery point, so that it can be restored even if the archive loses them. */
async function storeWalSegments(
  log: PushedWalArchive,
  segments: readonly string[],
  { folder, sink, context }: { folder: string; sink: ArtifactSink; context: DriverContext },
): Promise<Artifact[]> {
  const stored: Artifact[] = []
  for (const wal of segments) {
    context.onProgress({ phase: 'log', parts: stored.length })
    context.signal.throwIfAborted()
    const file = join(folder, wal)
    if (!(await log.archiveGet(wal, file)))
      throw errors.archiveUnhealthy(`the archive ${log.stanza} does not have ${wal}, which the backup needs`, { object: wal })
    stored.push(await sink.storeFile({ part: `wal/${wal}`, role: 'wal', required: true, file }))
    await rm(file)
  }
  return stored
}

/**
 * Terminates the WAL sender named `sender` if it waits for an archiver that makes no progress. At the end of a backup, pg_basebackup waits
 * until its WAL is archived, and PostgreSQL has no timeout for that wait.
 *
 * Archiver failures are not counted: PostgreSQL retries after a minute, and a backup that took hours is worth that wait.
 *
 * @returns The error to report, or undefined once `signal` aborts.
 */
async function watchArchiver(
  connection: string,
  sender: string,
  { signal, onProgress }: DriverContext,
): Promise<HoldfastError | undefined> {
  let last: { archived: string; at: number } | undefined
  while (await delay(last ? 1_000 : 5_000, true, { signal }).catch(() => false)) {
    // A refused connection must not fail a running backup, so ignore the error and poll again.
    const archived = await asPolling(() => readArchivedCountIfWaiting(connection, sender)).catch(() => undefined)
    if (archived === undefined || signal.aborted) continue
    if (archived !== last?.archived) last = { archived, at: performance.now() }
    onProgress({ phase: 'wait for the archive' })
    if (performance.now() - last.at < ARCHIVE_TIMEOUT_MS) continue
    const isEnded = await terminateNamedSessions(connection, [sender]).then(
      () => true,
      () => false,
    )
    if (isEnded) return archiverStalledError()
  }
  return undefined
}

/** Returns the number of files that the server has archived, or undefined if the WAL sender is not waiting for the archiver. */
async function readArchivedCountIfWaiting(connection: string, sender: string): Promise<string | undefined> {
  const { rows } = await withClient(connection, {}, (client) =>
    client.query<{ archived: string }>(
      `select archived_count::text as archived from pg_stat_archiver, pg_stat_activity
       where application_name = $1 and wait_event = 'BackupWaitWalArchive'`,
      [sender],
    ),
  )
  return rows[0]?.archived
}

const archiverStalledError = () =>
  errors.archiveUnhealthy(`Cannot finish the backup: PostgreSQL has archived no WAL for ${ARCHIVE_TIMEOUT_MS / 1000} s`, {
    object: 'archive_command',
    next: 'read the log of PostgreSQL for the output of archive_command; run holdfast doctor',
  })
