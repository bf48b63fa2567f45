/** Describes and reads the tables of a replayed database. The descriptions lock no table. */
import { to as copyTo } from 'pg-copy-streams'
import { IS_SAFE_DATABASE_SQL, IS_SAFE_TO_QUERY_SQL } from '../../postgres/privileges/user-code.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { type Client, queryRows } from '../../postgres/restore/session-queries.ts'
import { buildFieldsDigestSql, buildFieldsSql } from '../changes/captured-changes.ts'
import type { ChangedPages, Step } from './changed-pages.ts'
import { type Lines, splitLines } from './row-spool.ts'

/**
 * Settings for a session that reads row versions.
 * - Scans return rows in the order of their addresses.
 * - Only the replay holds locks, and it does not advance during a query. So a wait for a lock is pointless.
 */
export const READER_SETTINGS_SQL = `set synchronize_seqscans = off; set max_parallel_workers_per_gather = 0; set enable_seqscan = off;
  set plan_cache_mode = force_generic_plan; set lock_timeout = '100ms'`

/** A table or partition at one position of the replay. Names are quoted for SQL. */
export interface ReplayedTable {
  oid: number
  name: string
  /** The file node, or 0 for a partitioned table. */
  file: number
  tablespace: number
  isLogged: boolean
  /** The OIDs and names of the partitioned tables above a partition, from its parent up. */
  ancestors: { oid: number; name: string }[]
  /** The columns that are not generated. */
  columns: { name: string; number: number; type: string }[]
}

/** `isSafe` is true if a query on the table runs no code of its owner. */
export type ReadableTable = ReplayedTable & { isSafe: boolean }

const IS_USER_TABLE_SQL = `c.relkind in ('r', 'p') and c.relpersistence <> 't' and c.oid >= ${FIRST_USER_OID}`

const TABLE_FIELDS_SQL = `c.oid, c.oid::regclass::text as name, c.relfilenode as file, c.reltablespace as tablespace,
  c.relpersistence = 'p' as "isLogged",
  (select coalesce(json_agg(json_build_object('oid', p.relid::oid::int8, 'name', p.relid::text) order by p.at), '[]')
    from pg_partition_ancestors(c.oid) with ordinality p (relid, at) where p.relid <> c.oid) as ancestors,
  (select coalesce(json_agg(json_build_object('name', quote_ident(a.attname), 'number', a.attnum,
      'type', concat(a.atttypid, '/', a.atttypmod)) order by a.attnum), '[]')
    from pg_attribute a where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = '') as columns`

/** A NOT NULL constraint that is not validated may still have nulls. */
const KEY_SQL = `select array_agg(quote_ident(a.attname) order by a.attnum)
  from pg_index i join pg_attribute a on a.attrelid = c.oid and a.attnum = any ((i.indkey::int2[])[0:i.indnkeyatts - 1])
  where i.indrelid = c.oid and i.indisunique and i.indisvalid and i.indpred is null and i.indexprs is null
  group by i.indexrelid, i.indisprimary
  having bool_and(a.attnotnull and a.attgenerated = '' and not exists (select from pg_constraint n
    where n.conrelid = c.oid and n.contype = 'n' and not n.convalidated and n.conkey = array[a.attnum]))
  order by i.indisprimary desc, count(*), i.indexrelid limit 1`

/** A table before the first step. `parent` is the OID of the table from which it inherits, or of which it is a partition. */
export type OriginalTable = ReplayedTable & { key: string[]; parent: number | null }

/** Describes all tables of the database. */
export const listOriginalTables = (client: Client): Promise<OriginalTable[]> =>
  queryRows(
    client,
    `select ${TABLE_FIELDS_SQL}, coalesce((${KEY_SQL}), '{}') as key,
       (select h.inhparent from pg_inherits h where h.inhrelid = c.oid and h.inhseqno = 1) as parent
     from pg_class c where ${IS_USER_TABLE_SQL}`,
  )

const DESCRIBE_SQL = `select ${TABLE_FIELDS_SQL}, ${IS_USER_TABLE_SQL} as "isUserTable",
    case when not (${IS_USER_TABLE_SQL}) then false when ${IS_SAFE_TO_QUERY_SQL} then true else ${IS_SAFE_DATABASE_SQL} end as "isSafe"
  from pg_class c
  where c.oid = any($1::oid[] || array(select pg_filenode_relation(f.tablespace, f.node)::oid from unnest($2::oid[], $3::oid[]) f (tablespace, node)))`

