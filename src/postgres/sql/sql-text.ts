/**
 * Splits and edits the SQL that pg_dump and the server print. They write keywords in upper case, and quote every name
 * that has such a letter.
 */
import { quoteIdentifier } from './quote.ts'
import { replaceTokens, sqlPattern, tokenize, unquoteKeywords } from '../../core/sql-lexer.ts'

/**
 * Puts the unquoted words for which `shouldQuote` returns true in double quotes. Strings and comments stay as they are.
 */
export const quoteWords = (sql: string, shouldQuote: (word: string) => boolean): string =>
  replaceTokens(sql, 'word', (word) => (/^[a-z_]/.test(word) && shouldQuote(word) ? quoteIdentifier(word) : word))

/** Replaces each string, including the body of a function, with `'…'`. */
export const maskStrings = (sql: string): string => replaceTokens(sql, 'string', () => "'…'")

/** Returns `items` with the keys spelled as in `reference`, if they differ only by the quotes around keywords. */
export function matchQuoting<T>(items: Record<string, T>, reference: Record<string, unknown>): Record<string, T> {
  const spellings = new Map(Object.keys(reference).map((name) => [unquoteKeywords(name), name]))
  return Object.fromEntries(
    Object.entries(items).map(([name, item]) => [spellings.get(unquoteKeywords(name)) ?? name, item]),
  )
}

/** A CREATE TABLE statement of pg_dump in three parts. */
interface TableDefinition {
  /** The text up to and including the opening parenthesis. */
  head: string
  /** The columns and table constraints. */
  elements: string[]
  /** The text from the closing parenthesis on, including further statements about the table. */
  tail: string
}

const TABLE_HEAD = sqlPattern(/^CREATE (?:UNLOGGED |FOREIGN )?TABLE (?:<quoted>|[^"(;])+\((?=\n)/)

/** Splits a CREATE TABLE statement at the commas of its column list. Returns undefined if it has no such list. */
export function splitTableDefinition(sql: string): TableDefinition | undefined {
  const head = TABLE_HEAD.exec(sql)?.[0]
  if (head === undefined) return undefined
  const list = sql.slice(head.length)
  const elements: string[] = []
  let depth = 0
  let start = 0
  for (const { text: token, index } of tokenize(list)) {
    if (depth === 0 && (token === ',' || token === ')')) {
      elements.push(list.slice(start, index).trim())
      start = index + 1
      if (token === ')') return { head, elements: elements.filter(Boolean), tail: list.slice(index) }
    } else if (token === '(' || token === '[') depth += 1
    else if (token === ')' || token === ']') depth -= 1
  }
  return undefined
}

/** The inverse of `splitTableDefinition`. */
export const joinTableDefinition = ({ head, elements, tail }: TableDefinition): string =>
  `${head}\n    ${elements.join(',\n    ')}\n${tail}`
