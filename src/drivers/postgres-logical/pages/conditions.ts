/**
 * Finds the large tables of a backup, and reads the conditions under which an unchanged page has the same COPY text as
 * in an earlier backup. A table that is not known to meet them is read whole.
 */
import { hash } from 'node:crypto'
import { join } from 'node:path'
import { type Client, queryRow, queryRows } from '../../../postgres/connection/client.ts'
import { CATALOG_SETTINGS } from '../../../postgres/connection/session-settings.ts'
import { FIRST_USER_OID } from '../../../postgres/restore/dependencies.ts'
import { readSystemId } from '../../../postgres/privileges/login-rights.ts'
import { readProgramVersion } from '../../../postgres/programs.ts'
import { listRelations } from '../../../postgres/backup/table-selection.ts'
import { IS_SAFE_TO_QUERY_SQL } from '../../../postgres/privileges/user-code.ts'
import { getSplitSizes } from '../../../postgres/dump-config.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import { isSelected, type SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { SchemaChangedError } from '../dump/table-locks.ts'
import { CONDITIONS, type Conditions, type IndexedTable, PAGE_INDEX_VERSION, type PageIndex } from './page-index.ts'
import { type TableColumns, USER_CODE_REASON } from './page-session.ts'

export interface PagedTable extends TableColumns {
  /** The size on disk, including long values. */
  bytes: number
  /** The size of the table in pages. It is 0 until the table is locked. */
  pages: number
  conditions: Conditions
}

export interface LargeTables {
  /** The conditions that all tables have in common. */
  shared: Omit<Conditions, 'file' | 'definition' | 'types'>
  /** The tables that meet the conditions. */
  tables: PagedTable[]
  /** The reason why a large table is read whole, by its name. */
  readWhole: Map<string, string>
}

/** The reason for reading a table whole if a condition differs from the page index. */
const CHANGE_REASONS: Conditions = {
  server: 'the server was restarted or replaced',
  statistics: 'the server was restarted after a crash, or its statistics were reset',
  database: 'the database was created again',
  software: 'the server, pg_dump or an extension was updated',
  file: 'it was rewritten',
  definition: 'its definition has changed',
  types: 'one of its types has changed',
}

/** The extensions whose types are printed from the stored value alone. */
const PLAIN_EXTENSIONS = ['citext', 'cube', 'hstore', 'ltree', 'postgis', 'vector']

/**
 * Citus keeps the rows of a distributed table on other servers, and PostgreSQL Anonymizer replaces values as they are
 * read.
 */
const UNSAFE_EXTENSIONS = ['citus', 'anon']

/** Lists the types of the columns of `pg_class c`, and the types that they consist of. */
const USED_TYPES_SQL = `with recursive used (oid) as (
    select atttypid from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped
    union select part from used join pg_type t using (oid), lateral (values (t.typbasetype), (t.typelem)
      union all select atttypid from pg_attribute where attrelid = t.typrelid and attnum > 0 and not attisdropped
      union all select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid)) parts (part) where part <> 0)`

const describeColumns = (
  relation: string,
) => `array(select row(attnum, attname, atttypid, atttypmod, attgenerated, attmissingval::text)
  from pg_attribute where attrelid = ${relation} and attnum > 0 order by attnum)`

/**
 * True if another role owns `pg_class c`, or a partitioned table above it, and so can add an index to it at any time.
 */
const HAS_OTHER_OWNER_SQL = `exists (select from pg_class o
  where o.oid in (select c.oid union select pg_partition_ancestors(c.oid)) and pg_get_userbyid(o.relowner) <> session_user)`

/**
 * True if pg_dump loads the rows of the partition `pg_class c` through its root, because the hash of an enum value
 * differs in each database.
 */
const IS_LOADED_THROUGH_ROOT_SQL = `exists (select from pg_partitioned_table, pg_opclass o
  where partrelid in (select pg_partition_ancestors(c.oid)) and partstrat = 'h' and o.oid = any(partclass) and opcname = 'enum_ops')`

/**
 * Takes no lock. Values of the types `reg…` and `aclitem` are printed as the current names of other objects. The row type
 * of another table can change as soon as pg_dump has released its locks.
 */
