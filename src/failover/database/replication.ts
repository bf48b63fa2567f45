/** Measures replication lag and manages the replication slots of a failover group. */
import { messageOf } from '../../core/errors.ts'
import { type Site, withSite } from './site.ts'
import { parseLsn } from './wal-position.ts'

/** Replication lag of a standby. Unknown lag is never reported as zero. */
export interface ReplicationLag {
  /** False if the lag cannot be measured, for example if a site does not answer or the timelines differ. Treat unknown lag as too large. */
  known: boolean
  /** Bytes of the primary's WAL that the standby has not replayed. */
  bytes?: number
  /** Age of the last replayed transaction, or 0 if the standby has replayed all WAL. */
  seconds?: number
  receivedLsn?: string
  replayedLsn?: string
  primaryLsn?: string
  /** True if the standby's WAL receiver reports the status `streaming`. */
  streaming: boolean
  timeline?: number
  why?: string
  /** Reason why replay is paused or delayed, with the SQL to fix it. */
  held?: string
}

interface StandbyRow {
  paused: boolean
  delay: string | null
  standby: boolean
  received: string | null
  replayed: string | null
  streaming: boolean
  timeline: number
  age: number | null
}

const STANDBY_STATUS_SQL = `select pg_is_in_recovery() as standby, pg_last_wal_receive_lsn()::text as received, pg_last_wal_replay_lsn()::text as replayed,
  coalesce((select status = 'streaming' from pg_stat_wal_receiver), false) as streaming,
  case when pg_is_in_recovery() then pg_is_wal_replay_paused() else false end as paused, nullif(current_setting('recovery_min_apply_delay'), '0') as delay,
  (select greatest(min_recovery_end_timeline, (select timeline_id from pg_control_checkpoint()),
    (select received_tli from pg_stat_wal_receiver)) from pg_control_recovery()) as timeline,
  extract(epoch from clock_timestamp() - pg_last_xact_replay_timestamp())::float8 as age`

const PRIMARY_POSITION_SQL = `select case when pg_is_in_recovery() then null else pg_current_wal_insert_lsn()::text end as lsn,
  case when pg_is_in_recovery() then null else ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int end as timeline`

/**
 * Measures the standby's lag. Returns `known: false` if a site is unreachable. The standby is queried first, so concurrent writes count as
 * lag and the result is never too low.
 */
export async function measureLag(primary: Site | undefined, standby: Site): Promise<ReplicationLag> {
  let row: StandbyRow
  try {
    row = await readStandby(standby)
  } catch (error) {
    return { known: false, streaming: false, why: `site ${standby.name} does not answer: ${messageOf(error)}` }
  }
  const seen = {
    streaming: row.streaming,
    timeline: row.timeline,
    ...(row.received ? { receivedLsn: row.received } : {}),
    ...(row.replayed ? { replayedLsn: row.replayed } : {}),
    ...explainReplayDelay(row),
  }
  if (!row.standby) return { ...seen, known: false, why: `site ${standby.name} is not a standby` }
  if (!row.replayed) return { ...seen, known: false, why: `site ${standby.name} has replayed nothing yet` }
  if (!primary) return { ...seen, known: false, why: 'the primary does not answer' }
  try {
    const position = await withSite(
      primary,
      async (client) => (await client.query<{ lsn: string | null; timeline: number | null }>(PRIMARY_POSITION_SQL)).rows[0],
    )
    if (!position?.lsn) return { ...seen, known: false, why: `site ${primary.name} is in recovery itself` }
    if (position.timeline !== row.timeline) {
      return {
        ...seen,
        known: false,
        primaryLsn: position.lsn,
        why: `timeline ${row.timeline} on ${standby.name}, ${position.timeline} on ${primary.name}`,
      }
    }
    const behind = parseLsn(position.lsn) - parseLsn(row.replayed)
    const bytes = behind > 0n ? Number(behind) : 0
    const seconds = bytes === 0 ? 0 : row.age
    return { ...seen, known: true, primaryLsn: position.lsn, bytes, ...(seconds !== null && { seconds: Math.max(0, seconds) }) }
  } catch (error) {
    return { ...seen, known: false, why: `site ${primary.name} does not answer: ${messageOf(error)}` }
  }
}

function explainReplayDelay({ standby, paused, delay }: StandbyRow): Pick<ReplicationLag, 'held'> {
  if (!standby) return {}
  if (paused) return { held: 'its replay is paused: select pg_wal_replay_resume();' }
  if (delay === null) return {}
  return { held: `it replays ${delay} late: alter system set recovery_min_apply_delay = 0; select pg_reload_conf();` }
}

function readStandby(standby: Site): Promise<StandbyRow> {
  return withSite(standby, async (client) => (await client.query<StandbyRow>(STANDBY_STATUS_SQL)).rows[0] as StandbyRow)
}

export interface ReplicationSlot {
  name: string
  kind: string
  active: boolean
  restartLsn?: string
  /** `reserved`, `extended`, `unreserved` or `lost`. */
  walStatus?: string
  /** Bytes of WAL that the slot retains on the site's disk. */
  retainedBytes?: number
  /** Reason why PostgreSQL invalidated the slot, such as `idle_timeout`. Available from version 17. */
  why?: string
}

/** Lists the site's replication slots and the WAL that each retains. */
export async function listSlots(site: Site): Promise<ReplicationSlot[]> {
  const rows = await withSite(
    site,
    async (client) =>
      (
        await client.query<{
          name: string
          kind: string
          active: boolean
          lsn: string | null
          status: string | null
          bytes: string | null
          why: string | null
        }>(
          `select slot_name as name, slot_type as kind, active, restart_lsn::text as lsn, wal_status as status,
       pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end, restart_lsn)::text as bytes,
       to_jsonb(s) ->> 'invalidation_reason' as why
     from pg_replication_slots s order by 1`,
        )
      ).rows,
  )
  return rows.map(({ name, kind, active, lsn, status, bytes, why }) => ({
    name,
    kind,
    active,
    ...(lsn ? { restartLsn: lsn } : {}),
    ...(status ? { walStatus: status } : {}),
    ...(bytes === null ? {} : { retainedBytes: Number(bytes) }),
    ...(why ? { why } : {}),
  }))
}
