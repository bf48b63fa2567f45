/**
 * Removes the internal column option `pg_attver` from dumped SQL.
 *
 * Since the November 2026 minor releases, servers record it on new columns. An updated pg_dump omits it, but an older one dumps it as an
 * option, which servers that do not know it reject.
 */
const ATTVER_PREFIX = Buffer.from('pg_attver=')
const SET_COLUMN_OPTIONS = /^ALTER (?:FOREIGN )?TABLE ONLY .* ALTER COLUMN .* SET \((.*)\);$/gm

/**
 * Removes `pg_attver` from the statements in `sql`, in place. Pads with spaces, because a pg_dump archive stores the length of each
 * statement.
 */
export function blankAttverOptions(sql: Buffer): void {
  if (!sql.includes(ATTVER_PREFIX)) return
  // latin1 maps each byte to one character, so this works for any encoding.
  const cleaned = sql.toString('latin1').replace(SET_COLUMN_OPTIONS, (statement: string, options: string) => {
    const kept = options.split(', ').filter((option) => !option.startsWith('pg_attver='))
    const left = kept.length === 0 ? '' : `${statement.slice(0, -(options.length + 2))}${kept.join(', ')});`
    return left.padEnd(statement.length)
  })
  sql.write(cleaned, 'latin1')
}