/**
 * Describes the tables with these OIDs, and those whose pages are given.
 *
 * @returns Also the system catalogs among them.
 */
export async function describeTables(client: Client, oids: readonly number[], pages: Step['pages']) {
  const values = [oids, [...pages.values()].map(({ tablespace }) => tablespace), [...pages.keys()]]
  const query = { name: 'holdfast_describe_tables', text: DESCRIBE_SQL, values }
  const { rows } = await client.query<ReadableTable & { isUserTable: boolean }>(query)
  return {
    tables: rows.filter(({ isUserTable }) => isUserTable),
    catalogs: rows.flatMap(({ oid }) => (oid < FIRST_USER_OID ? oid : [])),
  }
}

/** The name of a column in the table that is read, or undefined if it lacks that column. */
export type ColumnSource = string | undefined

const copyLines = (client: Client, source: string): Lines =>
  splitLines(client.query(copyTo(`copy ${source} to stdout`)))

/** Returns a FROM item `t` with the columns `c0`, `c1` and so on, and the SQL for their values. */
function selectColumns(table: ReplayedTable, columns: readonly ColumnSource[], condition = 'true') {
  const list = ['s.ctid as address', ...columns.map((name, index) => `${name ? `s.${name}` : 'null'} as c${index}`)]
  return {
    from: `(select ${list.join(', ')} from only ${table.name} s where ${condition} offset 0) t`,
    fields: buildFieldsSql(columns.map((_, index) => `c${index}`)),
  }
}

const RANGES_PER_QUERY = 5000

/** Reads the visible rows of some pages in the order of their addresses. The table must be safe to query. */
export async function* readPages(
  client: Client,
  table: ReplayedTable,
  columns: readonly ColumnSource[],
  pages: ChangedPages,
): Lines {
  const { from, fields } = selectColumns(table, columns, 's.ctid >= r.low and s.ctid < r.high')
  const ranges = pages.listRanges()
  for (let index = 0; index < ranges.length; index += RANGES_PER_QUERY) {
    const some = ranges.slice(index, index + RANGES_PER_QUERY)
    const low = some.map(([first]) => `"(${first},0)"`)
    const high = some.map(([, last]) => `"(${last + 1},0)"`)
    const bounds = `unnest('{${low}}'::tid[], '{${high}}'::tid[]) r (low, high)`
    yield* copyLines(client, `(select t.address, ${fields} from ${bounds} cross join lateral ${from})`)
  }
}

/** Reads all rows of a table. The addresses are null unless `withAddresses` is set and the table is safe to query. */
export async function* readWholeTable(
  client: Client,
  table: ReadableTable,
  columns: readonly ColumnSource[],
  withAddresses: boolean,
): Lines {
  const { from, fields } = selectColumns(table, columns)
  if (table.isSafe)
    return yield* copyLines(client, `(select ${withAddresses ? 't.address' : 'null'}, ${fields} from ${from})`)

  // COPY of a table is not planned, and so runs no code. It has all columns that are not generated.
  const positions = columns.map((name) => table.columns.findIndex((column) => column.name === name))
  for await (const lines of copyLines(client, table.name))
    yield lines.map((line) => {
      const values = line.split('\t')
      return `\\N\t{${positions.map((position) => toArrayElement(values[position]))}}`
    })
}

/** Converts a field of COPY into an element of an array, which is again in the format of COPY. */
const toArrayElement = (field = '\\N'): string =>
  field === '\\N'
    ? 'NULL'
    : `"${field.replace(/\\.|"/g, (text) => (text === '"' || text === '\\\\' ? `\\\\${text}` : text))}"`

/** Counts the equal rows of some tables, as `COUNT_COLUMNS`. The query must be safe for each table. */
export function countEqualRows(client: Client, parts: { table: ReplayedTable; columns: ColumnSource[] }[]): Lines {
  const digests = parts.map(({ table, columns }) => {
    const { from, fields } = selectColumns(table, columns)
    return `select ${buildFieldsDigestSql(fields)} from ${from}`
  })
  return copyLines(client, `(select d.digest, count(*) from (${digests.join(' union all ')}) d (digest) group by 1)`)
}
