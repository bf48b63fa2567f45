/**
 * Stores the WAL between the end of a backup and its restore point as artifacts of the recovery point.
 *
 * The recovery point can then be restored and verified even after the surrounding WAL is pruned. pgBackRest retains the WAL up to the end
 * of the backup.
 */
import { readdir } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { DEFAULT_SEGMENT_BYTES, parseLsn, parseSegmentName, segmentNumberBefore, segmentName } from '../../core/wal.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import { removeMarkedDir } from '../kit/scratch-dir.ts'
import { changeOwner, makePostgresFolder, makeScratchFolder, resolvePostgresUser } from '../../postgres/instance.ts'
import type { WalArchive } from './engine.ts'

const WAL_ROLE = 'wal'

/**
 * Lists the segments after `walStop`, up to and including the segment that contains the restore point.
 *
 * @param lsn - End position of the restore point record, such as `0/16B3748`.
 * @throws INTEGRITY if `walStop` is not a segment name.
 */
export function listSegmentsToRestorePoint(walStop: string, lsn: string, segmentBytes = DEFAULT_SEGMENT_BYTES): string[] {
  const stop = parseSegmentName(walStop, segmentBytes)
  if (!stop) throw errors.integrity(`"${walStop}" is not the name of a WAL segment`, { object: walStop })
  const count = Math.max(0, segmentNumberBefore(parseLsn(lsn), segmentBytes) - stop.number)
  return Array.from({ length: count }, (_, index) =>
    segmentName({ timeline: stop.timeline, number: stop.number + 1 + index }, segmentBytes),
  )
}

/** Returns true if the recovery point can reach its restore point with only its bundled WAL and the WAL retained with its backup. */
export function hasBundledWal({ reference, consistency, artifacts }: Manifest): boolean {
  const { restorePoint, lsn } = consistency
  if (!reference || !restorePoint || !lsn) return true
  const own = artifacts.filter(({ role }) => role === WAL_ROLE).map(({ part }) => part)
  return listSegmentsToRestorePoint(reference.walStop, lsn, segmentBytesOf(reference)).every((wal) => own.includes(partOf(wal)))
}

const partOf = (wal: string) => `wal/${wal}`
const segmentBytesOf = ({ segmentBytes }: NonNullable<Manifest['reference']>) =>
  typeof segmentBytes === 'number' ? segmentBytes : DEFAULT_SEGMENT_BYTES

export interface BundledWalSetup {
  engine: WalArchive
  scratchDir?: string | undefined
  osUser?: string | undefined
}

const scratchPrefix = ({ engine }: BundledWalSetup, id: string) => `holdfast-wal-${engine.stanza}-${id}-`
const scratchRoot = ({ scratchDir }: BundledWalSetup) => scratchDir ?? tmpdir()

/** Copies the segments from the archive into the recovery point, one at a time. */
export async function storeBundledWal(
  setup: BundledWalSetup,
  segments: string[],
  { id, attempt }: { id: string; attempt: number },
  sink: ArtifactSink,
): Promise<Artifact[]> {
  const stored: Artifact[] = []
  if (segments.length === 0) return stored
  await removeLeftoverWalDirs(setup, id)
  const dir = join(scratchRoot(setup), `${scratchPrefix(setup, id)}${attempt}`)
  await makeScratchFolder(dir, setup.osUser)
  try {
    for (const wal of segments) {
      const file = join(dir, wal)
      if (!(await setup.engine.archiveGet(wal, file)))
        throw errors.archiveUnhealthy(`the archive of ${setup.engine.stanza} no longer has ${wal}, which was archived a moment ago`, {
          object: wal,
        })
      const cat = { program: 'cat', args: [file], user: resolvePostgresUser(setup.osUser), cwd: '/' }
      stored.push(await sink.store({ part: partOf(wal), role: WAL_ROLE, required: true, stages: [cat] }))
    }
  } finally {
    await removeMarkedDir(dir)
  }
  return stored
}

/** Removes the scratch directories that killed attempts left behind. */
export async function removeLeftoverWalDirs(setup: BundledWalSetup, id: string): Promise<void> {
  const root = scratchRoot(setup)
  for (const name of await readdir(root).catch(() => []))
    if (name.startsWith(scratchPrefix(setup, id))) await removeMarkedDir(join(root, name))
}

/** Downloads the bundled segments into `dir` for a restore. */
export async function downloadBundledWal({ artifacts }: Manifest, source: ArtifactSource, dir: string, osUser?: string): Promise<void> {
  await makePostgresFolder(dir, osUser)
  const user = resolvePostgresUser(osUser)
  for (const artifact of artifacts.filter(({ role }) => role === WAL_ROLE)) {
    const file = join(dir, artifact.part.slice(partOf('').length))
    await source.toFile(artifact, file)
    if (user) await changeOwner(user, file)
  }
}
