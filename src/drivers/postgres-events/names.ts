/** Builds SQL fragments for the configured tables and columns: quoted names, and statements that disable triggers. */
import { identifier } from '../postgres-common/sql.ts'

/** Quotes each part of a dotted name such as `event_core.event_log`. */
export function quoted(name: string): string {
  return name.split('.').map(identifier).join('.')
}

/** Converts a column to text with its type's output function. `::text` could run the function of a user-defined cast. */
export const asText = (column: string): string => `format('%s', ${quoted(column)})`

/** Returns the qualified table names that are in `schema`. */
export function tablesIn(schema: string, tables: readonly string[]): string[] {
  return tables.filter((table) => table.startsWith(`${schema}.`) || table.startsWith(`${identifier(schema)}.`))
}
