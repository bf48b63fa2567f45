/** Builds the psql script that loads a lens from its dump, and computes table digests from psql's output. */
import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors } from '../../../core/errors.ts'
import type { DatabaseContent } from '../../../core/records.ts'
import { startChain } from '../../../process/chain.ts'
import type { Command } from '../../../process/command.ts'
import { withClient } from '../../../postgres/client.ts'
import { digestSettingsSql } from '../../../postgres/content.ts'
import { RowDigest } from '../../../postgres/row-digest.ts'
import { longRunningEnvironment } from '../../../postgres/session.ts'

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
      if (!expected.has(table)) throw errors.integrity(`the part has rows of ${table}, which the manifest does not list`, { object: table })
      yield `${hooks.before(table)}\ncopy ${hooks.into(table)} ${columns} from stdin;\n`
      copying = { table, columns }
    }
    const [, name, value, called] = SEQUENCE.exec(text) ?? []
    if (name !== undefined) sequences.push(hooks.sequence(name, value ?? '', called ?? ''))
  }
  if (copying) throw errors.integrity(`the part is cut off within the rows of ${copying.table}`, { object: copying.table })
  for (const statement of sequences) yield `${statement}\n`
}

const END_OF_DATA = Buffer.from('\\.\n')

/** Yields the lines of a stream, including their newlines. */
async function* splitLines(part: Readable): AsyncGenerator<Buffer> {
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

type TableDigest = DatabaseContent['tables'][string]

/** Expected digest of a table that the manifest does not list. */
export const EMPTY_TABLE_DIGEST: TableDigest = { rows: 0, digest: new RowDigest().digest() }

/** Computes table digests from COPY output inside a running psql transaction. They are comparable with the digests in a manifest. */
export interface PsqlDigester {
  /** Returns script lines that make psql print the table. The script must otherwise run with `\o /dev/null`. */
  ask(table: string, columns: string): string
  /** Resolves to the digest for the most recent `ask`. */
  answer(): Promise<TableDigest>
  /** Consumes psql's output until it ends. */
  listen(stdout: Readable): Promise<void>
}

export function createPsqlDigester(): PsqlDigester {
  // A random end marker cannot collide with a row.
  const end = randomUUID()
  let asked = Promise.withResolvers<TableDigest>()
  return {
    ask(table, columns) {
      asked = Promise.withResolvers()
      return `\\o\ncopy ${table} ${columns} to stdout;\ncopy (select '${end}') to stdout;\n\\o /dev/null\n`
    },
    answer: () => asked.promise,
    async listen(stdout) {
      let digest = new RowDigest()
      for await (const line of splitLines(stdout)) {
        if (line.length === end.length + 1 && line.toString('latin1').startsWith(end)) {
          asked.resolve({ rows: digest.rows, digest: digest.digest() })
          digest = new RowDigest()
        } else digest.update(new DataView(line.buffer, line.byteOffset, line.length), 0, line.length)
      }
    },
  }
}

/** Returns the row counts and digests of live tables, read in one snapshot. */
export async function digestLiveTables(
  { binDir }: { binDir: string },
  connection: string,
  tables: readonly string[],
  signal: AbortSignal,
): Promise<Record<string, TableDigest>> {
  const found: Record<string, TableDigest> = {}
  const rows = createPsqlDigester()
  async function* script(): AsyncGenerator<string> {
    yield `\\o /dev/null\nbegin transaction isolation level repeatable read read only;\n${digestSettingsSql()};\n`
    for (const table of tables) {
      yield rows.ask(table, '')
      found[table] = await rows.answer()
    }
  }
  const env = await withClient(connection, {}, (client) => longRunningEnvironment(client, connection))
  const chain = startChain([psqlScriptCommand(binDir, env)], { stdin: Readable.from(script(), { objectMode: false }), signal })
  await rows.listen(chain.stdout)
  await chain.done
  return found
}

/** Returns a psql command that runs a script from stdin and stops at the first error. */
export function psqlScriptCommand(binDir: string, env: Record<string, string>): Command {
  return {
    program: join(binDir, 'psql'),
    args: ['-X', '-q', '-w', '-v', 'ON_ERROR_STOP=1', '-f', '-'],
    env,
  }
}
