/** Takes a backup with pgBackRest, writes a restore point after it, and describes both for the manifest. */
import { physicalOmissions } from '../postgres-common/omissions.ts'
import type { Artifact, Reference } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import type { ArtifactSink, Captured, CaptureRequest, DriverContext } from '../driver.ts'
import { parseConnection } from '../postgres-common/connect.ts'
import { watchSessions } from '../postgres-common/watch-sessions.ts'
import type { BackupType, EngineBackup, PhysicalEngine } from './engine.ts'
import { removeGivenUp, typeToTake } from './given-up.ts'
import { segmentsToMark, storeOwnWal } from './own-wal.ts'
import { firstFreeXid, setMark, settleTimeline } from './set-mark.ts'
import { switchAndAwait } from './switch-wal.ts'

export interface Capturing {
  engine: PhysicalEngine
  connection: string
  barrier: boolean
  binDir: string
  scratchDir?: string | undefined
  osUser?: string | undefined
}

/** How long a retry waits for the pgBackRest process of an earlier attempt to exit. */
const EARLIER_TRY_MS = 600_000

export async function capturePhysical(
  on: Capturing,
  context: DriverContext,
  request: CaptureRequest,
  sink: ArtifactSink,
): Promise<Captured> {
  const { engine } = on
  const warnings: string[] = []
  await settleTimeline(on.connection)
  // pgBackRest is silent while the server runs the checkpoint at the start of a backup.
  const { backup, again } = await watchSessions(on.connection, 'pgBackRest [backup]', takeOnce(on, context, request, warnings))
  // pgBackRest never expires its last full backup. After this backup, an orphaned full backup may have become removable.
  warnings.push(...(await removeGivenUp(engine)))
  context.onProgress({ phase: 'mark' })
  const nextXid = await firstFreeXid(on.connection)
  const mark = await setMark(on, context, request.id, again)
  warnings.push(...mark.warnings)
  await switchAndAwait(engine, on.connection, context)
  context.onProgress({ phase: 'describe' })
  const secret = await storePassphrase(engine, sink)
  const toMark = mark.restorePoint ? segmentsToMark(backup.walStop, mark.lsn, await engine.segmentBytes()) : []
  const ownWal = await storeOwnWal(on, toMark, request, sink)
  if (backup.pageErrors) warnings.push(`some pages of the database are damaged. To list them: pgbackrest info --set=${backup.label}`)
  return {
    artifacts: [...secret, ...ownWal],
    warnings,
    omissions: await physicalOmissions(on.connection, context.signal),
    reference: await referenceTo(on, backup),
    consistency: {
      time: mark.time,
      lsn: mark.lsn,
      timeline: backup.timeline,
      systemId: backup.systemId,
      nextXid,
      ...(mark.restorePoint ? { restorePoint: mark.restorePoint } : {}),
    },
    sizeBytes: backup.sizeBytes,
    storedBytes: ownWal.reduce((sum, { storedBytes }) => sum + storedBytes, backup.addedBytes),
    fileCount: await engine.fileCount(backup.label),
    ...(mark.content ? { content: mark.content } : {}),
  }
}

/** Takes the backup for this recovery point, or reuses the backup of an earlier attempt, which is identified by its annotation. */
async function takeOnce(
  { engine }: Pick<Capturing, 'engine'>,
  context: DriverContext,
  request: CaptureRequest,
  warnings: string[],
): Promise<{ backup: EngineBackup; again: boolean }> {
  if (request.attempt > 1) {
    await until(
      async () => {
        context.onProgress({ phase: 'wait for an earlier try' })
        return !(await engine.info()).busy
      },
      { timeoutMs: EARLIER_TRY_MS, everyMs: 500, what: `the backup of stanza ${engine.stanza} that is running`, signal: context.signal },
    )
  }
  const { backups } = await engine.info()
  const wanted = typeFor(request.kind)
  const found = backups.find((backup) => backup.pointId === request.id && !backup.givenUp)
  const { type, warning } = found ? { type: found.type } : typeToTake(backups, wanted, request.known)
  const taken =
    found ??
    (await engine.backup(type, { pointId: request.id, signal: context.signal, onProgress: (progress) => context.onProgress(progress) }))
  if (warning) warnings.push(warning)
  else if (taken.type !== wanted)
    warnings.push(`a ${taken.type} backup was taken instead of ${wanted}, because there was no full backup to build on`)
  return { backup: taken, again: request.attempt > 1 || found !== undefined }
}

function typeFor(kind: CaptureRequest['kind']): BackupType {
  return kind === 'incremental' || kind === 'differential' ? kind : 'full'
}

/** Stores the passphrase of an encrypted pgBackRest repository as an artifact, so that the recovery point can be restored on a new host. */
export async function storePassphrase(engine: PhysicalEngine, sink: ArtifactSink): Promise<Artifact[]> {
  const passphrase = await engine.passphrase()
  if (passphrase === undefined) return []
  return [await sink.storeBytes({ part: 'passphrase', role: 'passphrase', required: true, bytes: Buffer.from(passphrase) })]
}

export async function referenceTo(
  { engine, connection }: Pick<Capturing, 'engine' | 'connection'>,
  backup: EngineBackup,
): Promise<Reference> {
  const repository = await engine.repository()
  const { user, dbname } = parseConnection(connection)
  return {
    engine: engine.kind,
    stanza: engine.stanza,
    repoPath: repository['repo1-path'] ?? '',
    label: backup.label,
    type: backup.type,
    walStart: backup.walStart,
    walStop: backup.walStop,
    needs: backup.needs,
    manifestDigest: await engine.manifestDigest(backup.label),
    // These fields are not required by the manifest format. They allow a restore on a host that has no configuration for the source.
    lsnStop: backup.lsnStop,
    stoppedAt: backup.stoppedAt,
    segmentBytes: await engine.segmentBytes(),
    repository,
    role: user ?? 'postgres',
    database: dbname ?? user ?? 'postgres',
  }
}
