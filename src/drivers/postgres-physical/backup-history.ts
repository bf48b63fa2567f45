/**
 * Locates a physical backup in the history of its cluster, and checks the WAL archive for a server that was promoted in
 * its place.
 */
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { messageOf } from '../../core/errors.ts'
import { isInHistory } from '../../core/points/forked-history.ts'
import type { TimelinePosition, TimelineSighting } from '../../core/records/schemas.ts'
import type { WalArchiveListing } from '../../core/wal/lsns.ts'
import { toWarnings } from '../../core/warnings.ts'
import type { WalArchive } from './engine.ts'
import { type PhysicalBackup, findNewestTimeline } from './pitr-bases.ts'

/**
 * Returns the manifest's `position` and `rival` for a finished backup, and a warning if the archive cannot be listed.
 *
 * @param start - The position of the server before the backup.
 */
export async function describeHistory(
  archive: WalArchive,
  { reference, consistency }: BackupOutput,
  start: TimelinePosition | undefined,
) {
  if (!start) return { warnings: [] }
  const { lsnStop = start.lsn } = (reference ?? consistency['backup']) as PhysicalBackup
  const position = { ...start, lsn: lsnStop }
  try {
    const listing = await archive.archive(position.systemId)
    position.forks ??= listing.histories[position.timeline]
    return { position, rival: findRivalTimeline(listing, position), warnings: [] }
  } catch (error) {
    return {
      position,
      warnings: toWarnings('not-checked', `Cannot check the WAL archive for a later timeline: ${messageOf(error)}`),
    }
  }
}

/**
 * Returns the highest timeline with archived WAL, if its number is at least the timeline of `position` and its history
 * lacks that position.
 */
function findRivalTimeline(listing: WalArchiveListing, position: TimelinePosition): TimelineSighting | undefined {
  const newest = findNewestTimeline(listing, position.systemId)
  return newest && newest.timeline >= position.timeline && !isInHistory(position, newest) ? newest : undefined
}
