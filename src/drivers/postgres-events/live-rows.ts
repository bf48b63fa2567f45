import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import type { DatabaseContent } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { withClient } from '../postgres-common/connect.ts'
import { digestSettingsSql } from '../postgres-common/content.ts'
import { RowDigest } from '../postgres-common/row-digest.ts'
import { longRunningEnvironment } from '../postgres-common/session.ts'
import { splitLines } from './part-script.ts'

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
