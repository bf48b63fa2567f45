/** Finds the timeline of a server that is in recovery or stopped, from the files in its `pg_wal`. */
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { parseLsn, parseSegmentTimeline } from '../core/wal/lsns.ts'
import { findBranchLsn, readHistoryFile, SEGMENT_NAME } from '../postgres/replication/wal-files.ts'

const HISTORY_NAME = /^[0-9A-F]{8}\.history$/

/**
 * Returns the timeline that a server is on, or that its replay will switch to. PostgreSQL records a new timeline only
 * at the next checkpoint or restartpoint, so a standby whose primary has just failed may still report the previous one.
 * Must run on the site's host.
 *
 * @param reported - The timeline that the server or its control file reports. It is the result if `pg_wal` is
 *   unreadable.
 * @param replayedLsn - The replay position of a running standby, such as `0/16B3748`.
 */
export async function readFollowedTimeline(
  { dataDir }: { dataDir: string },
  reported: number,
  replayedLsn?: string,
): Promise<number> {
  const walDir = join(dataDir, 'pg_wal')
  const names = await readdir(walDir).catch((): string[] => [])
  const findNewest = (pattern: RegExp) =>
    Math.max(reported, ...new Set(names.filter((name) => pattern.test(name)).map(parseSegmentTimeline)))
  const [received, announced] = [findNewest(SEGMENT_NAME), findNewest(HISTORY_NAME)]
  if (announced <= received || replayedLsn === undefined) return received

  // A standby also fetches the history of a timeline that it cannot follow, because it has replayed past the fork.
  const fork = findBranchLsn(await readHistoryFile(walDir, announced).catch(() => ''), received)
  return fork && parseLsn(replayedLsn) <= parseLsn(fork) ? announced : received
}
