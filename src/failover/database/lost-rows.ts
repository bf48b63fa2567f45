/** Exports the surviving rows that lost transactions wrote in one database, and reports their schema changes. */
import { join } from 'node:path'
import type { ArtifactSink } from '../../drivers/driver.ts'
import type { Client } from '../../drivers/postgres-common/connect.ts'
import { longRunningEnvironment } from '../../drivers/postgres-common/session.ts'
import { quoteIdentifier } from '../../drivers/postgres-common/sql.ts'
import { listSchemaChanges } from './lost-schema.ts'
import type { RowChangeCounts } from './wal-records.ts'

export interface LostTable {
  database: string
  name: string
  rows: number
  deletes: number
}

/** Receives the rows of one table as CSV with a header. Implemented by `ArtifactSink` and `folderSink`. */
export interface RowSink {
  store(part: Parameters<ArtifactSink['store']>[0]): Promise<{ key: string; plainBytes?: number | undefined; storedBytes: number }>
}

export interface DatabaseLoss {
  tables: LostTable[]
  files: string[]
  bytes: number
  warnings: string[]
}

interface Relation {
  schema: string
  name: string
  file: string | null
  user: boolean
}

export interface LossQuery {
  client: Client
  connection: string
  binDir: string
  database: { oid: number; name: string }
  /** Transaction ids, subtransactions included, as an array literal. */
  xids: string
  /** Change counts by `<database oid>/<file node>`. */
  changes: ReadonlyMap<string, RowChangeCounts>
  /** False if the WAL does not show all changes. Every table is scanned then. */
  complete: boolean
  sink: RowSink
}

const RELATIONS_SQL = `
  select n.nspname as schema, c.relname as name, pg_relation_filenode(c.oid)::text as file,
    (c.relkind = 'r' and c.relpersistence = 'p' and n.nspname !~ '^pg_' and n.nspname <> 'information_schema') or c.oid in ('pg_largeobject'::regclass, 'pg_largeobject_metadata'::regclass) as "user"
  from pg_class c join pg_namespace n on n.oid = c.relnamespace`

export async function exportDatabase(query: LossQuery): Promise<DatabaseLoss> {
  const { rows: relations } = await query.client.query<Relation>(RELATIONS_SQL)
  const touched = selectDatabaseChanges(query.changes, query.database.oid)
  const known = new Set(relations.map(({ file }) => file))
  const gone = [...touched].filter(([file]) => !known.has(file))
  // A rewritten or dropped table no longer has the file node from the WAL. The affected table is unknown, so scan all tables.
  const shouldScanAll = gone.length > 0 || !query.complete
  const definitions = await listSchemaChanges({
    ...query,
    changed: indexChangesByName(
      relations.filter(({ schema }) => schema === 'pg_catalog'),
      touched,
    ),
  })
  const loss: DatabaseLoss = { tables: [], files: [], bytes: 0, warnings: buildExportWarnings(query, gone, definitions) }
  for (const relation of relations.filter((one) => one.user && (shouldScanAll || touched.has(one.file ?? '')))) {
    await exportTable(query, relation, touched.get(relation.file ?? '')?.deletes ?? 0, loss)
  }
  return loss
}

/** Returns the change counts of one database by file node. Database 0 holds the shared catalogs. */
export function selectDatabaseChanges(changes: LossQuery['changes'], database: number): Map<string, RowChangeCounts> {
  const prefix = `${database}/`
  return new Map(
    [...changes].filter(([relation]) => relation.startsWith(prefix)).map(([relation, sum]) => [relation.slice(prefix.length), sum]),
  )
}

async function exportTable(query: LossQuery, relation: Relation, deletes: number, loss: DatabaseLoss): Promise<void> {
  const selection = `from only ${quoteIdentifier(relation.schema)}.${quoteIdentifier(relation.name)} where xmin = any('${query.xids}'::xid[])`
  const { rows: counted } = await query.client.query<{ rows: string }>(`select count(*) as rows ${selection}`)
  const rows = Number(counted[0]?.rows)
  if (rows === 0 && deletes === 0) return
  loss.tables.push({ database: query.database.name, name: `${relation.schema}.${relation.name}`, rows, deletes })
  if (rows === 0) return
  const part = `lost.${[query.database.name, relation.schema, relation.name].map(encodeURIComponent).join('.')}.csv`
  // Pass the query on stdin, because the transaction list may exceed the length limit of an argument.
  const stdin = `copy (select * ${selection}) to stdout with (format csv, header)\n;\n`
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

/** Returns the change counts of the given relations by name instead of by file node. */
export const indexChangesByName = (
  relations: Pick<Relation, 'name' | 'file'>[],
  touched: Map<string, RowChangeCounts>,
): Map<string, RowChangeCounts> =>
  new Map(
    relations.flatMap(({ name, file }) => {
      const changes = touched.get(file ?? '')
      return changes ? [[name, changes]] : []
    }),
  )

function buildExportWarnings({ database, complete }: LossQuery, gone: [string, RowChangeCounts][], definitions: string[]): string[] {
  const warnings: string[] = []
  const deletes = gone.reduce((sum, [, changes]) => sum + changes.deletes, 0)
  if (gone.length > 0) {
    warnings.push(
      `${database.name}: ${gone.length} changed tables were dropped, truncated or rewritten afterwards, so the export of their rows may be incomplete, or have too many rows; the tables of ${deletes} deletions are unknown`,
    )
  }
  if (definitions.length > 0)
    warnings.push(
      `${database.name}: the lost transactions changed the schema (${formatNameList(definitions)}); such changes are not exported`,
    )
  if (!complete) warnings.push(`${database.name}: a lost transaction began before the oldest available WAL; the export may lack deletions`)
  return warnings
}

const MAX_LISTED_NAMES = 10

/** Lists the first ten names and counts the rest. */
export const formatNameList = (names: string[]): string =>
  [...names.slice(0, MAX_LISTED_NAMES), ...(names.length > MAX_LISTED_NAMES ? [`${names.length - MAX_LISTED_NAMES} more`] : [])].join(', ')
