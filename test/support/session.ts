/**
 * PostgreSQL sessions with the database's default search path, as an application has. Holdfast's own sessions need
 * schema-qualified names.
 */
import * as own from '../../src/postgres/connection/client.ts'

export * from '../../src/postgres/connection/client.ts'

export async function connect(connection: string, options?: own.ConnectOptions): Promise<own.Client> {
  const client = await own.connect(connection, options)
  await client.query('reset search_path')
  return client
}

export async function withClient<T>(
  connection: string,
  options: own.ConnectOptions,
  use: (client: own.Client) => Promise<T>,
): Promise<T> {
  return own.withClient(connection, options, async (client) => {
    await client.query('reset search_path')
    return use(client)
  })
}
