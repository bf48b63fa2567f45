/**
 * Reads the state of an event store for the manifest: the event number up to which the event log is complete, and the
 * last event that each projector (event consumer) has processed.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { errors } from '../../core/errors.ts'
import type { Inventory, Manifest } from '../../core/records/schemas.ts'
import { type Client, queryColumn, queryRow, queryRows, queryValue, withClient } from '../connection/client.ts'
import { withTablesOnly } from '../connection/session-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { EventsConfig, EventStoreConfig } from '../dump-config.ts'
import { columnAsText, quoteQualifiedName } from './sql.ts'

/** An inclusive range of missing event numbers. */
interface EventGap {
  from: bigint
  to: bigint
}

/**
 * Counts the events in the event log table, and finds the gaps in the event numbers that open transactions may still
 * fill.
 *
 * @param beforeQuery - Called directly before each query on the event log.
 * @returns An object with these fields:
 * - `events`: the number of events.
 * - `min`, `max`: the lowest and the highest event number.
 * - `inFlight`: the gaps, as ranges of event numbers.
 * - `settled`: the event number just before the first gap, or `max` if `inFlight` is empty.
 * - `settledEvents`: the number of events up to and including `settled`.
 */
export async function readEventLog(
  client: Client,
  events: EventsConfig,
  boundary: SettledSequence,
  beforeQuery: () => Promise<void>,
) {
  await beforeQuery()
  const { count, min, max } = await readLogSize(client, events)
  await beforeQuery()
  const inFlight = await listGaps(client, events, boundary.firstOpen)
  const settled = inFlight[0] ? inFlight[0].from - 1n : max
  await beforeQuery()
  return { events: count, min, max, settled, settledEvents: await countEventsUpTo(client, events, settled), inFlight }
}

export async function readLogSize(
  client: Client,
  { table, sequence }: EventsConfig,
): Promise<{ count: number; min: bigint; max: bigint }> {
  const column = quoteIdentifier(sequence)
  const sql = `select count(*), coalesce(min(${column}), 0)::text as min, coalesce(max(${column}), 0)::text as max from ${quoteQualifiedName(table)}`
  const { count, min, max } = await queryRow<{ count: string; min: string; max: string }>(client, sql)
  return { count: Number(count), min: BigInt(min), max: BigInt(max) }
}

export async function countEventsUpTo(client: Client, { table, sequence }: EventsConfig, to: bigint): Promise<number> {
  const sql = `select count(*) from ${quoteQualifiedName(table)} where ${quoteIdentifier(sequence)} <= $1`
  return Number(await queryValue(client, sql, String(to)))
}

/** Lists the ranges of event numbers that are missing from the log, between `from` and the highest event number. */
async function listGaps(client: Client, { table, sequence }: EventsConfig, from: bigint): Promise<EventGap[]> {
  const column = quoteQualifiedName(sequence)
  const { rows } = await client.query<{ from: string; to: string }>(
    `select (before + 1)::text as from, (number - 1)::text as to from (
       select ${column} as number, coalesce(lag(${column}) over (order by ${column}), $1::bigint - 1) as before
       from ${quoteQualifiedName(table)} where ${column} >= $1) as numbered
     where number > before + 1 order by number`,
    [String(from)],
  )
  return rows.map((row) => ({ from: BigInt(row.from), to: BigInt(row.to) }))
}

const LOG_INVENTORY_KEY = 'event log'
const MAX_LISTED_GAPS = 50

/**
 * Converts the result of `readEventLog` to an entry for the backup's manifest. The entry lists at most 50 of the gaps
 * in the event numbers that open transactions may still fill.
 */
export function describeLog({
  events,
  min,
  max,
  settled,
  settledEvents,
  inFlight,
}: Awaited<ReturnType<typeof readEventLog>>): Inventory {
  const shown = inFlight.slice(0, MAX_LISTED_GAPS).map(({ from, to }) => (from === to ? `${from}` : `${from}-${to}`))
  return {
    [LOG_INVENTORY_KEY]: {
      events,
      minSequence: String(min),
      maxSequence: String(max),
      settledTo: String(settled),
      settledEvents,
      inFlight: Number(inFlight.reduce((sum, { from, to }) => sum + to - from + 1n, 0n)),
      ...(shown.length > 0 && {
        inFlightNumbers: `${shown.join(', ')}${inFlight.length > MAX_LISTED_GAPS ? ', …' : ''}`,
      }),
    },
  }
}

