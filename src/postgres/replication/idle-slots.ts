/** Finds the replication slots of Holdfast that no receiver advances, such as the slots of a lost installation. */
import { setTimeout as delay } from 'node:timers/promises'
import type { ServerProblem } from '../../contract/server-problems.ts'
import { WAL_RECEIVER_NAME } from '../../contract/wal-stream.ts'
import { queryRows, withClient } from '../connection/client.ts'

/** Longer than the pause after which a receiver connects again. */
const SECOND_PROBE_MS = 2_500

/**
 * `active` says nothing, because a receiver advances its slot by SQL. It names the slot in its `application_name`
 * instead, which every role may read. A slot counts once it is a segment or a checkpoint behind.
 */
const IDLE_SLOTS_SQL = `
  select r.slot_name::text as slot, r.restart_lsn::text as lsn
  from pg_replication_slots r, pg_control_checkpoint() c, pg_control_init() i
  where not pg_is_in_recovery() and r.slot_type = 'physical' and not r.active
    and starts_with(r.slot_name::text, 'holdfast_') and r.slot_name::text <> all($1::text[])
    and not exists (select from pg_stat_replication s where s.application_name = $2 || ' ' || r.slot_name)
    and (r.wal_status = 'lost' or r.restart_lsn < c.redo_lsn
      or pg_current_wal_lsn() - r.restart_lsn > i.bytes_per_wal_segment)
  order by 1`

/** `lsn` is null if the server has invalidated the slot. */
type IdleSlot = { slot: string; lsn: string | null }

/**
 * Returns a problem for each slot of Holdfast that stands still while the WAL grows. Changes nothing. Takes a few
 * seconds if there is such a slot, and returns nothing for a standby.
 *
 * @param ownSlots - The slots of this installation, whose receivers report their own failures.
 * @throws SOURCE_UNREACHABLE
 */
export async function findIdleSlots(
  connection: string,
  ownSlots: readonly string[],
  signal: AbortSignal,
): Promise<ServerProblem[]> {
  const list = () =>
    withClient(connection, { signal }, (client) =>
      queryRows<IdleSlot>(client, IDLE_SLOTS_SQL, ownSlots, WAL_RECEIVER_NAME),
    )
  const before = await list()
  if (before.length === 0) return []

  await delay(SECOND_PROBE_MS, undefined, { signal })
  const unmoved = (await list()).filter(({ slot, lsn }) => before.some((old) => old.slot === slot && old.lsn === lsn))
  return unmoved.map(({ slot, lsn }) => ({
    kind: 'slot',
    name: `slot ${slot}`,
    // The amount of WAL is left out, because each change of the text would send a notification.
    detail: `the replication slot ${slot} has no receiver, and ${lsn === null ? 'the server has removed its WAL' : `keeps all WAL since ${lsn}, up to max_slot_wal_keep_size`}`,
    next: `another installation of Holdfast may need it. If none does, run: select pg_drop_replication_slot('${slot}')`,
  }))
}
