/** Quotes SQL identifiers and literals, and patches dumped SQL. */

/** Returns `name` in double quotes, with embedded quotes escaped. */
export function quoteIdentifier(name: string): string {
  return `"${name.replaceAll('"', '""')}"`
}

/**
 * Appends `suffix` to `name`, shortening `name` so that the result fits in 63 bytes. PostgreSQL would silently truncate
 * the suffix instead.
 */
export function appendIdentifierSuffix(name: string, suffix: string): string {
  let prefix = name
  while (Buffer.byteLength(prefix + suffix) > 63) prefix = prefix.slice(0, -1)
  return prefix + suffix
}

/** Returns `value` as an SQL string literal that is valid regardless of `standard_conforming_strings`. */
export function quoteLiteral(value: string): string {
  return value.includes('\\')
    ? ` E'${value.replaceAll('\\', '\\\\').replaceAll("'", "''")}'`
    : `'${value.replaceAll("'", "''")}'`
}

const ATTVER_PREFIX = Buffer.from('pg_attver=')
const SET_COLUMN_OPTIONS = /^ALTER (?:FOREIGN )?TABLE ONLY .* ALTER COLUMN .* SET \((.*)\);$/gm

/**
 * Removes the internal column option `pg_attver` from dumped SQL, because servers that do not support the option reject
 * it. PostgreSQL sets the option on new columns since the November 2026 minor releases, and older versions of pg_dump
 * include it in dumps.
 *
 * Modifies `sql` in place. Each statement is padded to its original length, because a pg_dump archive stores that
 * length.
 */
export function blankAttverOptions(sql: Buffer): void {
  if (!sql.includes(ATTVER_PREFIX)) return
  // latin1 maps each byte to one character, so this works for any encoding.
  const cleaned = sql.toString('latin1').replace(SET_COLUMN_OPTIONS, (statement: string, options: string) => {
    const otherOptions = options.split(', ').filter((option) => !option.startsWith('pg_attver='))
    const replacement =
      otherOptions.length === 0 ? '' : `${statement.slice(0, -(options.length + 2))}${otherOptions.join(', ')});`
    return replacement.padEnd(statement.length)
  })
  sql.write(cleaned, 'latin1')
}
