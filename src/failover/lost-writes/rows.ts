/**
 * Exports the rows that lost transactions wrote in one database, and reports their schema changes. Lost transactions
 * were committed on the old primary and never reached the new primary.
 */
import { join } from 'node:path'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../../postgres/connection/client.ts'
import { longRunningEnvironment } from '../../postgres/connection/session-settings.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { HIDE_USER_CODE_SQL, IS_SAFE_TO_QUERY_SQL } from '../../postgres/privileges/user-code.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { RowChangeCounts } from '../../postgres/replication/waldump.ts'

interface LostTable {
  database: string
  name: string
  rows: number
  deletes: number
}

/** Receives the rows of one table as CSV with a header. Implemented by `ArtifactSink`. */
export interface RowSink {
  store(part: Parameters<ArtifactSink['store']>[0]): Promise<{ key: string; plainBytes?: number; storedBytes: number }>
}

export interface LostRows {
  tables: LostTable[]
  /** Keys of the exported files, as returned by the sink. */
  files: string[]
  bytes: number
  warnings: Warning[]
}

interface Relation {
  schema: string
  name: string
  file: string | null
  user: boolean
  isSafe: boolean
}

interface LossQuery {
  client: Client
  connection: string
  binDir: string
  database: { oid: number; name: string }
  /** IDs of the lost transactions and their subtransactions, as a PostgreSQL array literal. */
  xids: string
  /**
   * Numbers of rows that the lost transactions inserted, updated and deleted, keyed by `<database oid>/<file node>`.
   */
  changes: ReadonlyMap<string, RowChangeCounts>
  /** False if the available WAL may lack some changes of the lost transactions. The export then scans every table. */
  complete: boolean
  sink: RowSink
}

const RELATIONS_SQL = `
  select n.nspname as schema, c.relname as name, pg_relation_filenode(c.oid)::text as file, ${IS_SAFE_TO_QUERY_SQL} as "isSafe",
    (c.relkind = 'r' and c.relpersistence = 'p' and n.nspname !~ '^pg_' and n.nspname <> 'information_schema') or c.oid in ('pg_largeobject'::regclass, 'pg_largeobject_metadata'::regclass) as "user"
  from pg_class c join pg_namespace n on n.oid = c.relnamespace`

/** Exports the lost rows of one database, and adds its tables, files and warnings to `loss`. */
export async function exportDatabase(query: LossQuery, loss: LostRows): Promise<void> {
  const relations = await queryRows<Relation>(query.client, RELATIONS_SQL)
  const touched = selectDatabaseChanges(query.changes, query.database.oid)
  const known = new Set(relations.map(({ file }) => file))
  const unmatched = [...touched].filter(([file]) => !known.has(file))
  // A rewritten or dropped table no longer has the file node from the WAL. The affected table is unknown, so scan all
  // tables.
  const shouldScanAll = unmatched.length > 0 || !query.complete
  const catalogs = relations.filter(({ schema }) => schema === 'pg_catalog')
  const definitions = await listSchemaChanges(query, selectSchemaCatalogChanges(catalogs, touched))
  loss.warnings.push(...toWarnings('lost-writes', ...buildExportWarnings(query, unmatched, definitions)))
  for (const relation of relations.filter(({ user, file }) => user && (shouldScanAll || touched.has(file ?? '')))) {
    await exportTable(query, relation, touched.get(relation.file ?? '')?.deletes ?? 0, loss)
  }
}

/**
 * Selects the row change counts of the database with the OID `database`. The result is keyed by each table's
 * `relfilenode`.
 */
export function selectDatabaseChanges(changes: LossQuery['changes'], database: number): Map<string, RowChangeCounts> {
  const prefix = `${database}/`
  return new Map(
    [...changes]
      .filter(([relation]) => relation.startsWith(prefix))
      .map(([relation, sum]) => [relation.slice(prefix.length), sum]),
  )
}

