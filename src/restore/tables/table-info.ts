/** Reads the description of a table from the system catalogs of the restored instance or the live database. */
import { type Client, queryColumn, queryRow } from '../../postgres/restore/session-queries.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { USER_SEARCH_PATH } from '../../postgres/connection/session-settings.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

/** The description of a table from the system catalogs. Names are quoted for SQL, except `bareName` and `bareOwner`. */
export interface TableInfo {
  /** The qualified name of the table, as `schema.table`. */
  name: string
  schema: string
  bareName: string
  bareOwner: string
  isPartitioned: boolean
  /** True for a hypertable of TimescaleDB. Its keys cover its inheritance children, and it routes rows to them. */
  isHypertable: boolean
  /** True if row-level security also applies to the owner. */
  forcesPolicies: boolean
  /**
   * True if a trigger of the copy is ENABLE ALWAYS or ENABLE REPLICA, and so fires even if triggers are disabled.
   */
  hasReplicaTriggers: boolean
  /**
   * True if ATTACH PARTITION for this table would also lock other tables. That happens if the parent table has a
   * default partition, or is on either side of a foreign key.
   */
  attachBlocksOthers: boolean
  /** The name of the table, followed by the names of its partitions or inheritance children. */
  tree: string[]
  columns: TableColumn[]
  /** The columns of each unique key that identifies a row, with the primary key first. */
  keys: string[][]
  /** The sequences that the table's columns own. */
  sequences: string[]
  /** The triggers that fire on INSERT, or on the events that were passed to `findTable`. */
  triggers: string[]
  /** Names of the table's rewrite rules (CREATE RULE) that make PostgreSQL reject the statements of a copy-back. */
  rules: string[]
  /** The tables that this table's foreign keys refer to. */
  references: string[]
}

export interface TableColumn {
  name: string
  /** The type and collation in CREATE TABLE syntax. */
  type: string
  isGenerated: boolean
  /**
   * The expression of a virtual generated column. Reading such a column evaluates the expression, which can fail for
   * some rows.
   */
  virtualExpression: string | null
  /**
   * Set if the type is a domain. `baseType` is the underlying type that is not a domain, in the same syntax as `type`.
   */
  domain: { name: string; baseType: string; hasBuiltInBase: boolean } | null
}

/** The bits of `pg_trigger.tgtype` for the statements of a copy-back. */
const TRIGGER_EVENTS = { insert: 4, delete: 8, update: 16 }
export type TriggerEvent = keyof typeof TRIGGER_EVENTS

/** Returns the bits of `pg_trigger.tgtype` for some events. */
export const toTriggerMask = (events: readonly TriggerEvent[]): number =>
  events.reduce((mask, event) => mask | TRIGGER_EVENTS[event], 0)

const USER_TABLES_SQL = `select c.oid::regclass::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
  where c.relkind in ('r', 'p') and n.nspname !~ '^pg_' and n.nspname <> 'information_schema'`

/** Returns the names of all user tables, excluding partitions. */
export const listUserTables = (client: Client): Promise<string[]> =>
  queryColumn(client, `${USER_TABLES_SQL} and not c.relispartition order by 1`)

/**
 * Resolves a table name typed by the user. An unqualified name matches the only table of that name, or else the first
 * on the search path.
 */
export async function findTable(
  client: Client,
  typed: string,
  events: readonly TriggerEvent[] = ['insert'],
): Promise<TableInfo | undefined> {
  const [parts = []] = await queryColumn<string[]>(client, 'select parse_ident($1)', typed).catch(
    (error: { code?: string }) => {
      // The input is not a valid identifier, for example because of an unclosed quote.
      if (error.code === '22023') return []
      throw error
    },
  )
  if (parts.length > 2) return undefined
  const matchingTables = `${USER_TABLES_SQL} and c.relname = $1::name and n.nspname = coalesce($2::name, n.nspname)`
  const searchPathPosition = `(select min(path.at) from ${USER_SEARCH_PATH} where path.schema = n.nspname)`
  const values = [parts.at(-1), parts.at(-2)]
  const all = await queryColumn(client, matchingTables, ...values)
  const [name] =
    all.length > 1
      ? await queryColumn(
          client,
          `${matchingTables} and ${searchPathPosition} > 0 order by ${searchPathPosition}`,
          ...values,
        )
      : all
  return name === undefined
    ? undefined
    : (await client.query<TableInfo>(TABLE_INFO_SQL, [name, toTriggerMask(events)])).rows[0]
}

/** Reads the descriptions of tables again in another session, which may quote names differently. */
export const rereadTables = (client: Client, tables: readonly { name: string }[]): Promise<TableInfo[]> =>
  Array.fromAsync(tables, ({ name }) => queryRow<TableInfo>(client, TABLE_INFO_SQL, name, TRIGGER_EVENTS.insert))

/** Returns the columns that identify a row in two states of a table: its first key, or else all that are not generated. */
export const listRowIdentity = ({ keys, columns }: TableInfo): string[] =>
  keys[0] ?? columns.flatMap(({ name, isGenerated }) => (isGenerated ? [] : name))

/** Returns the columns with these SQL names, in that order. Leaves out the names that the table lacks. */
export const pickColumns = ({ columns }: TableInfo, names: readonly string[]): TableColumn[] =>
  names.flatMap((name) => columns.find((column) => unquoteKeywords(column.name) === unquoteKeywords(name)) ?? [])

