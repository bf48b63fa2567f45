/**
 * Collects the identifiers in Holdfast's own SQL, so that tests can give them to a user's tables and columns. New
 * queries are included.
 */
import { globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'

const ROOT = join(import.meta.dirname, '../../src')
const FILES =
  '{postgres,table-restore,applications,failover/lost-writes,drivers/postgres-logical,drivers/postgres-physical}/**/*.ts'
const SYSTEM_COLUMNS = ['tableoid', 'ctid', 'xmin', 'xmax', 'cmin', 'cmax']

/** Returns the text of the string literals of a TypeScript file, without the expressions inside template literals. */
function listLiterals(code: string): string[] {
  const withoutComments = code.replace(/^\s*(?:\/\/|\/?\*|import ).*/gm, '')
  const literals =
    withoutComments.match(/`(?:\$\{(?:[^{}]|\{[^{}]*\})*\}|\\.|[^`])*`|'(?:\\.|[^'\n])*'|"(?:\\.|[^"\n])*"/g) ?? []
  const splitTemplate = (literal: string): string[] => {
    const expression = /\$\{((?:[^{}]|\{[^{}]*\})*)\}/g
    const nested = Array.from(literal.matchAll(expression), ([, inner = '']) => listLiterals(inner)).flat()
    return [literal.replace(expression, ' $ '), ...nested]
  }
  return literals.flatMap(splitTemplate)
}

/** Only SQL that is put together from parts can name a user's table. */
const sql = globSync(FILES, { cwd: ROOT })
  .flatMap((file) => listLiterals(readFileSync(join(ROOT, file), 'utf8')))
  .filter((text) =>
    /\b(?:select|where|lateral|insert into|group by|order by)\b| = [a-z_]+\.|\$ +(?:as )?[a-z]\b/.test(text),
  )
  .join('\n')

/** Names of the system catalogs and their functions are left out, because a table can have only 1,600 columns. */
const listMatches = (pattern: RegExp): string[] =>
  [...new Set(Array.from(sql.matchAll(pattern), ([, ...names]) => names.find(Boolean) as string))]
    .filter((name) => !SYSTEM_COLUMNS.includes(name) && !/^(?:pg|has)_.*_/.test(name))
    .sort()

/** Every word of the SQL. */
export const COLUMN_NAMES = listMatches(/\b([a-z][a-z0-9_]*)\b/g)

/** The words that qualify a column, or that follow a table, a subquery or a function as its alias. */
export const TABLE_NAMES = listMatches(/\b([a-z][a-z0-9_]*)\.[a-z*" ]|[)$] +(?:as )?([a-z][a-z0-9_]*)(?: \(|\s*`|,)/g)

/** Returns column definitions for CREATE TABLE: one for each of `names`, except for the `existing` ones. */
export const defineColumns = (
  names: readonly string[],
  existing: readonly string[] = [],
  type = 'int2 default 0',
): string =>
  names
    .filter((name) => !existing.includes(name))
    .map((name) => `"${name}" ${type}`)
    .join(', ')
