/**
 * Restores the watermarks of the projectors together with their lenses. A projector can have one watermark for each
 * stream of events, such as a tenant, and each gets its own value from the backup.
 */
import type { Manifest } from '../../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows } from '../../../postgres/connection/client.ts'
import { withTablesOnly } from '../../../postgres/connection/session-settings.ts'
import type { EventsConfig } from '../../../postgres/dump-config.ts'
import { readRecordedLog } from '../../../postgres/event-store/event-log.ts'
import { quoteEventNames } from '../../../postgres/event-store/sql.ts'
import { quoteIdentifier, quoteLiteral } from '../../../postgres/sql/quote.ts'
import type { CopyHooks } from './lens-script.ts'

/** The keys of the watermarks table, and the events that a watermark may have passed over. */
interface WatermarkPlan {
  /** The columns that identify a row, including the projector. */
  keys: string[]
  /** The keys that the event log has too. They identify a stream. */
  streamKeys: string[]
  /** The first event of each stream that the backup saw uncommitted. `stream` has the values of `streamKeys`. */
  lateEvents: { stream: string[]; first: string }[]
}

/** The columns of the best unique index: one with the projector, rather than a surrogate key. */
const KEY_COLUMNS_SQL = `select a.attname::text from pg_attribute a where a.attrelid = $1::regclass and a.attnum = any((
    select i.indkey::int2[] from pg_index i join pg_attribute p on (p.attrelid, p.attname) = (i.indrelid, $2)
    where i.indrelid = $1::regclass and i.indisunique and i.indpred is null
    order by p.attnum = any(i.indkey::int2[]) desc, i.indisprimary desc limit 1)::int2[])`

/** The columns of `$1` that `$2` has too, apart from times. */
const SHARED_COLUMNS_SQL = `select a.attname::text from pg_attribute a join pg_type t on t.oid = a.atttypid
  where a.attrelid = $1::regclass and a.attnum > 0 and not a.attisdropped and t.typcategory <> 'D'
    and exists (select from pg_attribute e where (e.attrelid, e.attname) = ($2::regclass, a.attname))`

/** Comparing the text needs no operator of the column's type, which could be user-defined code. */
const asText = (alias: string, column: string): string => `format('%s', ${alias}.${quoteIdentifier(column)})`

/** Reads the keys of the watermarks, and finds the events that have filled the gaps of the backup's log. Read-only. */
export async function planWatermarks(client: Client, events: EventsConfig, manifest: Manifest): Promise<WatermarkPlan> {
  const { table, sequence, watermarks } = quoteEventNames(events)
  const { projector } = events.watermarks
  const unique = await queryColumn(client, KEY_COLUMNS_SQL, watermarks.table, projector)
  const shared = await queryColumn(client, SHARED_COLUMNS_SQL, watermarks.table, table)

  // Without a key that has the projector, the columns in common with the log must tell the streams apart.
  const isNatural = unique.includes(projector)
  const streamKeys = shared.filter(
    (column) => unique.includes(column) === isNatural && column !== projector && column !== events.watermarks.sequence,
  )
  const keys = isNatural ? unique : [projector, ...(streamKeys.length > 0 ? streamKeys : unique)]

  const { inFlight } = readRecordedLog(manifest)
  const sql = `select array[${streamKeys.map((column) => asText('e', column)).join(', ')}]::text[] as stream, format('%s', min(e.${sequence})) as first
    from ${table} e where ${inFlight.map(({ from, to }) => `e.${sequence} between ${from} and ${to}`).join(' or ')} group by 1`
  const readLate = () => queryRows<WatermarkPlan['lateEvents'][number]>(client, sql)
  return { keys, streamKeys, lateEvents: inFlight.length > 0 ? await withTablesOnly(client, readLate) : [] }
}

const BACKED_UP = 'pg_temp.holdfast_watermarks'
/** The temporary table that gets one row for each watermark that was set before a late event. */
export const LOWERED_WATERMARKS = 'pg_temp.holdfast_lowered'

/**
 * Returns COPY hooks that restore the watermarks of some projectors.
 *
 * Events can commit out of order. If a watermark of the backup has passed over an event of its stream that was committed
 * later, it is set before that event.
 *
 * @param isExact - True if the lenses equal the backup. Otherwise live rows remain, and no watermark is raised.
 */
export function createWatermarkHooks(
  events: EventsConfig,
  { keys, streamKeys, lateEvents }: WatermarkPlan,
  { projectors, isExact }: { projectors: readonly string[]; isExact: boolean },
): CopyHooks {
  const { table, sequence: mark } = quoteEventNames(events).watermarks
  const isSelected = `${asText('t', events.watermarks.projector)} = any(array[${projectors.map(quoteLiteral).join(', ')}]::text[])`

  const lowerBeforeLateEvents = lateEvents.map(({ stream, first }) => {
    const isInStream = streamKeys.map(
      (column, index) => `${asText('t', column)} = ${quoteLiteral(stream[index] ?? '')}`,
    )
    const conditions = [isSelected, `t.${mark} > ${BigInt(first)}`, ...isInStream].join(' and ')
    return `with lowered as (update ${BACKED_UP} t set ${mark} = ${BigInt(first) - 1n} where ${conditions} returning 1)
insert into ${LOWERED_WATERMARKS} table lowered;`
  })
  const replace = (columns: string) => `delete from ${table} t where ${isSelected};
insert into ${table} ${columns} overriding system value select ${columns.slice(1, -1)} from ${BACKED_UP} t where ${isSelected};`
  const isSameRow = keys.map((column) => `${asText('b', column)} = ${asText('t', column)}`).join(' and ')
  const lower = `update ${table} t set ${mark} = b.${mark} from ${BACKED_UP} b where ${isSelected} and ${isSameRow} and b.${mark} < t.${mark}
  and not exists (select from ${BACKED_UP} o where ${keys.map((column) => `${asText('o', column)} = ${asText('b', column)}`).join(' and ')} and o.${mark} < b.${mark});
update ${table} t set ${mark} = 0 where ${isSelected} and not exists (select from ${BACKED_UP} b where ${isSameRow});`

  return {
    into: () => BACKED_UP,
    before: () => `create temporary table ${BACKED_UP} (like ${table}) on commit drop;`,
    after: (_, columns) => [...lowerBeforeLateEvents, isExact ? replace(columns) : lower].join('\n'),
    sequence: () => '',
  }
}
