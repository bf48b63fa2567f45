/** Quotes SQL identifiers and literals. */

/** Returns `name` in double quotes, with embedded quotes escaped. */
export function quoteIdentifier(name: string): string {
  return `"${name.replaceAll('"', '""')}"`
}

/**
 * Appends `suffix` to `name`, shortening `name` so that the result fits in 63 bytes. PostgreSQL would silently truncate the suffix instead.
 */
export function appendIdentifierSuffix(name: string, suffix: string): string {
  let beginning = name
  while (Buffer.byteLength(beginning + suffix) > 63) beginning = beginning.slice(0, -1)
  return beginning + suffix
}

/** Returns `value` as an SQL string literal that is valid regardless of `standard_conforming_strings`. */
export function quoteLiteral(value: string): string {
  return value.includes('\\') ? ` E'${value.replaceAll('\\', '\\\\').replaceAll("'", "''")}'` : `'${value.replaceAll("'", "''")}'`
}

/** Reverses `quoteIdentifier`. Returns a name without quotes unchanged. */
export const unquoteIdentifier = (name: string): string => (name.startsWith('"') ? name.slice(1, -1).replaceAll('""', '"') : name)
