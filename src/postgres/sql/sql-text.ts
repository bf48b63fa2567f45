/**
 * Splits and edits the SQL that pg_dump and the server print. They write keywords in upper case, and quote every name
 * that has such a letter.
 */
import { quoteIdentifier } from './quote.ts'

/**
 * Matches a string, a quoted name, a dollar-quoted string, a comment, a word, or one character that structures a list.
 */
const TOKEN = /(?:'[^']*')+|(?:"[^"]*")+|(\$\w*\$).*?\1|--[^\n]*|[\w$\u0080-\uffff]+|[()[\],]/gs
const SIMPLE_NAME = /^"[a-z_][a-z0-9_]*"$/

/**
 * Puts the unquoted words for which `shouldQuote` returns true in double quotes. Strings and comments stay as they are.
 */
export const quoteWords = (sql: string, shouldQuote: (word: string) => boolean): string =>
  sql.replace(TOKEN, (token) => (/^[a-z_]/.test(token) && shouldQuote(token) ? quoteIdentifier(token) : token))

/**
 * Removes the quotes that a name needs only if it is a keyword. The result is the same in all versions, but may not be
 * valid SQL.
 */
export const unquoteKeywords = (sql: string): string =>
  sql.includes('"') ? sql.replace(TOKEN, (token) => (SIMPLE_NAME.test(token) ? token.slice(1, -1) : token)) : sql

/** Replaces each string, including the body of a function, with `'…'`. */
export const maskStrings = (sql: string): string =>
  sql.replace(TOKEN, (token) => (/^['$]./s.test(token) && !/^\$\d/.test(token) ? "'…'" : token))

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

/** Splits a CREATE TABLE statement at the commas of its column list. Returns undefined if it has no such list. */
export function splitTableDefinition(sql: string): TableDefinition | undefined {
  const head = /^CREATE (?:UNLOGGED |FOREIGN )?TABLE (?:"[^"]*"|[^"(;])+\((?=\n)/.exec(sql)?.[0]
  if (head === undefined) return undefined
  const list = sql.slice(head.length)
  const elements: string[] = []
  let depth = 0
  let start = 0
  for (const { 0: token, index } of list.matchAll(TOKEN)) {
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
