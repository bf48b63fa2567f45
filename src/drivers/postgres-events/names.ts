/** Builds SQL fragments for the configured tables and columns: quoted names, and statements that disable triggers. */
import { quoteIdentifier } from '../postgres-common/sql.ts'

/** Quotes each part of a dotted name such as `event_core.event_log`. */
export function quoteQualifiedName(name: string): string {
  return name.split('.').map(quoteIdentifier).join('.')
}

/** Converts a column to text with its type's output function. `::text` could run the function of a user-defined cast. */
export const columnAsText = (column: string): string => `format('%s', ${quoteQualifiedName(column)})`

/** Returns the qualified table names that are in `schema`. */
export function filterTablesBySchema(schema: string, tables: readonly string[]): string[] {
  return tables.filter((table) => table.startsWith(`${schema}.`) || table.startsWith(`${quoteIdentifier(schema)}.`))
}
