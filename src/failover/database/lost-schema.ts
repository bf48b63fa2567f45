import type { Client } from '../../drivers/postgres-common/connect.ts'
import type { RowChangeCounts } from './wal-records.ts'

/** Catalogs that hold no definitions: statistics, dependencies, and contents that are exported as rows. */
const NON_SCHEMA_CATALOGS = [
  'pg_statistic',
  'pg_statistic_ext_data',
  'pg_depend',
  'pg_shdepend',
  'pg_largeobject',
  'pg_largeobject_metadata',
]

const changedRelationsSql = (catalog: string, column: string) =>
  `select c.oid::regclass::text as name from pg_catalog.${catalog} x join pg_catalog.pg_class c on c.oid = x.${column}
   where x.xmin = any($1::xid[]) and c.relpersistence <> 't' and c.relkind <> 't'`
const NOT_TEMP_SCHEMA = `nspname !~ '^pg_(toast_)?temp_'`

/** Catalogs that temporary tables also change, each with a query for the changed objects that are not temporary. */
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

export interface SchemaChangeQuery {
  client: Client
  /** Transaction ids, subtransactions included, as an array literal. */
  xids: string
  /** Change counts of those transactions by catalog name. */
  changed: ReadonlyMap<string, RowChangeCounts>
}

/**
 * Lists the objects that the lost transactions created or altered, or the catalog name if the object is unknown. Ignores temporary tables.
 * Schema changes are only reported, not exported.
 */
export async function listSchemaChanges({ client, xids, changed }: SchemaChangeQuery): Promise<string[]> {
  const found = new Set<string>()
  for (const [catalog, changes] of changed) {
    if (NON_SCHEMA_CATALOGS.includes(catalog)) continue
    const lasting = PERMANENT_OBJECTS_SQL[catalog]
    if (lasting === undefined) found.add(catalog)
    else {
      for (const { name } of (await client.query<{ name: string }>(lasting, [xids])).rows) found.add(name)
      if (await mayHaveDroppedObject(client, catalog, changes, xids)) found.add(`possibly a drop, by ${catalog}`)
    }
  }
  return [...found].sort()
}

/**
 * Returns true if the transactions deleted more catalog rows than they inserted and removed again, which suggests a dropped object. Updated
 * rows and dropped temporary tables can cause false positives, which is the safe direction.
 */
async function mayHaveDroppedObject(
  client: Client,
  catalog: string,
  { inserts, deletes }: RowChangeCounts,
  xids: string,
): Promise<boolean> {
  if (deletes === 0) return false
  const sql = `select count(*)::int as rows from pg_catalog.${catalog} where xmin = any($1::xid[])`
  const left = (await client.query<{ rows: number }>(sql, [xids])).rows[0]?.rows ?? 0
  return deletes > inserts - left
}

/** Lists the changed shared catalogs that hold definitions, such as roles and databases. */
export const listChangedSharedCatalogs = (changed: ReadonlyMap<string, RowChangeCounts>): string[] =>
  [...changed.keys()].filter((catalog) => !NON_SCHEMA_CATALOGS.includes(catalog)).sort()
