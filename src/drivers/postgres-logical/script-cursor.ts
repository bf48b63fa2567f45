/** A place in an SQL script of pg_dump that moves forward by lines, and what a new session needs to go on from there. */
import { createReadStream } from 'node:fs'
import type { Entry } from './archive-head.ts'
import { beginnings } from './script.ts'

/** The comment before each object. */
const HEADING =
  /^-- (?:Data for )?Name: (?<name>.*); Type: (?<kind>[A-Z ]+); Schema: (?<schema>.*); Owner: (?<owner>.*?)(?:; Tablespace: .*)?$/
/** Before the first object. */
const FIRST_SETTING = /^(?:SET \w+|SELECT pg_catalog\.set_config|\\restrict)/
/** Between objects. */
const LATER_SETTING = /^(?:SET (?:default_tablespace|default_table_access_method|search_path)(?= = .*;$)|(?:RE)?SET SESSION AUTHORIZATION)/

export class ScriptCursor {
  /** How many lines and bytes have been read. */
  line = 0
  offset = 0
  /** The object that the last line belongs to. */
  entry: Entry | undefined
  /** Its COPY statement and rows, as bytes of the file; without `end` while the cursor is among them. */
  rows: { start: number; end?: number } | undefined
  /** The statements so far that fill materialized views. */
  readonly refreshes: string[] = []
  readonly #settings = new Map<string, string>()
  readonly #lines: ReturnType<typeof beginnings>
  #previous = ''

  constructor(file: string) {
    this.#lines = beginnings({ [Symbol.asyncIterator]: () => createReadStream(file)[Symbol.asyncIterator]() })
  }

  /** To the end of this line, or of the rows that it belongs to: psql would run them as SQL. */
  async moveTo(line: number): Promise<void> {
    while (this.line < line || (this.rows && this.rows.end === undefined)) {
      const next = await this.#lines.next()
      if (next.done) return
      this.#read(next.value.line.toString('utf8'), next.value.bytes)
      this.line += 1
      this.offset += next.value.bytes
    }
  }

  /** Lines that put a new session into the state of one that has run the script so far. */
  settings = (): string[] => [...this.#settings.values()]

  close = async (): Promise<void> => void (await this.#lines.return(undefined))

  #read(text: string, bytes: number): void {
    if (this.rows && this.rows.end === undefined) {
      if (text === '\\.') this.rows.end = this.offset + bytes
      return
    }
    const heading = this.#previous.startsWith('--') && HEADING.exec(text)?.groups
    if (heading) {
      this.entry = entryOf(heading, this.line)
      this.rows = undefined
    } else if (this.entry?.kind === 'TABLE DATA' && text.startsWith('COPY ')) {
      this.entry.copy = text
      this.rows = { start: this.offset }
    } else if (this.entry?.kind === 'MATERIALIZED VIEW DATA' && /^REFRESH .*;$/.test(text)) this.refreshes.push(text)
    else this.#noteSetting(text)
    this.#previous = text
  }

  #noteSetting(text: string): void {
    const name = this.entry ? this.#previous === '' && LATER_SETTING.exec(text)?.[0] : FIRST_SETTING.exec(text)?.[0]
    // Only dumps from before 2018 change the search path; in a later one this is a line of a function.
    const isInFunction = name === 'SET search_path' && this.#settings.has('SELECT pg_catalog.set_config')
    if (name && !isInFunction) this.#settings.set(name.replace(/^RE/, ''), text)
  }
}

function entryOf({ name = '', kind = '', schema = '', owner = '' }: Record<string, string>, id: number): Entry {
  const given = (word: string) => (word === '-' ? '' : word)
  return { id, oid: 0, kind, name, schema: given(schema), owner: given(owner), sql: '', copy: '', file: '', needs: [] }
}
