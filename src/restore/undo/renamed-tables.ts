/** Renames the tables of a replayed state to their current names, because a repair matches tables by name. */
import type { TableFiles } from '../../core/records/table-activity.ts'
import { parseQualifiedName } from '../../core/sql-lexer.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { listTableParts } from './searched-tables.ts'

/** A table, and its qualified name in the live database. */
export interface TableRename {
  oid: number
  name: string
}

/**
 * Lists the tables that were renamed or moved to another schema after the state `before`. A table keeps its name if the
 * request uses that name, or if another table had the new one.
 */
export function listRenames(before: TableFiles, live: TableFiles, typedNames: readonly string[]): TableRename[] {
  const liveNames = new Map(Object.entries(live).map(([name, [oid]]) => [oid, name]))
  const requested = new Set(listTableParts(live, typedNames).map(({ oid }) => oid))
  const named = new Set(listTableParts(before, typedNames).flatMap(({ oid, name, root }) => (name === root ? oid : [])))
  return Object.values(before).flatMap(([oid]) => {
    const name = liveNames.get(oid)
    const isRenamed = name !== undefined && !before[name] && !named.has(oid)
    return isRenamed && requested.has(oid) ? { oid, name } : []
  })
}

/** Applies the renames in a writable copy. Skips a table that is missing. */
export async function renameTables(copy: Client, renames: readonly TableRename[]): Promise<void> {
  for (const { oid, name } of renames) {
    const [schema = '', table = ''] = parseQualifiedName(name)
    const sql = `select c.relnamespace::regnamespace::text as "oldSchema", c.relname::text as "oldTable"
      from pg_class c where c.oid = $1`
    const [old] = (await copy.query<{ oldSchema: string; oldTable: string }>(sql, [oid])).rows
    if (!old) continue

    // The temporary name conflicts with no table of either schema.
    const temporary = `holdfast_renamed_${oid}`
    await copy.query(
      `create schema if not exists ${quoteIdentifier(schema)};
       alter table ${old.oldSchema}.${quoteIdentifier(old.oldTable)} rename to ${temporary};
       alter table ${old.oldSchema}.${temporary} set schema ${quoteIdentifier(schema)};
       alter table ${quoteIdentifier(schema)}.${temporary} rename to ${quoteIdentifier(table)}`,
    )
  }
}
