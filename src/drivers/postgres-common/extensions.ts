import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import type { Preflight } from '../driver.ts'
import { type Client, withClient } from './connect.ts'
import { majorOf, programsFor } from './programs.ts'

type Finding = Preflight['findings'][number]

/**
 * Checks that the worker has the given extensions, because restores and verifications start a server from the worker's own installation.
 * Returns undefined if the worker's extensions cannot be listed.
 */
export async function extensionFinding(
  binDir: string,
  extensions: readonly string[],
  version: string,
  signal: AbortSignal,
): Promise<Finding | undefined> {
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
    next: `install ${missing.length > 1 ? 'these extensions' : 'this extension'} for PostgreSQL ${majorOf(version)} on the worker; apt-cache search postgresql-${majorOf(version)} lists them`,
  }
}

/**
 * Runs `checkExtensions` for the extensions of all databases in a cluster, as a physical backup contains them all. Returns an empty list if
 * the worker has no matching server programs.
 */
export async function clusterExtensionFindings(
  client: Client,
  { connection, binDir, version }: { connection: string; binDir: string | undefined; version: string },
  signal: AbortSignal,
): Promise<Finding[]> {
  const programs = binDir ?? (await programsFor({ version, server: true }).catch(() => undefined))
  if (programs === undefined) return []
  const namesOf = async (session: Client, sql: string) => (await session.query<{ name: string }>(sql)).rows.map(({ name }) => name)
  const extensions: string[] = []
  const unread: string[] = []
  for (const database of await namesOf(client, 'select datname as name from pg_database where datallowconn and not datistemplate'))
    await withClient(connection, { database, signal }, (other) => namesOf(other, 'select extname as name from pg_extension')).then(
      (names) => extensions.push(...names),
      () => unread.push(database),
    )
  const finding = await extensionFinding(programs, [...new Set(extensions)], version, signal)
  const unchecked = unread.length > 0 ? ` (cannot connect to check ${unread.join(', ')})` : ''
  return finding ? [{ ...finding, detail: `${finding.detail}${unchecked}` }] : []
}
