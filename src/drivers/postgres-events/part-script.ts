/** Builds the psql script that loads a lens from its dump, and computes table digests from psql's output. */
import type { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'

/** Controls how the rows and sequences of a dump are loaded. Each method returns SQL. */
export interface CopyHooks {
  /** The target of COPY: the table itself, or a temporary table. */
  into(table: string): string
  /** Statements to run before the COPY. */
  before(table: string): string
  /** Statements to run after the COPY. `columns` is its column list in parentheses. */
  after(table: string, columns: string): string
  /** The statement that sets a sequence at the end. */
  sequence(name: string, value: string, called: string): string
}

const COPY = /^COPY (\S+|".*") (?:(\(.*\)) )?FROM stdin;$/
const SEQUENCE = /^SELECT pg_catalog\.setval\('((?:[^']|'')+)', (-?\d+), (true|false)\);$/
const ENCODING = /^SET client_encoding = '[A-Za-z0-9_]+';$/
const NEWLINE = 10

/**
 * Converts a dump to load statements. Only the client encoding, the rows of `expected` tables and sequence values are used, so no other SQL
 * in the dump is ever run. Sequences are set last, because a rollback does not undo `setval`.
 *
 * @throws INTEGRITY if the dump has rows of an unexpected table or is truncated.
 */
export async function* generateCopyStatements(
  part: Readable,
  expected: ReadonlySet<string>,
  hooks: CopyHooks,
): AsyncGenerator<string | Buffer> {
  const sequences: string[] = []
  let copying: { table: string; columns: string } | undefined
  for await (const line of splitLines(part)) {
    if (copying) {
      yield line
      if (line.equals(END_OF_DATA)) {
        yield `${hooks.after(copying.table, copying.columns)}\n`
        copying = undefined
      }
      continue
    }
    const text = line.toString('utf8').trimEnd()
    if (ENCODING.test(text)) yield `${text}\n`
    const [, table, columns = ''] = COPY.exec(text) ?? []
    if (table !== undefined) {
      if (!expected.has(table))
        throw new HoldfastError('INTEGRITY', `the part has rows of ${table}, which the manifest does not list`, { object: table })
      yield `${hooks.before(table)}\ncopy ${hooks.into(table)} ${columns} from stdin;\n`
      copying = { table, columns }
    }
    const [, name, value, called] = SEQUENCE.exec(text) ?? []
    if (name !== undefined) sequences.push(hooks.sequence(name, value ?? '', called ?? ''))
  }
  if (copying) throw new HoldfastError('INTEGRITY', `the part is cut off within the rows of ${copying.table}`, { object: copying.table })
  for (const statement of sequences) yield `${statement}\n`
}

const END_OF_DATA = Buffer.from('\\.\n')

/** Yields the lines of a stream, including their newlines. */
export async function* splitLines(part: Readable): AsyncGenerator<Buffer> {
  let rest: Buffer[] = []
  for await (const chunk of part as AsyncIterable<Buffer>) {
    let from = 0
    for (let at = chunk.indexOf(NEWLINE); at >= 0; at = chunk.indexOf(NEWLINE, from)) {
      yield Buffer.concat([...rest, chunk.subarray(from, at + 1)])
      rest = []
      from = at + 1
    }
    if (from < chunk.length) rest.push(chunk.subarray(from))
  }
  if (rest.length > 0) yield Buffer.concat(rest)
}
