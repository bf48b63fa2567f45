/** Parses SQL scripts from pg_dump or pg_restore, to summarize their contents and to find statement boundaries. */
import { createReadStream } from 'node:fs'
import type { TocEntry } from '../backup/dump-toc.ts'
import { findOpenDelimiter, splitNames, sqlPattern, unquoteIdentifier } from '../../core/sql-lexer.ts'

export interface ScriptSummary {
  bytes: number
  /** Whether the script has pg_dump's header comment (`begins`) and its final comment (`complete`). */
  begins: boolean
  complete: boolean
  /** True for pg_dumpall output. */
  cluster: boolean
  /** Versions of the server and of pg_dump, such as `15.4`. */
  server?: string
  pgDumpVersion?: string
  encoding?: string
  createDatabase?: string
  owner?: string
  /** Roles that the script refers to in ownership, privileges, policies or user mappings. */
  roles: string[]
  /** The entries of `roles` that own an object. */
  owners: string[]
  /** Names of the created extensions. */
  extensions: string[]
  tables: number
  /** Names of the created tables, as `schema.table`. */
  tableNames: ReadonlySet<string>
  /** Number of COPY and INSERT statements. */
  dataStatements: number
  /** Schemas that contain tables of the script, but that the script does not create. */
  missingSchemas: string[]
  /** The first DROP statement without IF EXISTS. Such a statement would fail in an empty database. */
  drops?: string
  /** The first psql meta-command other than `\restrict` and `\unrestrict`, for example `\connect`. */
  command?: string
}

/**
 * Number of bytes to keep from each line of a script. Lines are truncated because a row can be a gigabyte long. The
 * statements that are inspected fit within this limit.
 */
const MAX_LINE_PREFIX_BYTES = 16 * 1024
const NEWLINE = 10
const END_OF_ROWS = Buffer.from('\\.')

/** Yields the first `maxBytes()` bytes of each line, and the line's full length including its newline. */
async function* readLinePrefixes(
  stream: AsyncIterable<Buffer>,
  maxBytes = () => MAX_LINE_PREFIX_BYTES,
): AsyncGenerator<{ line: Buffer; bytes: number }> {
  let pieces: Buffer[] = []
  let bytes = 0
  const take = (piece: Buffer) => {
    if (bytes < maxBytes()) pieces.push(piece.subarray(0, maxBytes() - bytes))
    bytes += piece.length
  }
  for await (const chunk of stream) {
    let from = 0
    for (let at = chunk.indexOf(NEWLINE); at >= 0; at = chunk.indexOf(NEWLINE, from)) {
      take(chunk.subarray(from, at))
      yield { line: pieces.length === 1 ? (pieces[0] as Buffer) : Buffer.concat(pieces), bytes: bytes + 1 }
      pieces = []
      bytes = 0
      from = at + 1
    }
    // Copy the remainder, so that a small slice does not keep the whole chunk in memory.
    if (from < chunk.length) take(Buffer.from(chunk.subarray(from)))
  }
  if (bytes > 0) yield { line: Buffer.concat(pieces), bytes }
}

type ScriptFacts = Omit<ScriptSummary, 'roles' | 'owners' | 'tableNames' | 'missingSchemas'>
type ScriptNames = Record<'roles' | 'owners' | 'tables' | 'createdSchemas' | 'usedSchemas', Set<string>>

export async function summarizeScript(stream: AsyncIterable<Buffer>): Promise<ScriptSummary> {
  const script: ScriptFacts = {
    bytes: 0,
    begins: false,
    complete: false,
    cluster: false,
    extensions: [],
    tables: 0,
    dataStatements: 0,
  }
  const seen: ScriptNames = {
    roles: new Set(),
    owners: new Set(),
    tables: new Set(),
    createdSchemas: new Set(['public', '']),
    usedSchemas: new Set(),
  }
  let rows = false
  for await (const { line, bytes } of readLinePrefixes(stream)) {
    script.bytes += bytes
    if (rows) {
      rows = !line.equals(END_OF_ROWS)
      continue
    }
    const text = line.toString('utf8')
    rows = /^COPY .* FROM stdin;$/.test(text)
    recordLine(script, text)
    recordNames(seen, text)
  }
  const missingSchemas = [...seen.usedSchemas].filter((name) => !seen.createdSchemas.has(name)).sort()
  return {
    ...script,
    roles: [...seen.roles].sort(),
    owners: [...seen.owners].sort(),
    tableNames: seen.tables,
    missingSchemas,
  }
}

