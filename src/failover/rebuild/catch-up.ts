/** Observes whether a standby catches up with its primary, for example from the WAL archive before it streams. */
import { messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { findLeader, querySite, readPosition, type Site, withSite } from '../site.ts'

const SAMPLE_INTERVAL_MS = 500
const LAG_SQL = `select greatest(pg_current_wal_lsn() - $1::pg_lsn, 0)::float8 as "lagBytes",
  current_setting('synchronous_standby_names') <> '' as "isSynchronous"`

/** Creates the observer for one wait. It has no timer, and needs no cleanup. */
export function observeCatchUp(primary: Site, standby: Site) {
  let sampleAt = performance.now() + SAMPLE_INTERVAL_MS
  let leastLagBytes = Number.POSITIVE_INFINITY
  let firstLsn: string | undefined
  let observation = 'its replay position is unknown'

  async function sample(): Promise<void> {
    const { lsn } = await withSite(await findLeader(standby), readPosition)
    const [row] = await querySite<{ lagBytes: number; isSynchronous: boolean }>(primary, LAG_SQL, lsn)
    if (!lsn || !row) return
    firstLsn ??= lsn
    const position = lsn === firstLsn ? `is at ${lsn}` : `advanced from ${firstLsn} to ${lsn}`
    observation = `its replay ${position}, ${formatBytes(row.lagBytes)} behind`
    // The commits of a synchronous primary may be blocked meanwhile, so an operator must decide whether to wait longer.
    if (!row.isSynchronous) leastLagBytes = Math.min(leastLagBytes, row.lagBytes)
  }

  return {
    /**
     * Returns the smallest lag so far, in bytes. The replay position would not do, because it advances for ever on a
     * standby that can only read the archive. Samples in the background, so that a lost standby delays nothing.
     */
    getProgress(): number {
      if (performance.now() < sampleAt) return leastLagBytes
      sampleAt = Number.POSITIVE_INFINITY
      void sample()
        .catch((error: unknown) => {
          observation = `its replay position is unknown (${messageOf(error)})`
        })
        .finally(() => {
          sampleAt = performance.now() + SAMPLE_INTERVAL_MS
        })
      return leastLagBytes
    },
    /** Returns the last observation, as a clause for a message. */
    describe: () => observation,
  }
}
