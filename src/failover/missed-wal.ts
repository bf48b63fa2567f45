/**
 * Finds the WAL of an old primary that its receiver had not stored yet. The new primary keeps WAL for the receiver only
 * from its promotion on, so the old one may have the only copy.
 */
import { join } from 'node:path'
import { parseLsn, segmentEnd, segmentNameInHistory, segmentNumberAt, parseSegmentName } from '../core/wal/lsns.ts'
import type { ArchiveReader } from '../driver-kit/capabilities.ts'
import { holdsSegment } from '../postgres/replication/wal-files.ts'
import { readPrimaryWal } from './rebuild/recycled-wal.ts'
import { type Site, withSite } from './site.ts'

/**
 * Returns the paths of the whole segments before the fork that `old` has and the archive lacks, oldest first.
 *
 * @param forkLsn - Where the sites diverged. By default, where the timeline of `primary` began.
 */
export async function listMissedSegments(
  old: Site,
  primary: Site,
  archive: ArchiveReader,
  forkLsn?: string,
): Promise<string[]> {
  const { timeline, history } = await withSite(primary, (client) => readPrimaryWal(client, primary.database.slot))
  const listing = { ...(await archive.list()), histories: { [timeline]: history } }
  const { segments, segmentBytes } = listing
  const whole = new Set(segments.flatMap(({ wal, endOffset }) => (endOffset === undefined ? wal : [])))

  // Earlier segments were pruned, or precede the first backup.
  const oldest = segments.reduce(
    (least, { wal }) => Math.min(least, parseSegmentName(wal, segmentBytes)?.number ?? least),
    Number.POSITIVE_INFINITY,
  )
  const fork = segmentNumberAt(parseLsn(forkLsn ?? history.at(-1)?.lsn ?? '0/0'), segmentBytes)
  const paths: string[] = []
  for (let number = fork - 1; number >= oldest; number--) {
    const name = segmentNameInHistory(number, timeline, listing)
    const path = join(old.dataDir, 'pg_wal', name)
    if (!(await holdsSegment(path, segmentEnd(number - 1, segmentBytes)))) break
    if (!whole.has(name)) paths.unshift(path)
  }
  return paths
}