function recordLine(script: ScriptFacts, line: string): void {
  const found = (pattern: RegExp) => pattern.exec(line)?.[1]
  if (line === '-- PostgreSQL database dump') script.begins = true
  if (line === '-- PostgreSQL database dump complete') script.complete = true
  if (line === '-- PostgreSQL database cluster dump') script.cluster = true
  script.server ??= found(/^-- Dumped from database version (\S+)/)
  script.pgDumpVersion ??= found(/^-- Dumped by pg_dump version (\S+)/)
  script.encoding ??= found(/^SET client_encoding = '(.*)';$/)
  script.createDatabase ??= found(/^(CREATE DATABASE .*)$/)
  const owner = line.startsWith('ALTER DATABASE ') && found(OWNER)
  if (owner) script.owner ??= unquoteIdentifier(owner)
  const extension = found(EXTENSION)
  if (extension) script.extensions.push(unquoteIdentifier(extension))
  if (TABLE.test(line)) script.tables += 1
  if (/^(COPY .* FROM stdin;|INSERT INTO .*)$/.test(line)) script.dataStatements += 1
  // Detects `pg_dump --clean`, whose DROP statements come before the first CREATE TABLE.
  if (script.tables === 0 && /^(DROP|ALTER TABLE .* DROP CONSTRAINT) /.test(line) && !/ IF EXISTS /.test(line))
    script.drops ??= line
  if (/^\\(?!(un)?restrict )/.test(line) && line !== '\\.') script.command ??= line
}

const TABLE = sqlPattern(/^CREATE (?:UNLOGGED )?TABLE (?:IF NOT EXISTS )?(?:(<name>)\.)?(<name>) /)
const EXTENSION = sqlPattern(/^CREATE EXTENSION IF NOT EXISTS (<name>) /)
const SCHEMA = sqlPattern(/^CREATE SCHEMA (?:IF NOT EXISTS )?(<name>);$/)
const OWNER = sqlPattern(/^ALTER .* OWNER TO (<name>);$/)
const ROLES = [
  OWNER,
  sqlPattern(/^(?:ALTER DEFAULT PRIVILEGES .* )?GRANT .* TO (<name>)(?: WITH GRANT OPTION)?;$/),
  sqlPattern(/^REVOKE .* FROM (<name>);$/),
  sqlPattern(/^ALTER DEFAULT PRIVILEGES FOR ROLE (<name>) /),
  sqlPattern(/^CREATE POLICY .* TO (<name>(?:, <name>)*)(?: |;)/),
  sqlPattern(/^CREATE USER MAPPING FOR (<name>) /),
]
const NO_ROLES = ['PUBLIC', 'public', 'CURRENT_USER', 'SESSION_USER']

function recordNames(seen: ScriptNames, line: string): void {
  const schema = SCHEMA.exec(line)?.[1]
  if (schema) seen.createdSchemas.add(unquoteIdentifier(schema))
  const table = TABLE.exec(line)
  if (table) {
    const [schema = '', name = ''] = table.slice(1).map((word = '') => unquoteIdentifier(word))
    seen.usedSchemas.add(schema)
    seen.tables.add(`${schema}.${name}`)
  }
  const owner = OWNER.exec(line)?.[1]
  if (owner) seen.owners.add(unquoteIdentifier(owner))
  for (const pattern of ROLES)
    for (const name of splitNames(pattern.exec(line)?.[1] ?? ''))
      if (!NO_ROLES.includes(name) && !name.startsWith('pg_')) seen.roles.add(unquoteIdentifier(name))
}

/** Matches the comment that pg_dump writes before each object. */
const HEADING =
  /^-- (?:Data for )?Name: (?<name>.*); Type: (?<kind>[A-Z ]+); Schema: (?<schema>.*); Owner: (?<owner>.*?)(?:; Tablespace: .*)?$/
