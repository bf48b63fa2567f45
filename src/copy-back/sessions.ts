/** The two sessions of a copy-back: one on the restored instance, one on the live database. Rows travel between them as text. */
import { randomBytes } from 'node:crypto'
import { pipeline } from 'node:stream/promises'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { type Client, formatConnection, parseConnection, withClient } from '../drivers/postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS } from '../drivers/postgres-common/session.ts'

export interface Sessions {
  restored: Client
  live: Client
}

/**
 * Both print a value alike, whatever their databases are set to. A query ends soon after its worker, and its locks with it.
 * JIT would compile each of thousands of partitions.
 */
const SETTINGS = `set timezone = 'UTC'; set intervalstyle = postgres; set extra_float_digits = 3; set bytea_output = hex; set xmloption = content;
  set lc_monetary = 'C'; set client_encoding = 'UTF8'; set jit = off;
  select set_config(name, '2000', false) from pg_settings where name = 'client_connection_check_interval'`

/** Applications queue behind a session that waits for a lock, so this one gives up early. */
export const LONGEST_WAIT = '1s'

/** The connection with a superuser's name: a restored instance trusts its private socket, and policies hide rows from other roles. */
export async function asSuperuser(connection: string): Promise<string> {
  const { rows } = await withClient(connection, {}, (client) =>
    client.query<{ user: string }>('select rolname::text as user from pg_roles where rolsuper and rolcanlogin order by oid limit 1'),
  )
  return formatConnection(parseConnection(connection), rows[0])
}

export async function withRestored<T>(connection: string, signal: AbortSignal, use: (restored: Client) => Promise<T>): Promise<T> {
  return withClient(connection, { signal }, async (client) => {
    await client.query(`${SETTINGS}; set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    return use(client)
  })
}

export async function withLive<T>(connection: string, signal: AbortSignal, use: (live: Client) => Promise<T>): Promise<T> {
  return withClient(connection, { signal, applicationName: 'holdfast copy-back', timeoutMs: 5_000 }, async (client) => {
    await client.query(`${SETTINGS}; set lock_timeout = '${LONGEST_WAIT}'; set idle_in_transaction_session_timeout = '30s'`)
    return use(client)
  })
}

/** Streams the result of a query into a table of the other session, and counts its rows. After a failure neither session can be used. */
export async function transfer(from: Client, query: string, to: Client, table: string): Promise<number> {
  const into = to.query(copyFrom(`copy ${table} from stdin`))
  await pipeline(from.query(copyTo(`copy (${query}) to stdout`)), into)
  return into.rowCount
}

/** SQL for columns of the row `t` as one text. A cast would do the same, but the owner of a table can replace a cast. */
export const asText = (columns: readonly string[]): string => `textin(record_out(row(${columns.map((name) => `t.${name}`).join(', ')})))`

/** The first column of each row. */
export async function valuesOf<T = string>(client: Client, text: string, ...values: unknown[]): Promise<T[]> {
  return (await client.query<[T]>({ text, values, rowMode: 'array' })).rows.map(([value]) => value)
}

export const countOf = async (client: Client, from: string): Promise<number> =>
  Number(await valuesOf(client, `select count(*) from ${from}`))

/** For a temporary object. */
export const uniqueName = (): string => `holdfast_${randomBytes(6).toString('hex')}`