/** Returns false for an imported dump, and for a backup that did not find the configured event tables. */
export const hasRecordedLog = ({ inventory }: Pick<Manifest, 'inventory'>): boolean =>
  inventory?.[LOG_INVENTORY_KEY] !== undefined

/**
 * Reads the event log entry of a manifest. `inFlight` has all numbers that may have been committed after the backup.
 *
 * @throws INTEGRITY if the entry is missing.
 */
export function readRecordedLog(manifest: Pick<Manifest, 'inventory'> & Partial<Pick<Manifest, 'source' | 'id'>>) {
  const log = manifest.inventory?.[LOG_INVENTORY_KEY]
  const object = `${manifest.source}/${manifest.id}`
  if (!log) throw errors.integrity(`the manifest of ${object} does not describe its event log`, { object })
  const max = BigInt(log['maxSequence'] ?? 0)
  const inFlightNumbers = String(log['inFlightNumbers'] ?? '')
  const inFlight = [...inFlightNumbers.matchAll(/(\d+)(?:-(\d+))?(, …)?/g)].map(
    ([, from = '', to = from, isLastListed]): EventGap => ({ from: BigInt(from), to: isLastListed ? max : BigInt(to) }),
  )
  return {
    events: Number(log['events']),
    min: BigInt(log['minSequence'] ?? 0),
    max,
    settled: BigInt(log['settledTo'] ?? 0),
    settledEvents: Number(log['settledEvents']),
    inFlightNumbers,
    inFlight,
  }
}

/** Returns the reason why a recovery point may lack a committed event up to the number `sequence`, if there is one. */
export function findLogShortfall(
  manifest: Pick<Manifest, 'inventory' | 'imported'>,
  sequence: number,
): string | undefined {
  if (!hasRecordedLog(manifest))
    return `it ${manifest.imported ? 'was imported' : 'did not find the event tables'}, and does not record how far its event log is complete`
  const { min, max, settled, inFlightNumbers } = readRecordedLog(manifest)
  if (sequence > 0 && BigInt(sequence) < min) return `its event log begins at ${min}`
  if (BigInt(sequence) <= settled) return undefined
  return settled < max
    ? `its event log ends at ${max}, but is known to be complete only up to ${settled}: the events ${inFlightNumbers} may have been committed later`
    : `its event log ends at ${max}`
}

/**
 * The boundary between event numbers that are final and event numbers that an open transaction may still commit.
 *
 * Sequences are not transactional, so a lower number can commit after a higher one. The highest number in the log is
 * therefore not a safe boundary.
 */
interface SettledSequence {
  /**
   * The lowest event number that an open transaction may still commit. Every lower number is committed or permanently
   * unused.
   */
  firstOpen: bigint
  /**
   * The reason why Holdfast cannot tell which event numbers are final. If set, any gap in the event log may still be
   * filled.
   */
  unsettledReason?: string
}

interface EventSequence {
  oid: string
  cache: string
  increment: string
  start: string
}

/**
 * Finds the SQL sequence that numbers the events. The sequence is either owned by the event number column or named in
 * the column's default.
 */
