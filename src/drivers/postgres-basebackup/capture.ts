/** Takes a backup: runs pg_basebackup, writes a restore point, and stores the WAL up to that restore point in the recovery point. */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { physicalOmissions } from '../postgres-common/omissions.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import { parseLsn, segmentBefore, segmentName, segmentOf } from '../../core/wal.ts'
import { markAsUsed, removeForgotten } from '../common/forgotten.ts'
import type { ArtifactSink, Captured, CaptureRequest, DriverContext } from '../driver.ts'
import { formatConnection, parseConnection, withClient } from '../postgres-common/connect.ts'
import { endSessions, runName } from '../postgres-logical/capture.ts'
import { segmentsToMark } from '../postgres-physical/own-wal.ts'
import { firstFreeXid, setMark, settleTimeline } from '../postgres-physical/set-mark.ts'
import { switchAndAwait } from '../postgres-physical/switch-wal.ts'
import type { BasebackupConfig } from './config.ts'
import type { ShippedLog } from './log.ts'
import { type Taken, takeFiles } from './take.ts'
import { watchArchiver } from './watch-archiver.ts'

export interface Capturing {
  source: string
  config: BasebackupConfig & { binDir: string }
  connection: string
  log: ShippedLog
}

export async function capture(on: Capturing, context: DriverContext, request: CaptureRequest, sink: ArtifactSink): Promise<Captured> {
  const { config, connection, log } = on
  const { id, attempt } = request
  await settleTimeline(connection)
  const server = await describeServer(connection)
  const root = config.scratchDir ?? tmpdir()
  await removeForgotten(root, PREFIX)
  // All attempts use the same directory, so a retry removes the leftovers of a killed attempt.
  const folder = join(root, `${PREFIX}${on.source}-${id}`)
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true, mode: 0o700 })
  const done = markAsUsed(folder)
  try {
    const fits = request.base?.consistency.systemId === server.systemId
    const { base: _, ...alone } = request
    const taken = await withSender(on, context, request, (named) =>
      takeFiles({ ...config, connection: named, folder, sink, context }, fits ? request : alone),
    )
    context.onProgress({ phase: 'mark' })
    const nextXid = await firstFreeXid(connection)
    const mark = await setMark({ ...config, connection }, context, id, attempt > 1)
    await switchAndAwait(log, connection, context)
    const backup = await describeBackup(on, taken, { id, ...server })
    const needed = [backup.walStart, ...segmentsToMark(backup.walStart, mark.lsn, server.segmentBytes)]
    const wal = await storeLog(log, needed, { folder, sink, context })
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
      warnings: [...withoutIncremental(request, taken), ...taken.warnings, ...mark.warnings],
      omissions: await physicalOmissions(connection, context.signal),
    }
  } finally {
    done()
    await rm(folder, { recursive: true, force: true })
  }
}

const PREFIX = 'holdfast-basebackup-'

/**
 * Runs `use` with a connection string that names this attempt, and terminates the WAL senders of earlier or failed attempts.
 *
 * A WAL sender that waits for a checkpoint or for the archiver does not notice that pg_basebackup has exited. It keeps occupying one of
 * `max_wal_senders`, which a standby may need.
 */
async function withSender<T>(
  on: Capturing,
  context: DriverContext,
  { id, attempt }: CaptureRequest,
  use: (connection: string) => Promise<T>,
): Promise<T> {
  const { source, config, connection } = on
  const nameOf = (number: number) => `holdfast ${runName({ name: source, connection, config }, id)} ${number}`
  const earlier = Array.from({ length: attempt - 1 }, (_, index) => nameOf(index + 1))
  await endSessions(connection, earlier)
  const ended = new AbortController()
  const stalled = watchArchiver(connection, nameOf(attempt), { ...context, signal: ended.signal })
  try {
    return await use(formatConnection({ ...parseConnection(connection), application_name: nameOf(attempt) })).finally(() => ended.abort())
  } catch (error) {
    // Ignore a failure to terminate the session. If the server is unreachable, the original error is more informative.
    await endSessions(connection, [nameOf(attempt)]).catch(() => {})
    throw (await stalled) ?? error
  }
}

function withoutIncremental({ kind }: CaptureRequest, { type, warnings }: Taken): string[] {
  const told = kind !== 'incremental' || type === 'incremental' || warnings.length > 0
  return told ? [] : ['a full backup was taken instead of incremental, because there was no backup to build on']
}

interface Server {
  systemId: string
  segmentBytes: number
  bytes: number
  /** A superuser that can log in. Restored instances are inspected as this role, so that no grants are needed. */
  superuser: string | null
}

async function describeServer(connection: string): Promise<Server> {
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
  { config, connection }: Capturing,
  { facts, type, manifest }: Taken,
  { id, segmentBytes, superuser }: Pick<Server, 'segmentBytes' | 'superuser'> & { id: string },
) {
  const { timeline, lsnStart, lsnStop } = facts
  const wal = (number: number) => segmentName({ timeline, number }, segmentBytes)
  const { user, dbname } = parseConnection(connection)
  return {
    label: id,
    type,
    walStart: wal(segmentOf(parseLsn(lsnStart), segmentBytes)),
    walStop: wal(segmentBefore(parseLsn(lsnStop), segmentBytes)),
    lsnStop,
    // Rounded down to whole seconds, so the backup may have ended up to one second later.
    stoppedAt: new Date(Math.floor((await now(connection)) / 1000) * 1000).toISOString(),
    manifestDigest: manifest.blake3,
    segmentBytes,
    role: superuser ?? user ?? 'postgres',
    database: dbname ?? user ?? 'postgres',
    archive: config.wal.archive,
  }
}

const now = (connection: string): Promise<number> =>
  withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ now: Date }>('select clock_timestamp() as now')
    return rows[0]?.now.getTime() ?? 0
  })

/** Copies WAL segments from the archive into the recovery point, so that it can be restored even if the archive loses them. */
async function storeLog(
  log: ShippedLog,
  wanted: readonly string[],
  { folder, sink, context }: { folder: string; sink: ArtifactSink; context: DriverContext },
): Promise<Artifact[]> {
  const stored: Artifact[] = []
  for (const wal of wanted) {
    context.onProgress({ phase: 'log', parts: stored.length })
    context.signal.throwIfAborted()
    const file = join(folder, wal)
    if (!(await log.archiveGet(wal, file)))
      throw new HoldfastError('ARCHIVE_UNHEALTHY', `the archive ${log.stanza} does not have ${wal}, which the backup needs`, {
        object: wal,
      })
    stored.push(await sink.storeFile({ part: `wal/${wal}`, role: 'wal', required: true, file }))
    await rm(file)
  }
  return stored
}
