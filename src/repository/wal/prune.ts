/** Selects and deletes archived WAL files that are no longer needed. */
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { type Store, compareKeys } from '../stores/store.ts'
import { findOnlyCluster, type IdentifiedWalFile, selectClusterFiles } from './clusters.ts'
import type { ArchivedWalFile } from './files.ts'
import { parseWalName, walRecordKey, findWalRecord, type ReadableWalArchive } from './layout.ts'
import { selectSupersededPieces } from './pieces.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'

/**
 * Returns the files that precede the oldest segment to keep, in deletion order.
 *
 * Segment numbers continue across timelines, so earlier segments of older timelines are included. Newer timelines are
 * kept, because they may have branched off earlier. History files are always kept, and so are the files of other
 * clusters.
 *
 * @param oldest - A segment name, or the name of a base backup's `.backup` file, which starts with its first segment.
 *   The prefix `<system identifier>/` selects a cluster.
 * @throws TARGET_AMBIGUOUS if `oldest` selects no cluster, and several clusters have that segment.
 * @throws INPUT_INVALID if `oldest` is not such a name.
 * @throws NOT_FOUND if the archive does not contain that segment.
 */
export function selectWalFilesBefore(
  all: readonly IdentifiedWalFile[],
  oldest: string,
  archive: string,
): ArchivedWalFile[] {
  const limit = parseWalPosition(oldest)
  if (!limit)
    throw errors.inputInvalid(`${JSON.stringify(oldest)} is not the name of a WAL segment`, {
      object: oldest,
      next: 'give the oldest segment to keep, like 0000000100000000000000A3, or the .backup file of the oldest base backup',
    })
  const { name: oldestName, systemId } = parseWalName(oldest)
  const segment = oldestName.slice(0, 24)
  const files = selectClusterFiles(all, systemId ?? findOnlyCluster(all, segment, archive))
  if (!files.some(({ name }) => parseWalName(name).name === segment))
    throw errors.notFound(`Cannot prune ${archive}: it does not have ${segment}, the oldest segment to keep`, {
      object: segment,
      next: `list its segments: holdfast wal list ${archive}`,
    })
  return files
    .flatMap((file) => {
      const at = parseWalPosition(file.name)
      return at && at.timeline <= limit.timeline && at.number < limit.number ? [{ file, ...at }] : []
    })
    .sort((a, b) => compareKeys(a.number, b.number) || a.timeline - b.timeline)
    .map(({ file }) => file)
}

/**
 * Parses the timeline and segment number from a WAL file name, or returns undefined if the name contains no segment
 * number. `number` sorts in WAL order for any segment size.
 */
function parseWalPosition(qualifiedName: string): { timeline: number; number: string } | undefined {
  const { name, kind, timeline } = parseWalName(qualifiedName)
  if (kind === 'other' || kind === 'history' || timeline === undefined) return undefined
  return { timeline, number: name.slice(8, 24) }
}

/**
 * Deletes archived WAL files in the given order, which must be oldest first. Each file's signed record is deleted
 * before its data, so an incomplete file is never listed as archived.
 *
 * @returns The name of the first locked file, if any. Deletion stops at that file to avoid creating a gap.
 * @throws UPGRADE_REQUIRED at the first file whose record needs a newer version.
 */
export async function deleteWalFiles(
  { archive, store, verifier }: ReadableWalArchive & { store: Store },
  files: readonly ArchivedWalFile[],
  onRemoved?: (count: number) => void,
): Promise<string | undefined> {
  for (const [index, { name, objects }] of files.entries()) {
    await findWalRecord({ archive, store, verifier }, parseWalName(name)).catch(
      ignoreErrorCodes('SIGNATURE_INVALID', 'INTEGRITY'),
    )
    for (const key of [walRecordKey(archive, parseWalName(name)), ...objects])
      if ((await store.delete(key)) === 'locked') return name
    onRemoved?.(index + 1)
  }
  return undefined
}

/**
 * Deletes the pieces whose whole segment is among `files`, which must be a listing of this store. Pieces that are locked
 * or that these credentials may not delete are left to retention.
 */
export async function deleteSupersededPieces(
  archive: ReadableWalArchive & { store: Store },
  files: readonly ArchivedWalFile[],
): Promise<void> {
  // Under an object lock, there can be thousands. If the oldest one is locked, so are the others.
  const [oldest, ...others] = selectSupersededPieces(files)
  const remove = (piece: ArchivedWalFile) => deleteWalFiles(archive, [piece])
  const removeAll = async () => oldest && ((await remove(oldest)) ?? mapConcurrently(others, remove))
  await removeAll().catch(ignoreErrorCodes('STORE_DENIED'))
}

/** The age at which an unfinished WAL upload is considered abandoned. */
const ABANDONED_MS = 24 * 3600 * 1000

/**
 * Deletes the objects that interrupted uploads or deletions left in a WAL archive. `unrecorded` lists these leftovers:
 * WAL files that have data but no signed metadata record. Skips locked objects, files from the last 24 hours, and files
 * archived at or after `before`.
 */
export async function deleteUnrecordedWal(
  { store }: { store: Store },
  unrecorded: readonly ArchivedWalFile[],
  before: Date,
): Promise<void> {
  const until = Math.min(before.getTime(), Date.now() - ABANDONED_MS)
  for (const { objects, archivedAt } of unrecorded) {
    if (archivedAt.getTime() >= until) continue
    for (const key of objects) await store.delete(key)
  }
}