const TABLES_SQL = `select c.oid::int8::float8 as oid, pg_relation_filenode(c.oid)::text as file,
    row(c.oid::regclass, pg_get_userbyid(relowner), relpersistence, relpartbound, ${describeColumns('c.oid')},
      array(select inhparent from pg_inherits where inhrelid = c.oid order by 1))::text as definition, types, columns,
    case when relam <> (select oid from pg_am where amname = 'heap') then 'it has another access method'
      when columns = '{}' then 'it has no stored columns'
      when ${IS_LOADED_THROUGH_ROOT_SQL} then 'pg_dump loads its rows through its parent'
      when has_row_type then 'a column has the row type of another table'
      when not ${IS_SAFE_TO_QUERY_SQL} then '${USER_CODE_REASON}'
      when $3 and ${HAS_OTHER_OWNER_SQL} then 'the login is a superuser, and another role owns the table; see skipPages'
      when row_security_active(c.oid) then 'row security applies to it'
      when not has_table_privilege(c.oid, 'select') then 'the role may not read its system columns'
      else 'the text of the type ' || unknown || ' can change without a write' end as obstacle
  from pg_class c, lateral (${USED_TYPES_SQL}
    select string_agg(row(t.oid, typtype, ${describeColumns('typrelid')},
        array(select row(e.oid, enumlabel) from pg_enum e where enumtypid = t.oid order by e.oid))::text, '' order by t.oid) as types,
      bool_or(exists (select from pg_class where oid = typrelid and relkind <> 'c')) as has_row_type,
      min(typname::text) filter (where case when t.oid < ${FIRST_USER_OID} then typname ~ '^(reg|aclitem)'
        else typtype = 'b' and typcategory <> 'A' and not exists (select from pg_depend join pg_extension x on x.oid = refobjid
          where (classid, objid, deptype) = (t.tableoid, t.oid, 'e') and extname = any($2)) end) as unknown
    from used join pg_type t using (oid)) described,
    lateral (select array(select quote_ident(attname) from pg_attribute
      where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = '' order by attnum) as columns) stored
  where c.oid = any($1)`

/**
 * Transaction IDs are used again if a disk snapshot was rolled back, or a crash has lost asynchronous commits. After
 * the crash of a backend, the postmaster keeps running, but starts a new checkpointer. A role that may not see that
 * process has only the reset of the statistics to go by, which `pg_stat_reset_shared` causes too.
 */
const SERVER_SQL = `select row(extract(epoch from pg_postmaster_start_time()), pg_is_in_recovery(), checkpointer)::text as start,
  case when checkpointer is null then (select extract(epoch from stats_reset) from pg_stat_get_archiver())::text end as reset,
  (select oid::text from pg_database where datname = current_database()) as database,
  row(version(), current_setting('lc_monetary'))::text as software
  from (select min(extract(epoch from backend_start)) as checkpointer from pg_stat_activity where backend_type = 'checkpointer') activity`

const digest = (value: unknown): string => hash('sha256', JSON.stringify(value)).slice(0, 32)

/** Reads the columns and conditions of each table, by OID, or the reason why it must be read whole. */
async function readTableConditions(monitor: Client, { config, info }: DumpJob, relations: readonly SourceRelation[]) {
  // An owner can add an index between the check for user-defined code and the planning of a query. A superuser takes no
  // such risk by default.
  const isOwnOnly = info.superuser && config.skipPages !== true
  const oids = relations.map(({ oid }) => oid)
  type Row = {
    oid: number
    file: string
    definition: string
    types: string
    columns: string[]
    obstacle: string | null
  }
  await monitor.query(CATALOG_SETTINGS)
  const rows = await queryRows<Row>(monitor, TABLES_SQL, oids, PLAIN_EXTENSIONS, isOwnOnly)
  const describe = ({ file, definition, types, columns }: Row) => ({
    columns,
    conditions: { file, definition: digest(definition), types: digest(types) },
  })

  // Text that is not UTF-8 loses bytes when it is decoded, so its digest could hide a change.
  const isUnreadable = ({ definition, types }: Row) =>
    info.encoding === 'SQL_ASCII' && (definition + types).includes('\uFFFD')
  const findObstacle = (row: Row) =>
    row.obstacle ?? (isUnreadable(row) ? 'its definition has text that is not UTF-8' : null)
  return new Map(rows.map((row) => [row.oid, findObstacle(row) ?? describe(row)]))
}

/**
 * Returns the large tables of a backup, or undefined if there are none. Their conditions count only after
 * `requireSameConditions`.
 *
 * @param monitor - A session outside the snapshot, because the server prints values with the current catalog.
 */
