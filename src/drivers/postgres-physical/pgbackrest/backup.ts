/** Takes a backup with pgBackRest, writes a restore point after it, and describes both for the manifest. */
import { listPhysicalOmissions } from '../../../postgres/relations.ts'
import type { Artifact, EngineBackupReference } from '../../../core/records.ts'
import { until } from '../../../process/wait.ts'
import type { BackupOutput, BackupRequest } from '../../job.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { parseConnection } from '../../../postgres/client.ts'
import { watchSessions } from '../../../postgres/session.ts'
import type { BackupType, EngineBackup, PhysicalEngine } from '../engine.ts'
import { removeOrphanBackups, selectBackupType } from './orphan-backups.ts'
import { listSegmentsToRestorePoint, storeBundledWal } from '../bundled-wal.ts'
import { readNextXid, createBackupRestorePoint, checkpointAfterPromotion } from '../restore-point.ts'
import { switchWalAndAwaitArchive } from '../archiver.ts'

export interface PhysicalBackupSetup {
  engine: PhysicalEngine
  connection: string
  barrier: boolean
  binDir: string
  scratchDir?: string | undefined
  osUser?: string | undefined
}

/** How long a retry waits for the pgBackRest process of an earlier attempt to exit. */
const EARLIER_ATTEMPT_TIMEOUT_MS = 600_000

export async function takePhysicalBackup(
  setup: PhysicalBackupSetup,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { engine } = setup
  const warnings: string[] = []
  await checkpointAfterPromotion(setup.connection)
  // pgBackRest is silent while the server runs the checkpoint at the start of a backup.
  const { backup, again } = await watchSessions(
    setup.connection,
    'pgBackRest [backup]',
    takeOrReuseBackup(setup, context, request, warnings),
  )
  // pgBackRest never expires its last full backup. After this backup, an orphaned full backup may have become removable.
  warnings.push(...(await removeOrphanBackups(engine)))
  context.onProgress({ phase: 'mark' })
  const nextXid = await readNextXid(setup.connection)
  const mark = await createBackupRestorePoint(setup, context, request.id, again)
  warnings.push(...mark.warnings)
  await switchWalAndAwaitArchive(engine, setup.connection, context)
  context.onProgress({ phase: 'describe' })
  const secret = await storePassphrase(engine, sink)
  const toMark = mark.restorePoint ? listSegmentsToRestorePoint(backup.walStop, mark.lsn, await engine.segmentBytes()) : []
  const bundledWal = await storeBundledWal(setup, toMark, request, sink)
  if (backup.pageErrors) warnings.push(`some pages of the database are damaged. To list them: pgbackrest info --set=${backup.label}`)
  return {
    artifacts: [...secret, ...bundledWal],
    warnings,
    omissions: await listPhysicalOmissions(setup.connection, context.signal),
    reference: await buildBackupReference(setup, backup),
    consistency: {
      time: mark.time,
      lsn: mark.lsn,
      timeline: backup.timeline,
      systemId: backup.systemId,
      nextXid,
      ...(mark.restorePoint ? { restorePoint: mark.restorePoint } : {}),
    },
    sizeBytes: backup.sizeBytes,
    storedBytes: bundledWal.reduce((sum, { storedBytes }) => sum + storedBytes, backup.addedBytes),
    fileCount: await engine.fileCount(backup.label),
    ...(mark.content ? { content: mark.content } : {}),
  }
}

/** Takes the backup for this recovery point, or reuses the backup of an earlier attempt, which is identified by its annotation. */
async function takeOrReuseBackup(
  { engine }: Pick<PhysicalBackupSetup, 'engine'>,
  context: DriverContext,
  request: BackupRequest,
  warnings: string[],
): Promise<{ backup: EngineBackup; again: boolean }> {
  if (request.attempt > 1) {
    await until(
      async () => {
        context.onProgress({ phase: 'wait for an earlier try' })
        return !(await engine.info()).busy
      },
      {
        timeoutMs: EARLIER_ATTEMPT_TIMEOUT_MS,
        everyMs: 500,
        what: `the backup of stanza ${engine.stanza} that is running`,
        signal: context.signal,
      },
    )
  }
  const { backups } = await engine.info()
  const requestedType = toBackupType(request.kind)
  const found = backups.find((backup) => backup.pointId === request.id && !backup.givenUp)
  const { type, warning } = found ? { type: found.type } : selectBackupType(backups, requestedType, request.known)
  const taken =
    found ??
    (await engine.backup(type, { pointId: request.id, signal: context.signal, onProgress: (progress) => context.onProgress(progress) }))
  if (warning) warnings.push(warning)
  else if (taken.type !== requestedType)
    warnings.push(`a ${taken.type} backup was taken instead of ${requestedType}, because there was no full backup to build on`)
  return { backup: taken, again: request.attempt > 1 || found !== undefined }
}

function toBackupType(kind: BackupRequest['kind']): BackupType {
  return kind === 'incremental' || kind === 'differential' ? kind : 'full'
}

/** Stores the passphrase of an encrypted pgBackRest repository as an artifact, so that the recovery point can be restored on a new host. */
export async function storePassphrase(engine: PhysicalEngine, sink: ArtifactSink): Promise<Artifact[]> {
  const passphrase = await engine.passphrase()
  if (passphrase === undefined) return []
  return [await sink.storeBytes({ part: 'passphrase', role: 'passphrase', required: true, bytes: Buffer.from(passphrase) })]
}

export async function buildBackupReference(
  { engine, connection }: Pick<PhysicalBackupSetup, 'engine' | 'connection'>,
  backup: EngineBackup,
): Promise<EngineBackupReference> {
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