const SETTING = /^(?:(?:RE)?SET \w+|SELECT pg_catalog\.set_config)/
/**
 * Matches a line that starts a statement. Such a line is never indented, whereas pg_dump indents the statements inside
 * a rule or function.
 */
const BEGINS_STATEMENT = /^(?!END;)[a-z]/i

/**
 * Moves forward through a script line by line, and tracks the settings that a new session needs to resume at that
 * position.
 */
export class ScriptCursor {
  /** Number of lines and bytes read so far. */
  line = 0
  offset = 0
  /**
   * The table, index or other object that the script is currently defining, according to pg_dump's last header comment.
   */
  entry: TocEntry | undefined
  /** The last line that was read. */
  text = ''
  statement = ''
  start = 0
  readonly #settings = new Map<string, string>()
  readonly #lines: ReturnType<typeof readLinePrefixes>
  #within: 'nothing' | 'statement' | 'rows' = 'nothing'
  #quote = ''
  readonly #encoding: BufferEncoding

  constructor(file: string, encoding: BufferEncoding = 'utf8') {
    this.#encoding = encoding
    const chunks = { [Symbol.asyncIterator]: () => createReadStream(file)[Symbol.asyncIterator]() }
    this.#lines = readLinePrefixes(chunks, () => (this.#within === 'rows' ? 3 : Infinity))
  }

  /**
   * Reads lines until `isDone` returns true or the file ends. Never stops within the rows of a COPY, because psql would
   * run the remaining rows as SQL.
   */
  async moveUntil(isDone: () => boolean): Promise<void> {
    while (this.#within === 'rows' || !isDone()) {
      const { done, value } = await this.#lines.next()
      if (done) return
      this.#read(value.line.toString(this.#encoding))
      this.line += 1
      this.offset += value.bytes
    }
  }

  /**
   * Returns the SET statements and similar lines that a new session must run before resuming the script at the current
   * position.
   */
  settings = (): string[] => [...this.#settings.values()]

  close = async (): Promise<void> => void (await this.#lines.return(undefined))

  #read(text: string): void {
    this.text = text
    if (this.#within === 'rows') {
      if (text === '\\.') this.#within = 'nothing'
    } else if (this.#within === 'nothing' && /^(?: *$|--|\\)/.test(text)) {
      // Spaces fill the place of a statement that was removed from an archive, or shortened.
      const heading = HEADING.exec(text)?.groups
      if (heading) this.entry = entryFromHeading(heading, this.line)
      if (/^\\restrict \w+$/.test(text)) this.#settings.set('restrict', text)
    } else this.#readSql(text)
  }

  #readSql(text: string): void {
    if (this.#within === 'nothing' && BEGINS_STATEMENT.test(text)) [this.statement, this.start] = [text, this.offset]
    else this.statement += `\n${text}`
    this.#quote = findOpenDelimiter(text, this.#quote)
    this.#within = 'statement'
    if (this.#quote !== '' || !text.trimEnd().endsWith(';')) return
    this.#within = /^COPY .* FROM stdin;$/s.test(this.statement) ? 'rows' : 'nothing'
    const name = SETTING.exec(this.statement)?.[0]
    if (name) this.#settings.set(name.replace(/^RE/, ''), this.statement)
  }

  /** True if the cursor is between two statements, and not inside a statement or its COPY rows. */
  get isBetweenStatements(): boolean {
    return this.#within === 'nothing'
  }
}

/** Returns the byte offsets where the data section and the post-data section start. */
export async function findSectionOffsets(file: string): Promise<number[]> {
  const cursor = new ScriptCursor(file)
  const starts: number[] = []
  for (const isData of [true, false]) {
    await cursor.moveUntil(() => /^(?:TABLE DATA|SEQUENCE SET)$/.test(cursor.entry?.kind ?? '') === isData)
    starts.push(cursor.offset)
  }
  await cursor.close()
  return starts
}

function entryFromHeading(
  { name = '', kind = '', schema = '', owner = '' }: Record<string, string>,
  id: number,
): TocEntry {
  const dashToEmpty = (word: string) => (word === '-' ? '' : word)
  return {
    id,
    oid: 0,
    kind,
    name,
    schema: dashToEmpty(schema),
    owner: dashToEmpty(owner),
    sql: '',
    copy: '',
    needs: [],
  }
}
