/** Finds out how old the data of a standby is, without a connection to its primary and without special privileges. */
import { setTimeout as delay } from 'node:timers/promises'
import { formatDuration } from '../../core/format.ts'
import { type Client, queryRow } from '../connection/client.ts'

/**
 * Without pg_read_all_stats, pg_stat_wal_receiver has only the process ID. It has a row only while the receiver is
 * connected.
 */
const RECEIVER_SQL = `select r.pid is not null as "isConnected", r.latest_end_lsn is not null as "hasDetails",
    coalesce(r.latest_end_lsn, pg_last_wal_receive_lsn())::text as "endLsn",
    coalesce(r.last_msg_receipt_time, clock_timestamp() - nullif(current_setting('wal_receiver_timeout')::interval, '0')) as "heardAt"
  from (select) one left join pg_stat_wal_receiver r on true`

/** The times of the last replayed commit and of the last restartpoint's checkpoint are both from the primary. */
const REPLAY_SQL = `select clock_timestamp() as now, greatest(pg_last_xact_replay_timestamp(), checkpoint_time) as "replayedAt",
    pg_last_wal_replay_lsn() >= $1::pg_lsn as "hasReplayed", pg_last_wal_receive_lsn() > $1::pg_lsn as "isReceiving",
    extract(epoch from current_setting('recovery_min_apply_delay')::interval)::float8 as "delaySeconds"
  from pg_control_checkpoint()`

/** The time that the standby gets to replay the WAL that its primary has announced. */
const REPLAY_WAIT_MS = 1000
/** A standby that is further behind, beyond its `recovery_min_apply_delay`, causes a warning. */
const MAX_LAG_SECONDS = 3600

/**
 * Returns a moment up to which the standby has every commit of its upstream server. Call it before taking a snapshot. A
 * standby that has replayed all WAL is as recent as the last message from upstream, so an idle primary does not look
 * stale.
 *
 * @returns `dataTime` in ISO 8601, and a warning if the standby is disconnected or far behind.
 * @see https://www.postgresql.org/docs/current/monitoring-stats.html#MONITORING-PG-STAT-WAL-RECEIVER-VIEW
 */
export async function readStandbyDataTime(
  standby: Client,
  signal: AbortSignal,
): Promise<{ dataTime: string; warnings: string[] }> {
  type Receiver = { isConnected: boolean; hasDetails: boolean; endLsn: string | null; heardAt: Date | null }
  type Replay = {
    now: Date
    replayedAt: Date
    hasReplayed: boolean | null
    isReceiving: boolean | null
    delaySeconds: number
  }
  const { isConnected, hasDetails, endLsn, heardAt } = await queryRow<Receiver>(standby, RECEIVER_SQL)
  await delay(REPLAY_WAIT_MS, undefined, { signal })
  const { now, replayedAt, hasReplayed, isReceiving, delaySeconds } = await queryRow<Replay>(
    standby,
    REPLAY_SQL,
    endLsn,
  )
  // Without the details, the end of the primary's WAL is known only if no more WAL arrives.
  const isCaughtUp = isConnected && hasReplayed && (hasDetails || !isReceiving)
  const time = Math.min(Number(now), Math.max(Number(replayedAt), isCaughtUp ? Number(heardAt) : 0))
  const dataTime = new Date(time).toISOString()
  const lagSeconds = (Number(now) - time) / 1000
  const problem = isConnected ? `is ${formatDuration(lagSeconds)} behind` : 'is not connected to its primary'
  const warning = `the server is a standby that ${problem}, so the backup may lack writes since ${dataTime}. Repair its replication, or back up the primary`
  return { dataTime, warnings: isConnected && lagSeconds <= MAX_LAG_SECONDS + delaySeconds ? [] : [warning] }
}