async function exportTable(query: LossQuery, relation: Relation, deletes: number, loss: LostRows): Promise<void> {
  const selection = `from only ${quoteIdentifier(relation.schema)}.${quoteIdentifier(relation.name)} where xmin = any('${query.xids}'::xid[])`
  const begin = relation.isSafe ? 'begin' : `begin read write; ${HIDE_USER_CODE_SQL}`
  await query.client.query(begin)
  const rows = Number(await queryValue(query.client, `select count(*) ${selection}`))
  await query.client.query('rollback')
  if (rows === 0 && deletes === 0) return
  loss.tables.push({ database: query.database.name, name: `${relation.schema}.${relation.name}`, rows, deletes })
  if (rows === 0) return
  const part = `lost.${[query.database.name, relation.schema, relation.name].map(encodeURIComponent).join('.')}.csv`
  // Pass the query on stdin, because the transaction list may exceed the length limit of an argument.
  const stdin = `${begin};\ncopy (select * ${selection}) to stdout with (format csv, header)\n;\nrollback;\n`
  const psql = {
    program: join(query.binDir, 'psql'),
    args: ['-X', '-q', '-v', 'ON_ERROR_STOP=1'],
    env: await longRunningEnvironment(query.client, query.connection),
    stdin,
    cwd: '/',
  }
  const stored = await query.sink.store({ part, role: 'lost-rows', required: true, stages: [psql] })
  loss.files.push(stored.key)
  loss.bytes += stored.plainBytes ?? stored.storedBytes
}

/** Returns the row change counts of the system catalogs that hold schema definitions, keyed by catalog name. */
function selectSchemaCatalogChanges(
  catalogs: Relation[],
  touched: Map<string, RowChangeCounts>,
): [string, RowChangeCounts][] {
  return catalogs.flatMap(({ name, file }) => {
    const changes = touched.get(file ?? '')
    return changes && !NON_SCHEMA_CATALOGS.includes(name) ? [[name, changes]] : []
  })
}

function buildExportWarnings(
  { database, complete }: LossQuery,
  unmatched: [string, RowChangeCounts][],
  definitions: string[],
): string[] {
  const warnings: string[] = []
  const deletes = unmatched.reduce((sum, [, changes]) => sum + changes.deletes, 0)
  if (unmatched.length > 0) {
    warnings.push(
      `${database.name}: ${unmatched.length} changed tables were dropped, truncated or rewritten afterwards, so the export of their rows may be incomplete, or have too many rows; the tables of ${deletes} deletions are unknown`,
    )
  }
  if (definitions.length > 0)
    warnings.push(
      `${database.name}: the lost transactions changed the schema (${formatNameList(definitions)}); such changes are not exported`,
    )
  if (!complete)
    warnings.push(
      `${database.name}: a lost transaction began before the oldest available WAL; the export may lack deletions`,
    )
  return warnings
}

const MAX_LISTED_NAMES = 10

/** Formats a list of names for a message. Shows the first ten names, followed by the number of remaining names. */
const formatNameList = (names: string[]): string =>
  [
    ...names.slice(0, MAX_LISTED_NAMES),
    ...(names.length > MAX_LISTED_NAMES ? [`${names.length - MAX_LISTED_NAMES} more`] : []),
  ].join(', ')

/**
 * System catalogs whose changes are not schema changes: statistics, dependencies, and large objects, which are exported
 * as rows.
 */
const NON_SCHEMA_CATALOGS = [
  'pg_statistic',
  'pg_statistic_ext_data',
  'pg_depend',
  'pg_shdepend',
  'pg_largeobject',
  'pg_largeobject_metadata',
]

/**
 * The schema and the table that Holdfast creates and grants for its test writes. It creates them again on the new
 * primary.
 */
const OWN_OBJECTS = ['holdfast', 'holdfast.canary']

/** Skips TOAST tables and their indexes, which change only with their table. */
const changedRelationsSql = (catalog: string, column: string) =>
  `select c.oid::regclass::text as name from pg_catalog.${catalog} x join pg_catalog.pg_class c on c.oid = x.${column}
   where x.xmin = any($1::xid[]) and c.relpersistence <> 't' and c.relnamespace <> 'pg_toast'::regnamespace`
