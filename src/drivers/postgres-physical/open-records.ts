/** Opens the archived WAL for a search. */
import { join } from 'node:path'
import type { Manifest } from '../../core/records/schemas.ts'
import type { ScratchJob } from '../../driver-kit/job.ts'
import { makeScratchFolder } from '../../postgres/instance/isolated-instance.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { type PhysicalEngine, withWalReplicas } from './engine.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'
import { resolveServerBinDir } from './restore.ts'
import { openSegmentReader } from './segment-reader.ts'

/** Implements `PointInTime.openRecords`. */
export async function openRecords(
  engine: PhysicalEngine,
  job: ScratchJob<PhysicalSourceConfig> & { manifest: Manifest; timeline: number },
) {
  const { dir, manifest } = job
  const { osUser } = job.config
  const { systemId } = manifest.consistency
  const archive = engine.openArchive(withWalReplicas(job), systemId)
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
