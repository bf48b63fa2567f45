/**
 * Stores the WAL between the end of a backup and its restore point as artifacts of the recovery point.
 *
 * The recovery point can then be restored and verified even after the surrounding WAL is pruned. pgBackRest retains the WAL up to the end
 * of the backup.
 */
import { readdir } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { DEFAULT_SEGMENT_BYTES, parseLsn, parseSegmentName, segmentBefore, segmentName } from '../../core/wal.ts'
import type { ArtifactSink, ArtifactSource } from '../driver.ts'
import { removeOwnFolder } from '../common/own-folder.ts'
import { giveTo, makeFolder, makeScratchFolder, postgresUser } from '../postgres-common/folder.ts'
import type { WalArchive } from './engine.ts'

const ROLE = 'wal'

/**
 * Lists the segments after `walStop`, up to and including the segment that contains the restore point.
 *
 * @param lsn - End position of the restore point record, such as `0/16B3748`.
 * @throws INTEGRITY if `walStop` is not a segment name.
 */
export function segmentsToMark(walStop: string, mark: string, segmentBytes = DEFAULT_SEGMENT_BYTES): string[] {
  const stop = parseSegmentName(walStop, segmentBytes)
  if (!stop) throw new HoldfastError('INTEGRITY', `"${walStop}" is not the name of a WAL segment`, { object: walStop })
  const count = Math.max(0, segmentBefore(parseLsn(mark), segmentBytes) - stop.number)
  return Array.from({ length: count }, (_, index) =>
    segmentName({ timeline: stop.timeline, number: stop.number + 1 + index }, segmentBytes),
  )
}

/** Returns true if the recovery point can reach its restore point with only its bundled WAL and the WAL retained with its backup. */
export function hasOwnWal({ reference, consistency, artifacts }: Manifest): boolean {
  const { restorePoint, lsn } = consistency
  if (!reference || !restorePoint || !lsn) return true
  const own = artifacts.filter(({ role }) => role === ROLE).map(({ part }) => part)
  return segmentsToMark(reference.walStop, lsn, segmentBytesOf(reference)).every((wal) => own.includes(partOf(wal)))
}

const partOf = (wal: string) => `wal/${wal}`
const segmentBytesOf = ({ segmentBytes }: NonNullable<Manifest['reference']>) =>
  typeof segmentBytes === 'number' ? segmentBytes : DEFAULT_SEGMENT_BYTES

export interface Workplace {
  engine: WalArchive
  scratchDir?: string | undefined
  osUser?: string | undefined
}

const prefixOf = ({ engine }: Workplace, id: string) => `holdfast-wal-${engine.stanza}-${id}-`
const rootOf = ({ scratchDir }: Workplace) => scratchDir ?? tmpdir()

/** Copies the segments from the archive into the recovery point, one at a time. */
export async function storeOwnWal(
  on: Workplace,
  wanted: string[],
  { id, attempt }: { id: string; attempt: number },
  sink: ArtifactSink,
): Promise<Artifact[]> {
  const stored: Artifact[] = []
  if (wanted.length === 0) return stored
  await removeLeftWal(on, id)
  const dir = join(rootOf(on), `${prefixOf(on, id)}${attempt}`)
  await makeScratchFolder(dir, on.osUser)
  try {
    for (const wal of wanted) {
      const file = join(dir, wal)
      if (!(await on.engine.archiveGet(wal, file)))
        throw new HoldfastError(
          'ARCHIVE_UNHEALTHY',
          `the archive of ${on.engine.stanza} no longer has ${wal}, which was archived a moment ago`,
          {
            object: wal,
          },
        )
      const cat = { program: 'cat', args: [file], user: postgresUser(on.osUser), cwd: '/' }
      stored.push(await sink.store({ part: partOf(wal), role: ROLE, required: true, stages: [cat] }))
    }
  } finally {
    await removeOwnFolder(dir)
  }
  return stored
}

/** Removes the scratch directories that killed attempts left behind. */
export async function removeLeftWal(on: Workplace, id: string): Promise<void> {
  const root = rootOf(on)
  for (const name of await readdir(root).catch(() => [])) if (name.startsWith(prefixOf(on, id))) await removeOwnFolder(join(root, name))
}

/** Downloads the bundled segments into `dir` for a restore. */
export async function layOutOwnWal({ artifacts }: Manifest, source: ArtifactSource, dir: string, osUser?: string): Promise<void> {
  await makeFolder(dir, osUser)
  const user = postgresUser(osUser)
  for (const artifact of artifacts.filter(({ role }) => role === ROLE)) {
    const file = join(dir, artifact.part.slice(partOf('').length))
    await source.toFile(artifact, file)
    if (user) await giveTo(user, file)
  }
}