export async function findEventSequence(
  client: Client,
  { table, sequence }: EventsConfig,
): Promise<EventSequence | undefined> {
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
 * Determines the event number up to which no transaction can still add an event. Call this function before taking the
 * snapshot.
 *
 * A transaction that calls `nextval` holds a lock on the sequence until it ends. This function reads the sequence's
 * last value, then waits for the transactions that hold the lock. After that, each number up to that value is committed
 * or permanently unused.
 */
export async function waitForSettledSequence({
  connection,
  config,
  signal,
}: Job<EventStoreConfig>): Promise<SettledSequence> {
  const { events, settleMs = 5_000 } = config
  return withClient(connection, {}, async (client) => {
    const sequence = await findEventSequence(client, events)
    const unsettled = (unsettledReason: string): SettledSequence => ({
      firstOpen: BigInt(sequence?.start ?? 1),
      unsettledReason,
    })
    if (!sequence) return unsettled(`${events.table}.${events.sequence} has no sequence`)
    if (sequence.cache !== '1' || sequence.increment !== '1')
      return unsettled(
        'its sequence has a cache or an increment other than 1, so sessions can use numbers out of order',
      )
    const sql = 'select pg_is_in_recovery() as replica, pg_sequence_last_value($1::oid)::text as last'
    const { replica, last } = await queryRow<{ replica: boolean; last: string | null }>(client, sql, sequence.oid)
    if (replica) return unsettled('a standby cannot see the open transactions of its primary')
    // Read the locks after the last value: a transaction that took an earlier number and holds no lock now has ended.
    let writers = await listEventWriters(client, sequence.oid, events)
    const deadline = Date.now() + settleMs
    while (writers.length > 0 && Date.now() < deadline) {
      await delay(50, undefined, { signal })
      const open = new Set((await listEventWriters(client, sequence.oid, events)).map(({ id }) => id))
      writers = writers.filter(({ id }) => open.has(id))
    }
    if (writers.length === 0) return { firstOpen: BigInt(last ?? 0) + 1n }
    return unsettled(`${writers.map(({ label }) => label).join(', ')} may have an uncommitted event`)
  })
}

/**
 * Lists the open transactions that use the event sequence or write to the event log. Writers count too, because they
 * may insert an explicit event number.
 */
function listEventWriters(
  client: Client,
  sequence: string,
  { table }: EventsConfig,
): Promise<{ id: string; label: string }[]> {
  return queryRows(
    client,
    `select distinct l.virtualtransaction as id,
       case when l.pid is null then 'a prepared transaction' else format('the session %s', l.pid) end || coalesce(' since ' || to_char(a.xact_start at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), '') as label
     from pg_locks l left join pg_stat_activity a on a.pid = l.pid
     where l.database = (select oid from pg_database where datname = current_database()) and l.granted and l.mode = 'RowExclusiveLock'
       and (l.relation = $1::oid or l.relation in (select $2::regclass::oid union select relid from pg_partition_tree($2::regclass)))`,
    sequence,
    quoteQualifiedName(table),
  )
}

/**
 * Returns the lowest and highest watermark (last processed event number) of each projector, and their sum. A projector
 * can have several watermarks.
 */
export async function readWatermarks(client: Client, { watermarks }: EventsConfig): Promise<Inventory> {
  const { table, projector, sequence } = watermarks
  const aggregate = (name: string) => `format('%s', ${name}(${quoteQualifiedName(sequence)}))`
  const rows = await queryRows<{ projector: string; rows: number; least: string; most: string; total: string }>(
    client,
    `select ${columnAsText(projector)} as projector, count(*)::float8 as rows, ${aggregate('min')} as least, ${aggregate('max')} as most, ${aggregate('sum')} as total
     from ${quoteQualifiedName(table)} group by 1 order by 1`,
  )
  return Object.fromEntries(rows.map(({ projector, ...entry }) => [watermarkKey(projector), entry]))
}

const watermarkKey = (projector: string) => `watermark ${projector}`

/** Lists the projectors that have a watermark. */
export function listProjectors(client: Client, { watermarks }: EventsConfig): Promise<string[]> {
  const sql = `select distinct ${columnAsText(watermarks.projector)} from ${quoteQualifiedName(watermarks.table)} order by 1`
  return withTablesOnly(client, () => queryColumn(client, sql))
}

/** Lists the projectors that had a watermark at backup time. */
export const listRecordedProjectors = ({ inventory = {} }: Manifest): string[] =>
  Object.keys(inventory).flatMap((key) => /^watermark (.*)$/s.exec(key)?.[1] ?? [])

/**
 * Returns the watermarks that a projector had at backup time, or undefined if it had none. `lastEvent` is the last event
 * up to `most`. Older backups lack it and its digest, and have a `total` of 0.
 */
export function readRecordedWatermarks({ inventory }: Pick<Manifest, 'inventory'>, projector: string) {
  const entry = inventory?.[watermarkKey(projector)]
  if (!entry) return undefined
  const { rows, least = 0, most = 0, total = 0, lastEvent, lastEventDigest } = entry
  return {
    ...{ rows: Number(rows), least: BigInt(least), most: BigInt(most), total: BigInt(total) },
    lastEvent: lastEvent === undefined ? undefined : BigInt(lastEvent),
    lastEventDigest,
  }
}
