/**
 * Checks and advises that Patroni keeps the slot of a WAL receiver as a permanent slot.
 *
 * @see https://patroni.readthedocs.io/en/latest/dynamic_configuration.html
 */
import { parseJsonObject } from '../../util/network/http.ts'
import { type Client, queryValue } from '../connection/client.ts'
import type { ClusterConfig } from './api.ts'

/**
 * Returns the command that makes a physical slot permanent.
 *
 * @param isInGroup - If true, the slot is limited to the primary cluster. A standby cluster has no receiver, so the
 *   slot would keep its WAL forever.
 */
export const formatPermanentSlotCommand = (slot: string, isInGroup = false): string =>
  `patronictl edit-config --set slots.${slot}.type=physical${isInGroup ? ` --set slots.${slot}.cluster_type=primary` : ''}`

/** Explains why the slot of a WAL receiver should be permanent (`detail`), and how and at which cost (`next`). */
export function advisePermanentSlot(slot: string, isInGroup = false): { detail: string; next: string } {
  return {
    detail: `Patroni manages this server. Unless ${slot} is a permanent slot, a switchover can leave a gap in the stored WAL`,
    next: [
      `${isInGroup ? 'in both clusters, ' : ''}run ${formatPermanentSlotCommand(slot, isInGroup)}`,
      'Do not list the slot in ignore_slots',
      'The cost: while Holdfast is stopped, every node keeps the WAL, up to max_slot_wal_keep_size',
      `If you stop streaming permanently, remove the slot: patronictl edit-config --set slots.${slot}=null`,
    ].join('. '),
  }
}

/**
 * Reads the dynamic configuration that Patroni has saved in the data directory. Returns undefined if the file is
 * missing, or if the role may not read it.
 */
export async function readSavedClusterConfig(client: Client): Promise<ClusterConfig | undefined> {
  // A denied call would add an error to the server log.
  const privilegeSql = `select has_function_privilege('pg_read_file(text, bigint, bigint, boolean)', 'execute')`
  if (!(await queryValue<boolean>(client, privilegeSql))) return undefined
  const text = await queryValue<string | null>(client, `select pg_read_file('patroni.dynamic.json', 0, 1048576, true)`)
  return text ? parseJsonObject(text) : undefined
}