/** Does not read the catalog of TimescaleDB, because that may not exist. */
const IS_HYPERTABLE_SQL = `coalesce((select bool_and(exists (select from pg_depend d join pg_extension e on e.oid = d.refobjid
    where (d.classid, d.objid, d.deptype, e.extname) = ('pg_namespace'::regclass, chunk.relnamespace, 'e', 'timescaledb')))
  from pg_inherits h join pg_class chunk on chunk.oid = h.inhrelid where h.inhparent = c.oid), false)`

/**
 * Query for the unique keys of a table by which the rows of a dump are matched with live rows.
 *
 * Excludes partial keys, expression keys, and keys that allow duplicate NULLs, as a NOT VALID not-null constraint does.
 * Returns no keys if the table has a deferrable key, or non-partition child tables, whose
 * rows the keys do not cover.
 */
const MERGE_KEYS_SQL = `select array_agg(quote_ident(a.attname) order by a.attname::text) as columns
  from pg_index i join pg_attribute a on a.attrelid = c.oid and a.attnum = any ((i.indkey::int2[])[0:i.indnkeyatts - 1])
  where i.indrelid = c.oid and i.indisunique and i.indisvalid and i.indpred is null and i.indexprs is null
    and not exists (select from pg_index d where d.indrelid = c.oid and not d.indimmediate)
    and (c.relkind = 'p' or not exists (select from pg_inherits h where h.inhparent = c.oid) or ${IS_HYPERTABLE_SQL})
  group by i.indexrelid, i.indisprimary, to_jsonb(i) ->> 'indnullsnotdistinct'
  having bool_and(a.attnotnull and not exists (select from pg_constraint k
    where (k.conrelid, k.contype, k.conkey[1]) = (a.attrelid, 'n', a.attnum) and not k.convalidated))
    or to_jsonb(i) ->> 'indnullsnotdistinct' = 'true'
  order by i.indisprimary desc, i.indexrelid`

/** Query for `TableColumn.domain` of the column `a`, whose type `t` is a domain. */
const DOMAIN_SQL = `with recursive bases (oid, modifier) as (
    select t.typbasetype, t.typtypmod union all select typbasetype, typtypmod from bases join pg_type using (oid) where typtype = 'd')
  select json_build_object('name', t.oid::regtype::text, 'hasBuiltInBase', oid < ${FIRST_USER_OID}, 'baseType', format_type(oid, modifier)
    || case when a.attcollation = typcollation then '' else ' collate ' || a.attcollation::regcollation::text end)
  from bases join pg_type using (oid) where typtype <> 'd'`

const TABLE_INFO_SQL = `with recursive tree (oid) as (
    select $1::regclass::oid union select h.inhrelid from tree join pg_inherits h on h.inhparent = tree.oid
  )
  select c.oid::regclass::text as name, c.relnamespace::regnamespace::text as schema, c.relname as "bareName",
    pg_get_userbyid(c.relowner) as "bareOwner", c.relkind = 'p' as "isPartitioned", ${IS_HYPERTABLE_SQL} as "isHypertable",
    c.relrowsecurity and c.relforcerowsecurity as "forcesPolicies",
    exists (select from pg_trigger t where t.tgrelid in (table tree) and t.tgenabled in ('A', 'R') and t.tgtype & $2::int <> 0) as "hasReplicaTriggers",
    exists (select from pg_inherits h join pg_partitioned_table p on p.partrelid = h.inhparent where h.inhrelid = c.oid and (p.partdefid <> 0
      or exists (select from pg_constraint k where k.contype = 'f' and p.partrelid in (k.conrelid, k.confrelid)))) as "attachBlocksOthers",
    array(select oid::regclass::text from tree) as tree,
    array(select json_build_object('name', quote_ident(a.attname), 'isGenerated', a.attgenerated <> '', 'type', format_type(a.atttypid, a.atttypmod)
        || case when a.attcollation = t.typcollation then '' else ' collate ' || a.attcollation::regcollation::text end,
        'virtualExpression', (select pg_get_expr(adbin, adrelid) from pg_attrdef where (adrelid, adnum, a.attgenerated) = (c.oid, a.attnum, 'v')),
        'domain', case t.typtype when 'd' then (${DOMAIN_SQL}) end)
      from pg_attribute a join pg_type t on t.oid = a.atttypid where a.attrelid = c.oid and a.attnum > 0 order by a.attnum) as columns,
    array(select to_json(columns) from (${MERGE_KEYS_SQL}) keys) as keys,
    array(select d.objid::regclass::text from pg_depend d join pg_sequence s on s.seqrelid = d.objid
      where d.classid = 'pg_class'::regclass and d.refclassid = 'pg_class'::regclass and d.refobjid in (table tree) and d.deptype in ('a', 'i')
      order by 1) as sequences,
    array(select distinct quote_ident(t.tgname) || case t.tgenabled when 'A' then ' (ENABLE ALWAYS)' else '' end from pg_trigger t
      where t.tgrelid in (table tree) and not t.tgisinternal and t.tgenabled in ('O', 'A') and t.tgtype & $2::int <> 0 order by 1) as triggers,
    array(select quote_ident(w.rulename) from pg_rewrite w
      where w.ev_class = c.oid and (w.ev_type = '2' or (w.ev_type = '3' or w.ev_type = '4' and $2::int & ${TRIGGER_EVENTS.delete} <> 0) and w.ev_enabled in ('O', 'A')) order by 1) as rules,
    array(select distinct k.confrelid::regclass::text from pg_constraint k where k.contype = 'f' and k.conrelid in (table tree)) as references
  from pg_class c where c.oid = $1::regclass`
