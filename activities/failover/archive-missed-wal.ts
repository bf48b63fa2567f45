/** Closes the gap that a lagging receiver leaves in a streamed archive when the primary moves. */
import { listMissedSegments } from '../../src/failover/missed-wal.ts'
import { pushWalInOrder } from '../../src/repository/wal/push.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { openStreamedArchive } from '../backup/stream-wal.ts'
import { getOtherSiteName, openGroupArchive, type SiteJob } from './resolve-site.ts'

/**
 * Stores the segments before the fork that only the old primary `job.site` has. Call it after the promotion. Idempotent.
 *
 * @returns Their number, or undefined if the group's source does not stream its WAL.
 * @throws The errors of the repository.
 */
export async function archiveMissedWal(job: SiteJob, forkLsn?: string): Promise<number | undefined> {
  const { services, group, site, getSite, reportPhase, signal } = job
  if (group.source === undefined || !findWalStream(services.config, group.source)) return undefined
  const primary = await getSite(getOtherSiteName(group, site.name))
  const paths = await listMissedSegments(site, primary, openGroupArchive(services, group, primary), forkLsn)
  const onArchived = async (path: string) => reportPhase(`archived ${path}`)
  await pushWalInOrder(await openStreamedArchive(services, group.source), paths, { signal, onArchived })
  return paths.length
}
