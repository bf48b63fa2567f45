/**
 * Stores the WAL up to the restore point of a backup as artifacts of the recovery point.
 *
 * The recovery point can then be restored and verified even after the surrounding WAL is pruned.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import {
  DEFAULT_SEGMENT_BYTES,
  parseLsn,
  parseSegmentName,
  segmentName,
  segmentNumberBefore,
} from '../../core/wal/lsns.ts'
import { giveToPostgres, makePostgresFolder } from '../../postgres/instance/isolated-instance.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { PhysicalBackupJob, WalArchive } from './engine.ts'
import { getPhysicalBackup } from './pitr-bases.ts'
import { quoteCommandWord } from './recovery-settings.ts'

const WAL_ROLE = 'wal'
const PART_PREFIX = 'wal/'

/**
 * Lists the segments after the segment `after`, up to and including the segment that contains the restore point.
 *
 * @param lsn - End position of the restore point record, such as `0/16B3748`.
 * @throws INTEGRITY if `after` is not a segment name.
 */
export function listSegmentsToRestorePoint(after: string, lsn: string, segmentBytes = DEFAULT_SEGMENT_BYTES): string[] {
  const start = parseSegmentName(after, segmentBytes)
  if (!start) throw errors.integrity(`"${after}" is not the name of a WAL segment`, { object: after })
  const length = Math.max(0, segmentNumberBefore(parseLsn(lsn), segmentBytes) - start.number)
  return Array.from({ length }, (_, index) =>
    segmentName({ timeline: start.timeline, number: start.number + 1 + index }, segmentBytes),
  )
}

/**
 * Returns true if a backup can be restored without the continuous WAL archive, which may be pruned. A restore replays
 * WAL up to the restore point that marks the end of the backup. pgBackRest keeps the WAL written during the backup, so
 * this function checks that the remaining segments are stored with the recovery point.
 */
export function hasBundledWal(manifest: Manifest): boolean {
  const { restorePoint, lsn } = manifest.consistency
  if (!manifest.reference || !restorePoint || !lsn) return true
  const { walStop, segmentBytes } = getPhysicalBackup(manifest)
  const parts = listBundledWal(manifest).map(({ part }) => part)
  return listSegmentsToRestorePoint(walStop, lsn, segmentBytes).every((wal) => parts.includes(`${PART_PREFIX}${wal}`))
}

const listBundledWal = ({ artifacts }: Manifest): Artifact[] => artifacts.filter(({ role }) => role === WAL_ROLE)

/**
 * Copies segments from the archive into the recovery point, one at a time.
 *
 * @param scratch - `dir` is an existing directory for the downloaded segments. If `user` is set, the files are read as
 *   that OS user.
 * @throws ARCHIVE_UNHEALTHY if the archive lacks a segment.
 */
export async function storeBundledWal(
  { sink, signal, onProgress }: PhysicalBackupJob,
  archive: WalArchive,
  segments: readonly string[],
  { dir, user }: { dir: string; user?: string },
): Promise<Artifact[]> {
  const stored: Artifact[] = []
  for (const wal of segments) {
    onProgress({ phase: 'WAL', parts: stored.length })
    signal.throwIfAborted()
    const file = join(dir, wal)
    if (!(await archive.archiveGet(wal, file)))
      throw errors.archiveUnhealthy(`the archive ${archive.name} does not have ${wal}, which the backup needs`, {
        object: wal,
      })
    const artifact = { part: `${PART_PREFIX}${wal}`, role: WAL_ROLE, required: true }
    const stages = [{ program: 'cat', args: [file], user, cwd: '/' }]
    stored.push(await (user ? sink.store({ ...artifact, stages }) : sink.storeFile({ ...artifact, file })))
    await rm(file)
  }
  return stored
}

/** Downloads the WAL segments that are stored in a recovery point into `dir`, for a restore. */
export async function downloadBundledWal(
  { manifest, artifacts, config }: RestoreJob<PhysicalSourceConfig>,
  dir: string,
): Promise<void> {
  await makePostgresFolder(dir, config.osUser)
  for (const artifact of listBundledWal(manifest)) {
    const file = join(dir, artifact.part.slice(PART_PREFIX.length))
    await artifacts.toFile(artifact, file)
    await giveToPostgres(file, config.osUser)
  }
}

/** Extends a `restore_command` to look for each segment in the local directory `dir` first. */
export function preferBundledWal(restoreCommand: string, dir: string | undefined): string {
  if (dir === undefined) return restoreCommand
  const file = `${quoteCommandWord(dir)}/%f`
  return `[ -e ${file} ] && exec cp ${file} "%p"; ${restoreCommand}`
}
