/** Manages the idle replication slot that keeps WAL on a server until it is streamed, and checks what streaming needs. */
import { hasErrorCode } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { formatLsn } from '../../core/wal/lsns.ts'
import { requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import type { SourcePreflightCheck } from '../../driver-kit/job.ts'
import { type Client, queryRow } from '../connection/client.ts'
import { identifySystem, withWalSender } from './wal-receiver.ts'

const LIMIT_SQL = `(select s.setting::float8 * 1024 * 1024 from pg_settings s where s.name = 'max_slot_wal_keep_size')`
const SET_LIMIT = "alter system set max_slot_wal_keep_size = '10GB'; then select pg_reload_conf()"

/** The SQLSTATEs with which a change of the slot fails if a second receiver has just made the same change. */
const CONCURRENT_CHANGES = ['42710', '42704', '55006', '55000']
const TOO_MANY_SLOTS = '53400'

/**
 * Makes the slot keep the WAL from `lsn` on. Creates a missing or invalidated slot, but only if
 * `max_slot_wal_keep_size` limits it. Idempotent.
 *
 * @param lsn - If omitted, an existing slot stays where it is.
 * @returns `isCreated`, and a `warning` if WAL may get lost or fill the server's disk.
 */
export async function holdWal(client: Client, slot: string, lsn?: bigint) {
  const { limit, status, room } = await queryRow<{ limit: number; status: string | null; room: number | null }>(
    client,
    `select ${LIMIT_SQL} as limit, max(coalesce(r.wal_status, 'lost')) as status, max(r.safe_wal_size)::float8 as room
     from pg_replication_slots r where r.slot_name = $1`,
    slot,
  )
  const isCreated = limit >= 0 && (status === null || status === 'lost')

  try {
    if (isCreated && status === 'lost') await dropSlot(client, slot)
    if (isCreated) await client.query('select pg_create_physical_replication_slot($1, true)', [slot])
    if (lsn !== undefined)
      await client.query(
        `select pg_replication_slot_advance(r.slot_name, $2) from pg_replication_slots r
         where r.slot_name = $1 and r.restart_lsn < $2::pg_lsn`,
        [slot, formatLsn(lsn)],
      )
  } catch (error) {
    const { code = '' } = error as { code?: string }
    if (code === TOO_MANY_SLOTS)
      return { warning: 'all max_replication_slots are in use, so an interruption can lose WAL' }
    if (!CONCURRENT_CHANGES.includes(code)) throw error
  }

  if (limit < 0) {
    const risk = status === null ? 'no slot keeps the WAL during an interruption' : `the slot ${slot} can fill the disk`
    return { warning: `max_slot_wal_keep_size has no limit, so ${risk}` }
  }
  if (room === null || room >= limit / 2) return { isCreated }
  const rest = formatBytes(Math.max(0, room))
  return { warning: `after another ${rest} of WAL, the slot ${slot} reaches max_slot_wal_keep_size, and WAL is lost` }
}

/** Drops a slot if it exists. */
export async function dropSlot(client: Client, slot: string): Promise<void> {
  const sql = 'select pg_drop_replication_slot(r.slot_name) from pg_replication_slots r where r.slot_name = $1'
  await client.query(sql, [slot])
}

/**
 * Checks that a server allows WAL streaming, and changes nothing. Each failed check says what the administrator must do.
 *
 * @param client - A session of `connection`.
 */
export async function checkStreaming(
  client: Client,
  connection: string,
  signal: AbortSignal,
): Promise<SourcePreflightCheck[]> {
  const { limit, slots, walLevel } = await queryRow<{ limit: number; slots: string | null; walLevel: string }>(
    client,
    `select ${LIMIT_SQL} as limit, current_setting('wal_level') as "walLevel",
      (select string_agg(r.slot_name::text, ', ' order by r.slot_name) from pg_replication_slots r) as slots`,
  )
  return [
    requiredCheck(
      'wal_level',
      walLevel !== 'minimal',
      `wal_level is ${walLevel}`,
      'set wal_level = replica and restart',
    ),
    await checkReplicationLogin(client, connection, signal),
    // Streaming continues without a slot, so backups can continue too.
    warningCheck(
      'max_slot_wal_keep_size',
      limit >= 0,
      `max_slot_wal_keep_size ${limit < 0 ? "has no limit, so a slot could fill the server's disk" : `is ${formatBytes(limit)}`}`,
      `choose a limit that fits the free disk of pg_wal. It applies to every slot of the server (${slots ?? 'it has none yet'}): ${SET_LIMIT}`,
    ),
  ]
}

/**
 * Checks that pg_hba.conf allows a new replication connection from this machine. An open one outlives a change.
 *
 * @param client - A session of `connection`.
 */
export async function checkReplicationLogin(
  client: Client,
  connection: string,
  signal: AbortSignal,
): Promise<SourcePreflightCheck> {
  const { role, address } = await queryRow<{ role: string; address: string | null }>(
    client,
    'select quote_ident(session_user) as role, inet_client_addr()::text as address',
  )

  // The server checks pg_hba.conf first. Other checks report the role's attributes and max_wal_senders.
  const refusal = await withWalSender(connection, signal, identifySystem).then(
    () => undefined,
    (error: unknown) => {
      if (!hasErrorCode(error, 'SOURCE_UNREACHABLE')) throw error
      return String(error.details['sqlstate']).startsWith('28') ? error.message : undefined
    },
  )
  const hbaLine = address ? `host replication ${role} ${address}` : `local replication ${role}`
  const addressNote =
    address && process.env['HOLDFAST_IN_CONTAINER']
      ? ". A container's address can change, so replace it with the range of its network"
      : ''
  return requiredCheck(
    'pg_hba.conf',
    refusal === undefined,
    refusal ?? 'pg_hba.conf allows replication',
    `add this line to pg_hba.conf, and run select pg_reload_conf(): ${hbaLine} scram-sha-256${addressNote}`,
  )
}
