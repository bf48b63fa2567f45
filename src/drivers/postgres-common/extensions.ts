import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import type { PreflightResult } from '../driver.ts'
import { type Client, withClient } from './connect.ts'
import { parseMajorVersion, findBinDir } from './programs.ts'

type PreflightCheck = PreflightResult['findings'][number]

/**
 * Checks that the worker has the given extensions, because restores and verifications start a server from the worker's own installation.
 * Returns undefined if the worker's extensions cannot be listed.
 */
export async function checkExtensions(
  binDir: string,
  extensions: readonly string[],
  version: string,
  signal: AbortSignal,
): Promise<PreflightCheck | undefined> {
  const shared = await run({ program: join(binDir, 'pg_config'), args: ['--sharedir'] }, { signal }).catch(() => undefined)
  const files = shared && (await readdir(join(shared.stdout.trim(), 'extension')).catch(() => undefined))
  if (!files) return undefined
  const missing = extensions.filter((name) => !files.includes(`${name}.control`))
  return {
    name: 'extensions',
    ok: missing.length === 0,
    required: false,
    detail:
      missing.length === 0
        ? 'the worker has all extensions of the database'
        : `the worker does not have ${missing.join(', ')}: a restore here lacks what needs ${missing.length > 1 ? 'them' : 'it'}`,
    next: `install ${missing.length > 1 ? 'these extensions' : 'this extension'} for PostgreSQL ${parseMajorVersion(version)} on the worker; apt-cache search postgresql-${parseMajorVersion(version)} lists them`,
  }
}

/**
 * Runs `checkExtensions` for the extensions of all databases in a cluster, as a physical backup contains them all. Returns an empty list if
 * the worker has no matching server programs.
 */
export async function checkClusterExtensions(
  client: Client,
  { connection, binDir, version }: { connection: string; binDir: string | undefined; version: string },
  signal: AbortSignal,
): Promise<PreflightCheck[]> {
  const programs = binDir ?? (await findBinDir({ version, server: true }).catch(() => undefined))
  if (programs === undefined) return []
  const namesOf = async (session: Client, sql: string) => (await session.query<{ name: string }>(sql)).rows.map(({ name }) => name)
  const extensions: string[] = []
  const unread: string[] = []
  for (const database of await namesOf(client, 'select datname as name from pg_database where datallowconn and not datistemplate'))
    await withClient(connection, { database, signal }, (other) => namesOf(other, 'select extname as name from pg_extension')).then(
      (names) => extensions.push(...names),
      () => unread.push(database),
    )
  const finding = await checkExtensions(programs, [...new Set(extensions)], version, signal)
  const unchecked = unread.length > 0 ? ` (cannot connect to check ${unread.join(', ')})` : ''
  return finding ? [{ ...finding, detail: `${finding.detail}${unchecked}` }] : []
}
