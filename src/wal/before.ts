/** Selects and deletes archived WAL files that are no longer needed. */
import { HoldfastError } from '../core/errors.ts'
import type { ArchivedWalFile } from './contents.ts'
import { parseWalName } from './names.ts'

/**
 * Returns the files that precede the oldest segment to keep, in deletion order.
 *
 * Segment numbers continue across timelines, so earlier segments of older timelines are included. Newer timelines are kept, because they
 * may have branched off earlier. History files are always kept.
 *
 * @param oldest - A segment name, or the name of a base backup's `.backup` file, which starts with its first segment.
 * @throws INPUT_INVALID if `oldest` is not such a name.
 * @throws NOT_FOUND if the archive does not contain that segment.
 */
export function selectWalFilesBefore(files: readonly ArchivedWalFile[], oldest: string, archive: string): ArchivedWalFile[] {
  const limit = parseWalPosition(oldest)
  if (!limit)
    throw new HoldfastError('INPUT_INVALID', `${JSON.stringify(oldest)} is not the name of a WAL segment`, {
      object: oldest,
      next: 'give the oldest segment to keep, like 0000000100000000000000A3, or the .backup file of the oldest base backup',
    })
  const segment = oldest.slice(0, 24)
  if (!files.some(({ name }) => name === segment))
    throw new HoldfastError('NOT_FOUND', `Cannot prune ${archive}: it does not have ${segment}, the oldest segment to keep`, {
      object: segment,
      next: `see what it has: holdfast wal-list ${archive}`,
    })
  return files
    .flatMap((file) => {
      const at = parseWalPosition(file.name)
      return at && at.timeline <= limit.timeline && at.number < limit.number ? [{ file, ...at }] : []
    })
    .sort((a, b) => (a.number === b.number ? a.timeline - b.timeline : a.number < b.number ? -1 : 1))
    .map(({ file }) => file)
}

/** Returns the position of a file that is named after a segment. `number` sorts in WAL order for any segment size. */
function parseWalPosition(name: string): { timeline: number; number: string } | undefined {
  const { kind, timeline } = parseWalName(name)
  if (kind === 'other' || kind === 'history' || timeline === undefined) return undefined
  return { timeline, number: name.slice(8, 24) }
}
