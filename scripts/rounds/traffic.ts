/**
 * Generates about half an hour's worth of WAL traffic. Without it, a short test would never leave its first WAL
 * segment.
 */
import { until } from '../../src/util/concurrency/wait.ts'
import type { PairSite } from '../toolbox/pair.ts'
import type { Random } from './random.ts'

/** Switches through 6 to 10 WAL segments with checkpoints in between, so that old segments are recycled. */
export async function generateWalTraffic(primary: PairSite, random: Random): Promise<void> {
  const segments = 6 + random(5)
  for (let segment = 0; segment < segments; segment++) {
    await primary.query(
      "select pg_catalog.pg_logical_emit_message(true, 'traffic', repeat('x', 100000)); select pg_catalog.pg_switch_wal()",
    )
    if (segment % 4 === 3) await primary.query('checkpoint')
  }
  await primary.query('checkpoint')
}

/**
 * Switches the current WAL segment, waits until it is archived and returns its name. Throws with the archiver's
 * statistics after two minutes.
 */
export async function awaitArchived(primary: PairSite): Promise<string> {
  const [row] = await primary.query(
    "select pg_walfile_name(pg_current_wal_lsn()) as segment, pg_logical_emit_message(true, 'archive', 'me')",
  )
  const segment = String(row?.['segment'])
  await primary.query('select pg_switch_wal()')
  const archiver = async () =>
    (await primary.query('select last_archived_wal, last_failed_wal, failed_count from pg_stat_archiver'))[0]
  await until(async () => String((await archiver())?.['last_archived_wal'] ?? '').slice(0, 24) >= segment, {
    timeoutMs: 120_000,
    label: `${segment} to be archived`,
  }).catch(async () => {
    throw new Error(`${primary.name} did not archive ${segment}: ${JSON.stringify(await archiver())}`)
  })
  return segment
}
