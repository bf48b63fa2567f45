/** Opens the archived WAL for a search, and replays it to both sides of the commit that the search has found. */
import { join } from 'node:path'
import type { Manifest } from '../../core/records/schemas.ts'
import type { CommitReplayRequest } from '../../driver-kit/capabilities.ts'
import type { Job, ScratchJob } from '../../driver-kit/job.ts'
import { makeScratchFolder, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { toSuperuserConnection } from '../../postgres/restore/restore-sessions.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { PhysicalEngine } from './engine.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'
import { rollBackPrepared, saveFiles, selectPart } from './replay-in-steps.ts'
import { requireSpace, resolveServerBinDir, restoreAndReplay } from './restore.ts'
import { openSegmentReader } from './segment-reader.ts'

/** Implements `PointInTime.openRecords`. */
export async function openRecords(
  engine: PhysicalEngine,
  job: ScratchJob<PhysicalSourceConfig> & { manifest: Manifest; timeline: number },
) {
  const { dir, manifest } = job
  const { osUser } = job.config
  const { systemId } = manifest.consistency
  const archive = engine.openArchive(job, systemId)
  await makeScratchFolder(dir, osUser)
  return openSegmentReader({
    ...job,
    osUser,
    listing: await archive.archive(systemId),
    base: pitrBaseFromManifest(manifest),
    fetch: archive.archiveGet,
    walDir: join(dir, 'wal'),
    binDir: await resolveServerBinDir(job),
  })
}

/** Implements `PointInTime.replayCommit`. The second state continues from the files of the first. */
export async function replayCommit(engine: PhysicalEngine, request: Job<PhysicalSourceConfig> & CommitReplayRequest) {
  const { lsn, timeline, dir, manifest } = request
  const job = { ...request, options: {}, stopAt: { lsn, timeline, acceptsEarlierEnd: true } }
  const part = selectPart(request)
  const backup = { ...(await engine.openBackup(job, true)), database: 'template1' }
  const { target, dirs, promoteAt } = await restoreAndReplay(job, backup, part)
  const connection = await toSuperuserConnection(target.connection)

  const promote = async (isInclusive: boolean) => {
    await promoteAt({ lsn, isInclusive })
    await rollBackPrepared(connection, part)
    return connection
  }
  let putBack: (() => Promise<void>) | undefined
  await request.readBefore(connection, async () => {
    await stopInstance(dirs)
    await requireSpace(dir, part?.bytes ?? manifest.sizeBytes)
    putBack = await saveFiles(dirs, request.signal)
    return promote(false)
  })

  await stopInstance(dirs)
  await putBack?.()
  await request.readAfter(await promote(true))
}
