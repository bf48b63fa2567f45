/** Matches tables against the patterns of a selection, and lists the table data that a physical backup omits. */
import { createOmissions } from '../../core/points/omissions.ts'
import type { Omission } from '../../core/records/schemas.ts'
import { type Client, queryColumn, withClient } from '../connection/client.ts'
import { USER_SEARCH_PATH } from '../connection/session-settings.ts'
import { IS_SAFE_TO_QUERY_SQL } from '../privileges/user-code.ts'

/** A user table or materialized view. `bytes` is its size without indexes. */
export interface Relation {
  oid: number
  /** The qualified name `schema.table`, quoted for SQL if necessary. */
  name: string
  schema: string
  table: string
  kind: 'table' | 'materialized view'
  unlogged: boolean
  /** False for a materialized view that has not been populated. */
  populated: boolean
  /**
   * True if an extension created the table. A logical dump runs CREATE EXTENSION again instead of storing such rows.
   */
  isExtensionMember: boolean
  /** True if a query on the table is known to run no user-defined code. See user-code.ts. */
  isSafeToQuery: boolean
  bytes: number
}

/** Patterns for pg_dump's `-n`, `-t` and `-T` options. */
export interface TableSelection {
  schemas?: readonly string[]
  tables?: readonly string[]
  excludeTables?: readonly string[]
}

/**
 * The objects that pg_dump is instructed to dump. If `tables` is set, `schemas` only names their schemas, which such a
 * dump does not create.
 */
export interface DumpSelection extends TableSelection {
  /** Patterns for pg_dump's `--extension` and `--exclude-table-data` options. */
  extensions?: readonly string[]
  excludeRows?: readonly string[]
}

/** Returns the names of the settings that restrict a selection. Empty for the whole database. */
export const listUsedSettings = (selection: DumpSelection): string[] =>
  (['schemas', 'tables', 'excludeTables', 'excludeRows'] as const).filter((setting) => selection[setting]?.length)

/**
 * SQL expression for the size of a table and its TOAST table in bytes. If an exclusive lock is held or awaited, the
 * size is estimated from the statistics, so as not to wait. `pg_table_size` would keep the table locked while it waits
 * for the TOAST index, and so could deadlock with a migration.
 */
const TABLE_SIZE_SQL = `case when exists (select from pg_catalog.pg_locks l where l.relation = c.oid and l.mode = 'AccessExclusiveLock')
  then c.relpages::float8 * pg_catalog.current_setting('block_size')::int
  else (pg_catalog.pg_relation_size(c.oid) + coalesce(pg_catalog.pg_relation_size(c.reltoastrelid), 0))::float8 end`

/**
 * Lists the selected tables and materialized views, largest first. Partitions are listed instead of their parents,
 * which hold no rows. Foreign, temporary and system tables are excluded.
 *
 * @param oids - If given, only these relations are listed.
 */
export async function listRelations(
  client: Client,
  selection: TableSelection = {},
  oids?: readonly number[],
): Promise<Relation[]> {
  const values: string[] = []
  const { rows } = await client.query<Relation>(
    `select c.oid::int8::float8 as oid, format('%I.%I', n.nspname, c.relname) as name, n.nspname as schema, c.relname as table,
       case c.relkind when 'm' then 'materialized view' else 'table' end as kind,
       c.relpersistence = 'u' as unlogged, c.relispopulated as populated,
       exists (select from pg_catalog.pg_depend d where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid and d.deptype = 'e') as "isExtensionMember",
       ${TABLE_SIZE_SQL} as bytes, ${IS_SAFE_TO_QUERY_SQL} as "isSafeToQuery"
     from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'm') and c.relpersistence <> 't' and n.nspname !~ '^pg_' and n.nspname <> 'information_schema'
       and ${selectionCondition(selection, values)} ${oids ? `and c.oid in (select unnest('{${oids}}'::oid[]))` : ''}
     order by 9 desc, 2`,
    values,
  )
  return rows
}

/** Returns the pg_dump arguments for a selection. */
export function selectionArguments({
  schemas = [],
  tables = [],
  excludeTables = [],
  extensions = [],
  excludeRows = [],
}: DumpSelection) {
  return [
    ...(tables.length > 0 ? [] : schemas).map((name) => `--schema=${name}`),
    ...tables.map((name) => `--table=${name}`),
    ...excludeTables.map((name) => `--exclude-table=${name}`),
    ...extensions.map((name) => `--extension=${name}`),
    ...excludeRows.map((name) => `--exclude-table-data=${name}`),
  ]
}