export async function findLargeTables(
  monitor: Client,
  job: DumpJob,
  relations: readonly SourceRelation[],
): Promise<LargeTables | undefined> {
  const { config, info, selection } = job

  // Only a table that is stored as a block of its own can be reused from the full backup.
  const minBytes = getSplitSizes(config).own
  const withoutRows = new Set(selection?.excludeRows)
  const isPlain = (table: SourceRelation) =>
    table.kind === 'r' &&
    table.extension === null &&
    !(info.replica && table.isUnlogged) &&
    !withoutRows.has(table.pattern)
  const byOid = new Map(
    relations.filter((table) => isPlain(table) && isSelected(table)).map((table) => [table.oid, table]),
  )
  const sizes = new Map((await listRelations(monitor, {}, [...byOid.keys()])).map(({ oid, bytes }) => [oid, bytes]))
  const candidates = [...sizes].flatMap(([oid, bytes]) => (bytes >= minBytes && byOid.get(oid)) || [])
  if (candidates.length === 0) return undefined

  // A change to any of these can change the text of a page without a write.
  const server = await queryRow<{ start: string; reset: string | null; database: string; software: string }>(
    monitor,
    SERVER_SQL,
  )
  const shared = {
    server: digest([await readSystemId(monitor), info.timeline, server.start]),
    statistics: server.reset ?? '',
    // A copy of a template has the template's OIDs, files and transaction IDs.
    database: server.database,
    software: digest([server.software, info.extensions, await readProgramVersion(join(job.binDir, 'pg_dump'))]),
  }

  // Each table that does not qualify gets a reason, which the backup reports.
  const large: LargeTables = { shared, tables: [], readWhole: new Map() }
  const extension = UNSAFE_EXTENSIONS.find((name) => name in info.extensions)
  for (const [oid, own] of await readTableConditions(monitor, job, candidates)) {
    const relation = byOid.get(oid) as SourceRelation
    if (typeof own === 'string') large.readWhole.set(relation.name, own)
    else if (info.encoding !== 'UTF8' && /[^ -~]/.test(relation.name + own.columns))
      large.readWhole.set(relation.name, 'its name or the name of a column is not ASCII, and the database is not UTF8')
    else if (extension) large.readWhole.set(relation.name, `the database uses the extension ${extension}`)
    else {
      const conditions = { ...shared, ...own.conditions }
      large.tables.push({ relation, columns: own.columns, bytes: sizes.get(oid) as number, pages: 0, conditions })
    }
  }
  return large
}

/**
 * Reads the conditions of locked tables again, because only a lock keeps them true.
 *
 * @throws SchemaChangedError if a table has changed.
 */
export async function requireSameConditions(
  monitor: Client,
  job: DumpJob,
  tables: readonly PagedTable[],
): Promise<void> {
  const relations = tables.map(({ relation }) => relation)
  const current = await readTableConditions(monitor, job, relations)
  const changed = tables.filter(({ relation, conditions }) => {
    const own = current.get(relation.oid)
    return typeof own !== 'object' || findChange(own.conditions, conditions) !== undefined
  })
  if (changed.length > 0) throw new SchemaChangedError(changed.map(({ relation }) => relation.name))
}

/** Returns the reason of the first condition that differs. */
function findChange(now: Partial<Conditions>, before = now): string | undefined {
  const changed = CONDITIONS.find((code) => code in now && now[code] !== before[code])
  return changed && CHANGE_REASONS[changed]
}

/** Transaction IDs of 32 bits can be compared only within 2^31 of each other. */
const MAX_TRANSACTIONS = 1_000_000_000n

/**
 * Returns the entry of a table in an earlier index, or the reason why the rule does not hold for it.
 *
 * @param horizon - The horizon of the current snapshot.
 */
export function matchIndex<Table extends IndexedTable>(
  index: PageIndex<Table>,
  { shared }: LargeTables,
  table: PagedTable,
  horizon: string,
): Table | string {
  if (index.version !== PAGE_INDEX_VERSION) return 'another version of Holdfast wrote the page index'
  if (wasRefused(index, table)) return 'the full backup could not map its rows to pages'
  const indexed = index.tables.find(({ oid }) => oid === table.relation.oid)
  if (!indexed) return findChange(shared, index.tables[0]?.conditions) ?? 'the full backup has no page index for it'
  const changed = findChange(table.conditions, indexed.conditions)
  if (changed !== undefined) return changed
  const distance = BigInt(horizon) - BigInt(indexed.horizon)
  return distance > MAX_TRANSACTIONS ? 'its page index is a billion transactions old' : indexed
}

/**
 * Returns true if the table met the conditions of the index, but could not be indexed. Another full backup would fare
 * no better.
 */
export const wasRefused = ({ version, candidates, tables }: PageIndex, { relation }: PagedTable): boolean =>
  version === PAGE_INDEX_VERSION && candidates.includes(relation.oid) && !tables.some(({ oid }) => oid === relation.oid)
