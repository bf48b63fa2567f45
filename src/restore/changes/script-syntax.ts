/**
 * Builds the PL/pgSQL of a repair script. Each statement is inside a dollar-quoted string, so psql finds neither
 * variables nor meta-commands in it, and no column can be mistaken for a variable of PL/pgSQL.
 */
import { printable } from '../../core/format.ts'
import { quoteLiteral } from '../../postgres/sql/quote.ts'

/** Returns a dollar-quoted string whose tag does not occur in `text`. */
export function quoteWithDollars(text: string, name: string): string {
  let tag = `$${name}$`
  for (let number = 1; `${text}${tag}`.indexOf(tag) < text.length; number++) tag = `$${name}${number}$`
  return `${tag}${text}${tag}`
}

/** Returns an SQL comment of one line, even if a name in `text` has a line break. */
export const formatComment = (text: string): string => `-- ${printable(text)}`

/** Returns a DO statement. Its lines can use the variables `affected`, `is_repeated` and `answer`. */
export const buildBlock = (lines: readonly string[]): string =>
  `do ${quoteWithDollars(['\ndeclare affected int8; is_repeated bool; answer text;', 'begin', ...lines, 'end\n'].join('\n'), 'block')};`

/** Returns the line that runs SQL statements. `clauses` are INTO and USING. */
export const buildExecute = (sql: string, clauses = ''): string =>
  `execute ${quoteWithDollars(sql, 'sql')}${clauses && ` ${clauses}`};`

/** Returns the lines that run `then` if a statement returns or affects a row. */
export const buildIfRows = (sql: string, then: readonly string[], clauses = ''): string[] => [
  buildExecute(sql, clauses),
  'get diagnostics affected = row_count;',
  'if affected > 0 then',
  ...then,
  'end if;',
]

/** Returns the line that ends the script before its commit. `code` is the name of an SQLSTATE. */
export const buildRefusal = (reason: string, next: string, code = 'raise_exception'): string =>
  `raise ${code} using message = ${quoteLiteral(printable(`No row was changed: ${reason}`))}, hint = ${quoteLiteral(printable(next))};`

/** Returns an SQL expression of the type `text[]`. */
export const buildTextArray = (values: readonly string[]): string =>
  `array[${values.map(quoteLiteral).join(', ')}]::text[]`
