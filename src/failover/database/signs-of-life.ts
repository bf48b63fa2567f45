import { setTimeout as delay } from 'node:timers/promises'
import { type Site, withSite } from './site.ts'
import { isListening } from './witnesses.ts'

/**
 * Tests an operator's claim that the old primary is down, to avoid a failover that leaves two primaries. Returns evidence to the contrary:
 * its server answers, or the standby still receives its WAL.
 *
 * Can take about 35 s, because a cut connection shows only as silence. `brief` watches the standby for only a second, for use after a fence
 * command has confirmed the isolation.
 */
export async function findSignsOfLife(old: Site, standby: Site, { brief = false } = {}): Promise<string[]> {
  if (await isListening(old)) return [`its server answers at ${old.address}:${old.port}`]
  const receives = await isStillReceiving(standby, brief ? BRIEF_WATCH_MS : Number.POSITIVE_INFINITY)
  return receives ? [`${standby.name} still receives its WAL`] : []
}

interface WalReceiverRow {
  /** Time of the last message of any kind from the primary. */
  heardAt: string
  silentMs: number
  timeoutMs: number
}

const WAL_RECEIVER_SQL = `select last_msg_receipt_time::text as "heardAt",
    1000 * extract(epoch from pg_catalog.clock_timestamp() - last_msg_receipt_time)::float8 as "silentMs",
    (select setting::float8 from pg_catalog.pg_settings where name = 'wal_receiver_timeout') as "timeoutMs"
  from pg_catalog.pg_stat_wal_receiver where status = 'streaming' and last_msg_receipt_time is not null`

const RECEIVER_POLL_MS = 500
const BRIEF_WATCH_MS = 1_000

/**
 * Returns true if the standby receives a new message from its primary.
 *
 * The receiver keeps reporting `streaming` for `wal_receiver_timeout` after the primary was cut off, or forever if that timeout is
 * disabled. After half the timeout it requests a reply from an idle primary, so longer silence means that the primary is unreachable.
 */
async function isStillReceiving(standby: Site, patienceMs: number): Promise<boolean> {
  const readReceiver = () => withSite(standby, async (client) => (await client.query<WalReceiverRow>(WAL_RECEIVER_SQL)).rows[0])
  const begun = performance.now()
  const first = await readReceiver()
  for (let now = first; now; now = await readReceiver()) {
    if (now.heardAt !== first?.heardAt) return true
    if (now.silentMs > maxSilenceMs(now) || performance.now() - begun > patienceMs) return false
    await delay(RECEIVER_POLL_MS, undefined, standby.signal ? { signal: standby.signal } : {})
  }
  return false
}

const DEFAULT_RECEIVER_TIMEOUT_MS = 60_000
const REPLY_MARGIN_MS = 5_000

/** Longest expected silence of a healthy, idle primary, in milliseconds. */
const maxSilenceMs = ({ timeoutMs }: WalReceiverRow): number =>
  Math.min(timeoutMs || DEFAULT_RECEIVER_TIMEOUT_MS, DEFAULT_RECEIVER_TIMEOUT_MS) / 2 + REPLY_MARGIN_MS
