/** Preflight checks shared by the PostgreSQL drivers: collation versions, and extensions that are missing on the worker. */
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../process/run.ts'
import type { PreflightResult } from '../drivers/job.ts'
import { type Client, withClient } from './client.ts'
import { parseMajorVersion, findBinDir } from './programs.ts'

/**
 * Compares the recorded collation versions with the versions installed on the server. After a version change, indexes on text may be in the
 * wrong order: queries then miss rows and unique indexes accept duplicates, without any error.
 *
 * Covers the default collation of every database (recorded since PostgreSQL 15) and the collations that indexes of the current database
 * use.
 */
export async function checkCollations(client: Client): Promise<PreflightResult['checks'][number]> {
  const noted = await client.query(`select from pg_attribute where attrelid = 'pg_database'::regclass and attname = 'datcollversion'`)
  const databases = `select format('database %I', datname), 'collation version', datcollversion, pg_database_collation_actual_version(oid)
    from pg_database where datallowconn union all`
  const { rows } = await client.query<{ what: string; version: string; made: string; here: string }>(
    `select * from (${noted.rowCount ? databases : ''}
       select format('collation %I.%I', nspname, collname), 'version', collversion, pg_collation_actual_version(c.oid)
       from pg_collation c join pg_namespace n on n.oid = collnamespace
       where c.oid in (select attcollation from pg_attribute join pg_class i on i.oid = attrelid where relkind = 'i' and i.oid >= 16384)
     ) as collations (what, version, made, here) where made <> here order by 1`,
  )
  const base = { name: 'collations', required: false, ok: rows.length === 0 }
  if (base.ok) return { ...base, detail: 'indexes on text were made with the collation versions of this machine' }
  const changed = rows.map(({ what, made, here }) => `${what} has ${made}, and the machine ${here}`)
  return {
    ...base,
    detail: `indexes on text may be in the wrong order, so that queries miss rows: the collation version changed (${changed.join('; ')})`,
    next: `in each of these databases run: reindex database; ${rows.map(({ what, version }) => `alter ${what} refresh ${version};`).join(' ')}`,
  }
}

/** Runs `checkCollations` on a restored instance, which may be on a different machine than the source. Returns a failure as a warning. */
export async function listCollationWarnings(client: Client): Promise<string[]> {
  const { ok, detail, next } = await checkCollations(client)
  return ok ? [] : [`${detail}. To mend it, ${next}`]
}

type PreflightCheck = PreflightResult['checks'][number]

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
  const check = await checkExtensions(programs, [...new Set(extensions)], version, signal)
  const unchecked = unread.length > 0 ? ` (cannot connect to check ${unread.join(', ')})` : ''
  return check ? [{ ...check, detail: `${check.detail}${unchecked}` }] : []
}
