import { createReadStream } from 'node:fs'
import type { TocEntry } from './archive-head.ts'
import { readLinePrefixes } from './script.ts'

/** Matches the comment that pg_dump writes before each object. */
const HEADING =
  /^-- (?:Data for )?Name: (?<name>.*); Type: (?<kind>[A-Z ]+); Schema: (?<schema>.*); Owner: (?<owner>.*?)(?:; Tablespace: .*)?$/
const SETTING = /^(?:(?:RE)?SET \w+|SELECT pg_catalog\.set_config)/
/** pg_dump indents statements inside a rule or function, so only an unindented line starts a statement. */
const BEGINS_STATEMENT = /^(?!END;)[a-z]/i

/** Moves forward through a script line by line, and tracks the settings that a new session needs to resume at that position. */
export class ScriptCursor {
  /** Number of lines and bytes read so far. */
  line = 0
  offset = 0
  /** The object and statement that the last line belongs to, and the statement's byte offset. */
  entry: TocEntry | undefined
  statement = ''
  start = 0
  readonly #settings = new Map<string, string>()
  readonly #lines: ReturnType<typeof readLinePrefixes>
  #within: 'nothing' | 'statement' | 'rows' = 'nothing'
  #quote = ''

  constructor(file: string) {
    const chunks = { [Symbol.asyncIterator]: () => createReadStream(file)[Symbol.asyncIterator]() }
    this.#lines = readLinePrefixes(chunks, () => (this.#within === 'rows' ? 3 : Infinity))
  }

  /** Reads one line, or a COPY statement with all its rows, which psql would otherwise run as SQL. Returns false at the end of the file. */
  async next(): Promise<boolean> {
    do {
      const { done, value } = await this.#lines.next()
      if (done) return false
      this.#read(value.line.toString('utf8'))
      this.line += 1
      this.offset += value.bytes
    } while (this.#within === 'rows')
    return true
  }

  async moveUntil(isDone: () => boolean): Promise<void> {
    while (!isDone()) if (!(await this.next())) return
  }

  /** Returns the lines that restore the session state at the current position. */
  settings = (): string[] => [...this.#settings.values()]

  close = async (): Promise<void> => void (await this.#lines.return(undefined))

  #read(text: string): void {
    if (this.#within === 'rows') {
      if (text === '\\.') this.#within = 'nothing'
    } else if (this.#within === 'nothing' && /^(?:$|--|\\)/.test(text)) {
      const heading = HEADING.exec(text)?.groups
      if (heading) this.entry = entryFromHeading(heading, this.line)
      if (/^\\restrict \w+$/.test(text)) this.#settings.set('restrict', text)
    } else this.#readSql(text)
  }

  #readSql(text: string): void {
    if (this.#within === 'nothing' && BEGINS_STATEMENT.test(text)) [this.statement, this.start] = [text, this.offset]
    else this.statement += `\n${text}`
    this.#quote = findOpenQuote(text, this.#quote)
    this.#within = 'statement'
    if (this.#quote !== '' || !text.endsWith(';')) return
    this.#within = /^COPY .* FROM stdin;$/s.test(this.statement) ? 'rows' : 'nothing'
    const name = SETTING.exec(this.statement)?.[0]
    if (name) this.#settings.set(name.replace(/^RE/, ''), this.statement)
  }

  /** False within a statement or its rows. */
  get isBetweenStatements(): boolean {
    return this.#within === 'nothing'
  }
}

/** Returns the quote that is still open at the end of the line, or an empty string. A doubled quote is treated as two adjacent strings. */
function findOpenQuote(text: string, before: string): string {
  const opening = /--|['"]|(?<![\w$])\$(?:[a-z_]\w*)?\$/gi
  for (let quote = before; ; ) {
    const end = text.indexOf(quote, opening.lastIndex)
    if (end < 0) return quote
    opening.lastIndex = end + quote.length
    quote = opening.exec(text)?.[0] ?? '--'
    if (quote === '--') return ''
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

function entryFromHeading({ name = '', kind = '', schema = '', owner = '' }: Record<string, string>, id: number): TocEntry {
  const given = (word: string) => (word === '-' ? '' : word)
  return { id, oid: 0, kind, name, schema: given(schema), owner: given(owner), sql: '', copy: '', file: '', needs: [] }
}
