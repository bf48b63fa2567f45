import { HoldfastError } from '../../core/errors.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS } from '../postgres-common/session.ts'
import { type TocEntry, qualifiedEntryName } from './archive-head.ts'

export interface LoadTarget {
  connection: string
  database: string
  signal: AbortSignal
}

/**
 * Runs `use` with a session that can write regardless of restored settings and event triggers.
 *
 * Callers treat a failed statement as a rejected object, so the connection is checked afterwards.
 *
 * @throws SOURCE_UNREACHABLE if the connection was lost, or the abort reason if the signal was aborted.
 */
export function withLoadSession<T>(target: LoadTarget, use: (client: Client) => Promise<T>): Promise<T> {
  const { connection, database, signal } = target
  return withClient(connection, { database, signal }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    return use(client).finally(() => requireConnected(client, target))
  })
}

async function requireConnected(client: Client, { database, signal }: LoadTarget): Promise<void> {
  await client.query('select').catch((cause: unknown) => {
    signal.throwIfAborted()
    throw new HoldfastError('SOURCE_UNREACHABLE', `Lost the connection to database ${database} while restoring it`, {
      object: database,
      cause,
      next: 'look for the reason in the log of the server, then restore again',
    })
  })
}

/** SQL `from` clause for the loaded rows of a table. It excludes rows that CREATE EXTENSION inserted. */
const loadedRowsClause = (entry: TocEntry): string =>
  `from only ${qualifiedEntryName(entry)} where xmin not in (select xmin from pg_extension)`

export const hasNoLoadedRows = async (client: Client, entry: TocEntry): Promise<boolean> =>
  (await client.query(`select ${loadedRowsClause(entry)} limit 1`)).rowCount === 0

export async function deleteLoadedRows(client: Client, entry: TocEntry): Promise<void> {
  await client.query(`delete ${loadedRowsClause(entry)}`)
}