const NOT_TEMP_SCHEMA = `nspname !~ '^pg_(toast_)?temp_'`

/**
 * One SQL query per system catalog. Each query lists the database objects that the transaction IDs in `$1` created or
 * altered, except for temporary objects.
 */
const PERMANENT_OBJECTS_SQL: Readonly<Record<string, string>> = {
  pg_class: changedRelationsSql('pg_class', 'oid'),
  pg_attribute: changedRelationsSql('pg_attribute', 'attrelid'),
  pg_attrdef: changedRelationsSql('pg_attrdef', 'adrelid'),
  pg_index: changedRelationsSql('pg_index', 'indexrelid'),
  pg_inherits: changedRelationsSql('pg_inherits', 'inhrelid'),
  pg_policy: changedRelationsSql('pg_policy', 'polrelid'),
  pg_rewrite: changedRelationsSql('pg_rewrite', 'ev_class'),
  pg_sequence: changedRelationsSql('pg_sequence', 'seqrelid'),
  pg_trigger: changedRelationsSql('pg_trigger', 'tgrelid'),
  pg_constraint: `${changedRelationsSql('pg_constraint', 'conrelid')}
    union all select conname from pg_catalog.pg_constraint where xmin = any($1::xid[]) and conrelid = 0`,
  pg_namespace: `select nspname as name from pg_catalog.pg_namespace where xmin = any($1::xid[]) and ${NOT_TEMP_SCHEMA}`,
  // Skip the row types of tables, because the tables are reported already.
  pg_type: `select t.oid::regtype::text as name from pg_catalog.pg_type t join pg_catalog.pg_namespace n on n.oid = t.typnamespace
    where t.xmin = any($1::xid[]) and ${NOT_TEMP_SCHEMA} and t.typcategory <> 'A'
      and not exists (select from pg_catalog.pg_class c where c.oid = t.typrelid and c.relkind <> 'c')`,
}

/**
 * Lists the database objects that were created or altered by transactions lost in a failover. Ignores temporary tables
 * and Holdfast's own objects. For a system catalog that has no query in `PERMANENT_OBJECTS_SQL`, lists the catalog's
 * name instead of its objects.
 */
async function listSchemaChanges({ client, xids }: LossQuery, changed: [string, RowChangeCounts][]): Promise<string[]> {
  const found = new Set<string>()
  for (const [catalog, { inserts, deletes }] of changed) {
    const sql = PERMANENT_OBJECTS_SQL[catalog]
    for (const name of sql ? await queryColumn(client, sql, xids) : [catalog]) found.add(name)
    if (!sql || deletes === 0) continue
    // If the transactions deleted more catalog rows than they inserted and removed again, they may have dropped an
    // object. Updated rows and dropped temporary tables can cause false positives, which is the safe direction.
    const remaining = await queryValue<number>(
      client,
      `select count(*)::int from pg_catalog.${catalog} where xmin = any($1::xid[])`,
      xids,
    )
    if (deletes > inserts - remaining) found.add(`possibly a dropped object in ${catalog}`)
  }
  return [...found].filter((name) => !OWN_OBJECTS.includes(name)).sort()
}

/** Database OID under which the WAL records changes to shared catalogs. */
const SHARED_DATABASE_OID = 0

/**
 * Returns a warning if the lost transactions changed shared catalogs that hold definitions, such as roles and
 * databases.
 */
export async function checkSharedCatalogs(connection: string, changes: LossQuery['changes']): Promise<string[]> {
  const touched = selectDatabaseChanges(changes, SHARED_DATABASE_OID)
  if (touched.size === 0) return []
  const catalogs = await queryRows<Relation>(connection, `${RELATIONS_SQL} where c.relisshared and c.relkind = 'r'`)
  const names = selectSchemaCatalogChanges(catalogs, touched).map(([name]) => name)
  if (names.length === 0) return []
  return [
    `the lost transactions changed roles, databases or their settings (${formatNameList(names.sort())}); such changes are not exported`,
  ]
}