/**
 * Returns an SQL condition on `pg_namespace n` that matches any of the patterns, and appends the query parameters to
 * `values`.
 */
export const schemaCondition = (patterns: readonly string[], values: string[]): string =>
  `(${patterns.map((pattern) => regexCondition('n.nspname', parsePattern(pattern).at(-1) ?? '', values)).join(' or ')})`

/**
 * Returns an SQL condition on `pg_class c` and `pg_namespace n` that matches the selection. As in pg_dump, `tables`
 * overrides `schemas`, and `excludeTables` overrides both.
 *
 * @param values - Query parameters. The patterns are appended to this array.
 */
export function selectionCondition(
  { schemas = [], tables = [], excludeTables = [] }: TableSelection,
  values: string[],
): string {
  const anyTable = (patterns: readonly string[]) =>
    `(${patterns.map((pattern) => tableCondition(pattern, values)).join(' or ')})`
  let included = 'true'
  if (tables.length > 0) included = anyTable(tables)
  else if (schemas.length > 0) included = schemaCondition(schemas, values)
  return excludeTables.length > 0 ? `${included} and not ${anyTable(excludeTables)}` : included
}

/**
 * SQL condition that is true if a table is the first of its name on the user's search path. pg_dump resolves
 * unqualified names in this way. Holdfast's sessions use another search path, so they need this condition.
 */
const IS_FIRST_ON_SEARCH_PATH = `c.oid = (select v.oid from ${USER_SEARCH_PATH} join pg_catalog.pg_namespace vn on vn.nspname = path.schema
  join pg_catalog.pg_class v on v.relnamespace = vn.oid and v.relname = c.relname order by path.at limit 1)`

function tableCondition(pattern: string, values: string[]): string {
  const parts = parsePattern(pattern)
  const name = regexCondition('c.relname', parts.at(-1) ?? '', values)
  const schema = parts.at(-2)
  return `(${schema === undefined ? IS_FIRST_ON_SEARCH_PATH : regexCondition('n.nspname', schema, values)} and ${name})`
}

function regexCondition(column: string, expression: string, values: string[]): string {
  values.push(`^(${expression})$`)
  return `${column} operator(pg_catalog.~) $${values.length} collate pg_catalog.default`
}

/**
 * Converts a psql pattern to one regular expression per dot-separated part. Outside double quotes, letters are
 * lower-cased and `*` and `?` are wildcards.
 */
function parsePattern(pattern: string): string[] {
  const parts = ['']
  let quoted = false
  const add = (text: string) => {
    parts[parts.length - 1] += text
  }
  for (const letter of pattern) {
    if (letter === '"') quoted = !quoted
    else if (quoted) add(letter.replace(/[|*+?()[\]{}.^$\\]/, '\\$&'))
    else if (letter === '.') parts.push('')
    else add({ '*': '.*', '?': '.', $: '\\$' }[letter] ?? letter.toLowerCase())
  }
  return parts
}

/** Query for the qualified, quoted names of the unlogged tables. */
export const UNLOGGED_TABLES_SQL = `select format('%I.%I', n.nspname, c.relname) from pg_class c join pg_namespace n on n.oid = c.relnamespace
  where c.relkind = 'r' and c.relpersistence = 'u' order by 1`

/**
 * Lists the data that a physical backup omits: the unlogged tables of every database, which are empty after a restore.
 *
 * @see https://www.postgresql.org/docs/current/sql-createtable.html#SQL-CREATETABLE-UNLOGGED
 */
export async function listPhysicalOmissions(connection: string, signal: AbortSignal): Promise<Omission[]> {
  const omissions = createOmissions()
  const reason = 'a physical backup has no rows of unlogged tables'
  const next = 'To back them up, add a postgres-logical source'
  const sql = 'select datname as database from pg_database where datallowconn and not datistemplate order by 1'
  for (const database of await withClient(connection, { signal }, (client) => queryColumn(client, sql))) {
    // A backup role may lack access to a database. That must not fail a backup that is otherwise complete.
    const names = await withClient(connection, { database, signal }, (client) =>
      queryColumn(client, UNLOGGED_TABLES_SQL),
    ).then(
      (tables) => tables.map((table) => `${database}.${table}`),
      () => [`any in ${database} (cannot connect to list them)`],
    )
    omissions.add({ id: 'unlogged-rows', cause: 'unsupported', reason, next }, names)
  }
  return omissions.list()
}
