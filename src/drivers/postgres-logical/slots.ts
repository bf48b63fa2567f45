import { becomesTrue } from '../../process/wait.ts'
import type { Client } from '../postgres-common/connect.ts'

/** Lists the logical replication slots of `database`, which defaults to the current database. */
async function listLogicalSlots(client: Client, database?: string): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>(
    'select slot_name::text as name from pg_catalog.pg_replication_slots where database = coalesce($1, current_database()) and not temporary order by 1',
    [database ?? null],
  )
  return rows.map(({ name }) => name)
}

/**
 * Describes for the confirmation how replacing the current database affects its logical slots and subscriptions. Both stay with the old
 * database when it is renamed.
 */
export async function describeReplicationEffects(client: Client): Promise<string[]> {
  const slots = (await listLogicalSlots(client)).join(', ')
  const { rows } = await client.query<{ name: string }>(
    `select subname::text as name from pg_catalog.pg_subscription join pg_catalog.pg_database d on d.oid = subdbid
     where datname = current_database() order by 1`,
  )
  const subscriptions = rows.map(({ name }) => name).join(', ')
  return [
    slots && `its logical slots ${slots} are dropped, and you must create them again`,
    subscriptions && `its subscriptions ${subscriptions} stop, and must copy their tables again`,
  ].filter(Boolean)
}

/**
 * Drops the logical slots of the replaced database, which would otherwise retain WAL until the disk is full. Returns notes for the
 * operator.
 */
export async function dropSlots(client: Client, kept: string, live: string): Promise<string[]> {
  const names = await listLogicalSlots(client, kept)
  // A terminated consumer session holds its slot for a short time.
  const dropped = async () => {
    await client.query(
      'select pg_catalog.pg_drop_replication_slot(slot_name) from pg_catalog.pg_replication_slots where database = $1 and not active',
      [kept],
    )
    return (await listLogicalSlots(client, kept)).length === 0
  }
  const free = await becomesTrue(dropped, { timeoutMs: 30_000, everyMs: 100, what: `the slots ${names.join(', ')} of ${kept} to be free` })
  if (names.length === 0) return []
  if (!free)
    return [
      `the logical slots ${names.join(', ')} of ${kept} are no longer needed, and let WAL pile up: end their sessions, then drop them with select pg_drop_replication_slot(…)`,
    ]
  return [
    `these logical slots were dropped with the old database: ${names.join(', ')}. Create them again in ${live}, and let each consumer (subscription, Debezium) read its tables again`,
  ]
}

/**
 * Returns a note for each subscription that is missing or disabled after the swap. A dump restores subscriptions disabled and without their
 * tables, because two subscribers on one slot would each get only part of the changes.
 */
export async function describeStoppedSubscriptions(client: Client, kept: string, live: string): Promise<string[]> {
  const { rows } = await client.query<{ name: string; isLost: boolean }>(
    `select old.subname::text as name, new.subname is null as "isLost" from pg_catalog.pg_subscription old
     left join pg_catalog.pg_subscription new
       on new.subname = old.subname and new.subdbid = (select oid from pg_catalog.pg_database where datname = $2)
     where old.subdbid = (select oid from pg_catalog.pg_database where datname = $1)
       and (new.subname is null or old.subenabled and not new.subenabled) order by 1`,
    [kept, live],
  )
  return rows.map(({ name, isLost }) =>
    isLost
      ? `the subscription ${name} of ${live} is not in the backup. Drop its slot on the publisher, where WAL piles up, then create the subscription again`
      : `the subscription ${name} of ${live} is stopped. To copy its tables again, empty them, then: alter subscription ${name} enable; alter subscription ${name} refresh publication;`,
  )
}
