/**
 * Reads passwords from libpq's password file.
 *
 * @see https://www.postgresql.org/docs/18/libpq-pgpass.html
 */
import { readFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { getHomeDir } from '../../util/process/command.ts'
import type { ConnectionParams } from './connection-parameters.ts'
import { throwUnreadable } from './tls-options.ts'

/** Returns the password of the connection, or else the password in the first matching line of its password file. */
export async function findPassword(params: ConnectionParams): Promise<string | undefined> {
  if (params['password'] !== undefined) return params['password']
  const path = params['passfile'] || (await findDefaultFile(params))
  if (!path) return undefined
  const { PGPORT = '5432', PGUSER, USER = '', PGDATABASE } = process.env
  const {
    hostaddr,
    host = hostaddr ?? 'localhost',
    port = PGPORT,
    user = PGUSER ?? USER,
    dbname = PGDATABASE ?? user,
  } = params
  const expected = [host, port, dbname, user]
  for (const line of (await readFile(path, 'utf8').catch(throwUnreadable('passfile', path))).split('\n')) {
    const fields = [...line.matchAll(/((?:[^:\\]|\\.)*)(?::|$)/g)].map((found) =>
      (found[1] ?? '').replace(/\\(.)/g, '$1'),
    )
    if (!line.startsWith('#') && expected.every((value, index) => fields[index] === '*' || fields[index] === value))
      return fields[4]
  }
  return undefined
}

/**
 * node-postgres reads the default file itself, but searches it for the address that it connects to, which may not be
 * the host.
 */
async function findDefaultFile({ hostaddr, holdfast_ssh }: ConnectionParams): Promise<string | undefined> {
  if (process.env['PGPASSWORD'] || !(hostaddr || holdfast_ssh)) return undefined
  const path = process.env['PGPASSFILE'] || join(getHomeDir(), '.pgpass')
  // libpq ignores a file that other users can access.
  const stats = await stat(path).catch(() => undefined)
  return stats?.isFile() && (stats.mode & 0o077) === 0 ? path : undefined
}
