/** Shortens the downtime of a planned switchover by doing the slow parts of a shutdown while the primary still serves clients. */
import { join } from 'node:path'
import { queryValue } from '../../postgres/client.ts'
import { becomesTrue } from '../../process/wait.ts'
import { listUnarchivedWal } from '../archive-status.ts'
import { type Site, withSite } from '../site.ts'

/** A busy server always has its latest finished segment waiting to be archived. */
const ALLOWED_UNARCHIVED_SEGMENTS = 1

const LAGGING_STANDBY_SQL = `select from pg_stat_replication r join pg_replication_slots s on s.active_pid = r.pid
  where s.slot_name = $1 and r.replay_lsn < $2::pg_lsn`

/**
 * Waits for the archiver to catch up, runs a checkpoint and waits for the standby to replay it. Each wait ends without an error after
 * `timeoutMs`.
 *
 * @returns The number of files that are still unarchived. They are archived after the switchover.
 */
export async function prepareSwitchover(site: Site, timeoutMs: number): Promise<{ waiting: number }> {
  const waiting = async () => (await listUnarchivedWal(join(site.dataDir, 'pg_wal'))).length
  const sent = async () => (await waiting()) <= ALLOWED_UNARCHIVED_SEGMENTS
  await becomesTrue(sent, { timeoutMs, everyMs: 250, what: 'the archive', signal: site.signal })
  await withSite(site, async (client) => {
    await client.query('checkpoint')
    const lsn = await queryValue(client, 'select pg_current_wal_lsn()::text')
    const replayed = async () => (await client.query(LAGGING_STANDBY_SQL, [site.database.slot, lsn])).rows.length === 0
    await becomesTrue(replayed, { timeoutMs, everyMs: 250, what: 'the standby', signal: site.signal })
  })
  return { waiting: await waiting() }
}
