import { setTimeout as delay } from 'node:timers/promises'
import { type Client, withClient } from '../postgres-common/connect.ts'
import type { EventsConfig } from './config.ts'
import { quoteQualifiedName } from './names.ts'

/**
 * The event number up to which no transaction can still add an event.
 *
 * Sequences are not transactional, so a lower number can commit after a higher one. The highest number in the log is therefore not a safe
 * boundary.
 */
export interface SettledSequence {
  /** Every number up to this value is committed or permanently unused. Zero if `unsure` is set. */
  upTo: bigint
  /** Start value of the sequence. */
  start: bigint
  /** The reason why no boundary could be determined. If set, any gap in the log may still be filled. */
  unsure?: string
}

export interface EventSequence {
  oid: string
  cache: string
  increment: string
  start: string
}

/** Finds the sequence that numbers the events. The column either owns it or names it in its default. */
export async function findEventSequence(client: Client, { table, sequence }: EventsConfig): Promise<EventSequence | undefined> {
  const { rows } = await client.query<EventSequence>(
    `select s.seqrelid::text as oid, s.seqcache::text as cache, s.seqincrement::text as increment, s.seqstart::text as start
     from pg_sequence s where s.seqrelid = coalesce(
       pg_get_serial_sequence($1, $2)::regclass,
       (select d.refobjid from pg_attrdef f join pg_attribute a on (a.attrelid, a.attnum) = (f.adrelid, f.adnum)
          join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid and d.refclassid = 'pg_class'::regclass
          join pg_class c on c.oid = d.refobjid and c.relkind = 'S'
        where f.adrelid = $1::regclass and a.attname = $2))`,
    [quoteQualifiedName(table), sequence],
  )
  return rows[0]
}

/**
 * Determines the settled event number. Call it before taking the snapshot.
 *
 * A transaction that calls `nextval` holds a lock on the sequence until it ends. This reads the last value, then waits for the transactions
 * that hold the lock. After that, each number up to that value is committed or permanently unused.
 */
export async function waitForSettledSequence(
  connection: string,
  events: EventsConfig,
  { waitMs, signal }: { waitMs: number; signal: AbortSignal },
): Promise<SettledSequence> {
  return withClient(connection, {}, async (client) => {
    const sequence = await findEventSequence(client, events)
    const start = BigInt(sequence?.start ?? 1)
    const unsettled = (unsure: string): SettledSequence => ({ upTo: 0n, start, unsure })
    if (!sequence) return unsettled(`${events.table}.${events.sequence} has no sequence`)
    if (sequence.cache !== '1' || sequence.increment !== '1')
      return unsettled('its sequence has a cache or an increment other than 1, so sessions can use numbers later')
    const { rows } = await client.query<{ replica: boolean; last: string }>(
      `select pg_is_in_recovery() as replica, pg_sequence_last_value($1::oid)::text as last`,
      [sequence.oid],
    )
    if (rows[0]?.replica) return unsettled('a replica does not know the open transactions of its primary')
    // Read the locks after the last value: a transaction that took an earlier number and holds no lock now has ended.
    const first = await listEventWriters(client, sequence.oid, events)
    const until = Date.now() + waitMs
    let left = first
    while (left.length > 0 && Date.now() < until) {
      signal.throwIfAborted()
      await delay(50)
      const now = new Set((await listEventWriters(client, sequence.oid, events)).map(({ id }) => id))
      left = left.filter(({ id }) => now.has(id))
    }
    const upTo = BigInt(rows[0]?.last ?? 0)
    return left.length === 0 ? { upTo, start } : unsettled(`${left.map(({ who }) => who).join(', ')} may have an uncommitted event`)
  })
}

/** Lists the transactions that use the sequence or write to the log. The latter may insert an explicit number. */
async function listEventWriters(client: Client, sequence: string, { table }: EventsConfig): Promise<{ id: string; who: string }[]> {
  const { rows } = await client.query<{ id: string; who: string }>(
    `select distinct l.virtualtransaction as id,
       case when l.pid is null then 'a prepared transaction' else format('the session %s', l.pid) end || coalesce(' since ' || to_char(a.xact_start at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), '') as who
     from pg_locks l left join pg_stat_activity a on a.pid = l.pid
     where l.database = (select oid from pg_database where datname = current_database()) and l.granted and l.mode = 'RowExclusiveLock'
       and (l.relation = $1::oid or l.relation in (select $2::regclass::oid union select relid from pg_partition_tree($2::regclass)))`,
    [sequence, quoteQualifiedName(table)],
  )
  return rows
}
