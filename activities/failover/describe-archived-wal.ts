/** Adds the streamed archive to the plan of an unplanned failover. */
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { messageOf } from '../../src/core/errors.ts'
import { formatBytes } from '../../src/core/format.ts'
import { formatLsn, parseLsn } from '../../src/core/wal/lsns.ts'
import { findWalBeyond } from '../../src/failover/promote/archived-wal.ts'
import { siteConnectionString } from '../../src/failover/site.ts'
import { readLastReplayedCommit } from '../../src/postgres/replication/last-replayed-commit.ts'
import { getFailoverGroup, openGroupArchive, resolveNode, type SiteServices } from './resolve-site.ts'

/**
 * Says how much of the loss of an unplanned plan the standby can make up from a streamed archive. Waits at most five
 * seconds for the repository, and never throws.
 */
export async function describeArchivedWal(
  services: SiteServices,
  { group: name, to, toHost, lag }: FailoverPlan,
  timeline: number,
): Promise<string> {
  const describe = async () => {
    const group = getFailoverGroup(services.config, name)
    const standby = await resolveNode(group, to, toHost)
    const [own = 0n] = [lag.receivedLsn, lag.replayedLsn]
      .map((lsn) => parseLsn(lsn ?? '0/0'))
      .sort((a, b) => Number(b - a))
    const position = { timeline, lsn: formatLsn(own) }
    const { range, hasMore } = await findWalBeyond(openGroupArchive(services, group, standby), position)
    if (!hasMore) return `The archive has no later WAL than ${to}.`
    if (!range) return `The archive has later WAL than ${to}, but only after a gap, so ${to} cannot catch up from it.`

    const lastCommit = (await readLastReplayedCommit(siteConnectionString(standby))) ?? 'its last replayed commit'
    return `By itself, ${to} would lose the writes after ${lastCommit}. It first fetches ${formatBytes(Number(range.endLsn - own))} of WAL from the archive, and then loses only the writes that the archive lacks. The last upload was at ${range.lastStoredAt}; if the receiver was behind, the last stored commit is older.`
  }
  return describe().catch(
    (error: unknown) => `The archive may have later WAL than ${to}, but cannot be read: ${messageOf(error)}.`,
  )
}
