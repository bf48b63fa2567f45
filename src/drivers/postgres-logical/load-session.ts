/** Holdfast's own sessions in a database that is being restored. */
import { type Client, withClient } from '../postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS } from '../postgres-common/session.ts'
import { type Entry, sqlNameOf } from './archive-head.ts'

export interface Place {
  connection: string
  database: string
  signal?: AbortSignal
}

/** The session may write, whatever the restored settings and event triggers say. */
export function withLoadSession<T>({ connection, database, signal }: Place, use: (client: Client) => Promise<T>): Promise<T> {
  return withClient(connection, { database, ...(signal && { signal }) }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    return use(client)
  })
}

/** Not the rows that an extension brought with it. */
const loadedRows = (entry: Entry): string => `from only ${sqlNameOf(entry)} where xmin not in (select xmin from pg_extension)`

export const isEmpty = async (client: Client, entry: Entry): Promise<boolean> =>
  (await client.query(`select ${loadedRows(entry)} limit 1`)).rowCount === 0

export async function deleteRows(client: Client, entry: Entry): Promise<void> {
  await client.query(`delete ${loadedRows(entry)}`)
}
