/**
 * Finds columns with transaction IDs or WAL positions of the source. Another server counts both on its own, so a
 * consumer that reads rows in this order, as with an outbox, would get no new rows.
 */
import { formatShortList } from '../../core/format.ts'
import { queryRows, queryValue } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { type LoadJob, withLoadSession } from './load-job.ts'

/** Matches a call that returns a transaction ID or a WAL position, in JavaScript and in SQL. */
const COUNTER_CALL = '(txid_current|pg_current_xact_id|pg_current_wal_[a-z_]*lsn)[(]'
const USES_COUNTER = new RegExp(`\\bxid8\\b|${COUNTER_CALL}`)

/** Returns a sentence for the preview if the definitions of a dump use such values. */
export function describeCounterRisk(entries: readonly TocEntry[]): string[] {
  const users = entries
    .filter(({ kind, sql }) => /^(?:TABLE|DEFAULT|DOMAIN)$/.test(kind) && USES_COUNTER.test(sql))
    .map(describeEntry)
  if (users.length === 0) return []
  return [
    `${formatShortList(users)} can hold transaction IDs or WAL positions of the source, which this server counts on its own. If any is ahead of this server, the result has the UPDATE that repairs it`,
  ]
}

/** Lists the columns of the type `xid8`, and those whose default is such a call, with the server's present value. */
const COLUMNS_SQL = `select attrelid::regclass::text as table, quote_ident(attname) as column, type = 'pg_lsn'::regtype as "isPosition",
    case when type = 'pg_lsn'::regtype then pg_current_wal_lsn()::text else pg_snapshot_xmax(pg_current_snapshot())::text end as present
  from pg_attribute join pg_class c on c.oid = attrelid
    join (select oid, coalesce(nullif(typbasetype, 0), oid) as type from pg_type) t on t.oid = atttypid
  where c.oid >= ${FIRST_USER_OID} and relkind in ('r', 'p') and not relispartition and pg_has_role(relowner, 'usage') and attgenerated = ''
    and (type = 'xid8'::regtype or type in ('int8'::regtype, 'numeric'::regtype, 'pg_lsn'::regtype) and exists (select from pg_attrdef
      where (adrelid, adnum) = (attrelid, attnum) and pg_get_expr(adbin, adrelid) ~ '${COUNTER_CALL}'))
  order by 1, 2`

interface CounterColumn {
  table: string
  column: string
  isPosition: boolean
  present: string
}

/**
 * Returns a warning with the statements that repair the columns whose values are ahead of the server. The login must be
 * able to read all rows.
 */
export function describeValuesAhead(load: LoadJob): Promise<string[]> {
  return withLoadSession(load, async (client) => {
    if (Number(await queryValue(client, 'show server_version_num')) < 130_000) return []
    const names: string[] = []
    const repairs: string[] = []
    for (const { table, column, isPosition, present } of await queryRows<CounterColumn>(client, COLUMNS_SQL)) {
      const condition = `${column} > '${present}'`
      if (
        (await queryRows(client, `select from ${table} as holdfast_row where holdfast_row.${condition} limit 1`))
          .length === 0
      )
        continue
      names.push(`${table}.${column}`)
      repairs.push(`update ${table} set ${column} = '${isPosition ? '0/0' : '0'}' where ${condition};`)
    }
    if (names.length === 0) return []
    return [
      `${names.join(', ')} has transaction IDs or WAL positions that this server has not reached, so a consumer that reads in their order gets no new rows. Before the application starts, let the old rows sort first, and reset each consumer's position that is stored elsewhere: ${repairs.join(' ')}`,
    ]
  })
}
