/**
 * Builds the psql script that loads a lens (projector schema) from its dump, and computes table digests from psql's
 * output.
 */
import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors } from '../../../core/errors.ts'
import type { DatabaseContent } from '../../../core/records/schemas.ts'
import { prepareConnection, withClient } from '../../../postgres/connection/client.ts'
import { RowDigest } from '../../../postgres/verify/row-digest.ts'
import { longRunningEnvironment } from '../../../postgres/connection/session-settings.ts'
import { startChain } from '../../../util/process/pipeline.ts'
import { sqlPattern } from '../../../core/sql-lexer.ts'

/** Controls how the rows and sequences of a dump are loaded. Each method returns SQL. */
export interface CopyHooks {
  /**
   * Returns the name of the table into which COPY loads the dumped rows of `table`: either `table` itself or a
   * temporary table.
   */
  into(table: string): string
  /** Statements to run before the COPY. */
  before(table: string): string
  /** Statements to run after the COPY. `columns` is its column list in parentheses. */
  after(table: string, columns: string): string
  /** Returns the statement that sets the value of a sequence at the end of the load. `name` is a string literal. */
  sequence(name: string, value: string, called: string): string
}

const COPY = sqlPattern(/^COPY (<qualified>|\S+) (?:(\((?:<quoted>|[\w, ])*\)) )?FROM stdin;$/)
const SEQUENCE = sqlPattern(/^SELECT pg_catalog\.setval\((<string>), (-?\d+), (true|false)\);$/)
const ENCODING = /^SET client_encoding = '[A-Za-z0-9_]+';$/
const NEWLINE = 10

/**
 * Converts a dump to load statements. Only the client encoding, the rows of `expected` tables and sequence values are
 * used, so no other SQL in the dump is ever run. Sequences are set last, because a rollback does not undo `setval`.
 *
 * @throws INTEGRITY if the dump has rows of an unexpected table or is truncated.
 */
export async function* generateCopyStatements(
  part: Readable,
  expected: readonly string[],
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
      if (!expected.includes(table))
        throw errors.integrity(`the dump has rows of ${table}, which the manifest does not list`, { object: table })
      yield `${hooks.before(table)}\ncopy ${hooks.into(table)} ${columns} from stdin;\n`
      copying = { table, columns }
    }
    const [, name, value, called] = SEQUENCE.exec(text) ?? []
    if (name !== undefined) sequences.push(hooks.sequence(name, value ?? '', called ?? ''))
  }
  if (copying)
    throw errors.integrity(`the dump is truncated within the rows of ${copying.table}`, { object: copying.table })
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

/**
 * Computes the row count and digest of a table in a running psql session. The generator yields the psql commands that
 * print the table's rows, and returns the count and digest of the printed rows. `columns` is a list such as
 * `(id, name)`, or empty for all columns.
 */
type TableDigester = (table: string, columns: string) => AsyncGenerator<string, TableDigest>

/**
 * Runs a generated script in psql and stops at the first error. The script can compute table digests inside its own
 * transaction.
 */
export async function runPsqlScript(
  { binDir, connection, signal }: { binDir: string; connection: string; signal: AbortSignal },
  generate: (digestTable: TableDigester) => AsyncGenerator<string | Buffer>,
): Promise<void> {
  // A random end marker cannot collide with a row.
  const marker = randomUUID()
  const markerLine = Buffer.from(`${marker}\n`)
  let pending = Promise.withResolvers<TableDigest>()
  const script = generate(async function* (table, columns) {
    pending = Promise.withResolvers()
    yield `\\o\ncopy ${table} ${columns} to stdout;\ncopy (select '${marker}') to stdout;\n\\o /dev/null\n`
    return await pending.promise
  })
  const env = await withClient(connection, {}, async (client) =>
    longRunningEnvironment(client, await prepareConnection(connection)),
  )
  const psql = {
    program: join(binDir, 'psql'),
    args: ['-Xqw', '--set=ON_ERROR_STOP=1', '--output=/dev/null', '--file=-'],
    env,
  }
  const chain = startChain([psql], { stdin: Readable.from(script, { objectMode: false }), signal })
  let digest = new RowDigest()
  for await (const line of splitLines(chain.stdout)) {
    if (line.equals(markerLine)) {
      pending.resolve({ rows: digest.rows, digest: digest.digest() })
      digest = new RowDigest()
    } else digest.updateFrom(line)
  }
  await chain.done
}
