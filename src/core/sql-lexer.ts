/**
 * The lexical rules of PostgreSQL's SQL, with `standard_conforming_strings` on. Use {@link tokenize} for arbitrary SQL,
 * and {@link sqlPattern} for a statement of a known form. Text may be Unicode, or have one character per byte.
 *
 * @see https://www.postgresql.org/docs/18/sql-syntax-lexical.html
 */

const WORD_CHARACTER = String.raw`[\w$\x80-\uffff]`
const DOLLAR_QUOTE = String.raw`\$(?!\d)[\w\x80-\uffff]*\$`
// The lookaheads keep a pattern from backtracking into a token, which can take exponential time.
const QUOTED = '(?:"[^"]*")+(?!")'
const NAME = `(?:${QUOTED}|${WORD_CHARACTER}+(?!${WORD_CHARACTER}))`
const PLACEHOLDERS = { quoted: QUOTED, name: NAME, qualified: `${NAME}\\.${NAME}`, string: "(?:'[^']*')+(?!')" }

/**
 * Expands the placeholders in a regular expression. They add no capturing groups.
 *
 * - `<quoted>`: an identifier in double quotes
 * - `<name>`: an identifier with or without quotes
 * - `<qualified>`: two identifiers with a dot between them
 * - `<string>`: a literal in single quotes, in which quotes are doubled, as pg_dump writes it
 */
export const sqlPattern = ({ source, flags }: RegExp): RegExp =>
  new RegExp(
    source.replace(
      /(?<!\(\?)<(quoted|name|qualified|string)>/g,
      (_, key: keyof typeof PLACEHOLDERS) => `(?:${PLACEHOLDERS[key]})`,
    ),
    flags,
  )

export interface Token {
  /** A `word` is a keyword, a number or an identifier that is not `quoted`. A `symbol` is any other character. */
  kind: 'word' | 'quoted' | 'string' | 'comment' | 'symbol'
  text: string
  index: number
  /** The opening delimiter, if the SQL ends before it is closed. Nested comments have one for each level. */
  unclosed?: string
}

const OPENING = new RegExp(`(--|/\\*|["']|(?<!${WORD_CHARACTER})(?:[Ee]'|${DOLLAR_QUOTE}))`, 'g')
const TOKEN_START = new RegExp(`${OPENING.source}|(${WORD_CHARACTER}+)|\\S`, 'g')

function findFrom(pattern: RegExp, sql: string, index: number): RegExpExecArray | null {
  pattern.lastIndex = index
  return pattern.exec(sql)
}

/** For each opening delimiter, captures the closing one. The other matches are escapes or nested comments. */
const CLOSING: Record<string, RegExp> = {
  '"': /""|(")/g,
  "'": /''|(')/g,
  "E'": /\\.|''|(')/gs,
  '--': /(?=[\r\n]|$)()/g,
  '/*': /\/\*|(\*\/)/g,
}

/** Reads the string, quoted identifier or comment that starts at `index`. */
function readDelimited(sql: string, index: number, opening: string): Token {
  const isComment = opening === '--' || opening === '/*'
  const kind = isComment ? 'comment' : opening === '"' ? 'quoted' : 'string'
  const closing = CLOSING[opening.toUpperCase()]
  const start = index + opening.length
  let depth = 1
  if (closing) {
    for (let found = findFrom(closing, sql, start); found; found = closing.exec(sql)) {
      if (found[1] !== undefined) depth -= 1
      else if (isComment) depth += 1
      if (depth === 0) return { kind, text: sql.slice(index, closing.lastIndex), index }
    }
  } else {
    // A dollar quote ends with its own tag.
    const end = sql.indexOf(opening, start)
    if (end >= 0) return { kind, text: sql.slice(index, end + opening.length), index }
  }
  return { kind, text: sql.slice(index), index, unclosed: opening.repeat(depth) }
}

function* scan(sql: string, start: RegExp): Generator<Token> {
  for (let found = findFrom(start, sql, 0); found; ) {
    const { 0: text, 1: opening, 2: word, index } = found
    const token: Token = opening ? readDelimited(sql, index, opening) : { kind: word ? 'word' : 'symbol', text, index }
    yield token
    found = findFrom(start, sql, index + token.text.length)
  }
}

/** Yields the tokens of `sql` without the white space, in linear time. Never throws. */
export const tokenize = (sql: string): Generator<Token> => scan(sql, TOKEN_START)

/** Replaces each token of one kind, and keeps all other text. */
export function replaceTokens(sql: string, kind: Token['kind'], replace: (text: string) => string): string {
  let result = ''
  let end = 0
  for (const token of tokenize(sql)) {
    if (token.kind !== kind) continue
    result += sql.slice(end, token.index) + replace(token.text)
    end = token.index + token.text.length
  }
  return result + sql.slice(end)
}

/**
 * Returns the delimiter of the quote or comment that is open at the end of a line, or an empty string.
 *
 * @param before - The result for the previous line.
 */
export function findOpenDelimiter(line: string, before: string): string {
  for (const { unclosed } of scan(before ? `${before}\n${line}` : line, OPENING)) if (unclosed) return unclosed
  return ''
}

const QUOTED_NAMES = sqlPattern(/<quoted>/g)

/** Removes the double quotes and escaping from an identifier, or from each part of a qualified name. */
export const unquoteIdentifier = (name: string): string =>
  name.replace(QUOTED_NAMES, (quoted) => quoted.slice(1, -1).replaceAll('""', '"'))

/** Returns the value of a `<string>`. Returns a word unchanged. */
export const unquoteLiteral = (text: string): string =>
  text.startsWith("'") ? text.slice(1, -1).replaceAll("''", "'") : text

/**
 * Removes the quotes that a name needs only if it is a keyword. The result is the same in all sessions and versions,
 * but may not be valid SQL. Stored digests depend on it.
 */
export const unquoteKeywords = (sql: string): string =>
  sql.includes('"') ? replaceTokens(sql, 'quoted', (name) => name.replace(/^"([a-z_][a-z0-9_]*)"$/, '$1')) : sql

const LIST_ITEM = sqlPattern(/(?:<quoted>|[^,])+/g)

/** Splits a list of names at the commas outside of double quotes. The names keep their quotes. */
export const splitNames = (list: string): string[] => (list.match(LIST_ITEM) ?? []).flatMap((name) => name.trim() || [])

const NAME_PART = sqlPattern(/\s*<quoted>\s*|[^".]+/g)

/**
 * Splits a name such as `Shop."Order"` into its identifiers, and folds the unquoted ones to lower case, as PostgreSQL
 * does. Users may omit the quotes around a name like `my-table`. Returns an empty list if the name is malformed.
 */
export function parseQualifiedName(name: string): string[] {
  const parts = name.match(NAME_PART) ?? []
  if (parts.join('.') !== name) return []
  return parts
    .map((part) => part.trim())
    .map((part) =>
      part.startsWith('"') ? unquoteIdentifier(part) : part.replace(/[A-Z]+/g, (letters) => letters.toLowerCase()),
    )
}
