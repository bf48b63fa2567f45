/**
 * Preflight checks shared by the PostgreSQL drivers: collation versions, and extensions that are missing on the worker.
 */
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import type { SourcePreflightCheck } from '../../driver-kit/job.ts'
import { warningCheck } from '../../driver-kit/checks.ts'
import { type Client, queryColumn, queryRows, withClient } from '../connection/client.ts'
import { findBinDir, parseMajorVersion, readProgramProperty } from '../programs.ts'
import { checkServerSettings } from '../instance/scratch-settings.ts'

/**
 * Compares the recorded collation versions with the versions installed on the server. After a version change, indexes
 * on text may be in the wrong order: queries then miss rows and unique indexes accept duplicates, without any error.
 *
 * Covers the default collation of every database (recorded since PostgreSQL 15) and the collations that indexes of the
 * current database use.
 */
export async function checkCollations(client: Client): Promise<SourcePreflightCheck> {
  const versionColumn = await client.query(
    `select from pg_attribute where attrelid = 'pg_database'::regclass and attname = 'datcollversion'`,
  )
  const databases = `select format('database %I', datname), 'collation version', datcollversion, pg_database_collation_actual_version(oid)
    from pg_database where datallowconn union all`
  const { rows } = await client.query<{ object: string; version: string; recorded: string; installed: string }>(
    `select * from (${versionColumn.rowCount ? databases : ''}
       select format('collation %I.%I', nspname, collname), 'version', collversion, pg_collation_actual_version(c.oid)
       from pg_collation c join pg_namespace n on n.oid = collnamespace
       where c.oid in (select attcollation from pg_attribute join pg_class i on i.oid = attrelid where relkind = 'i' and i.oid >= 16384)
     ) as collations (object, version, recorded, installed) where recorded <> installed order by 1`,
  )
  if (rows.length === 0) return warningCheck('collations', true, 'text indexes match the installed collation versions')
  const changed = rows
    .map(({ object, recorded, installed }) => `${object} has ${recorded}, but ${installed} is installed`)
    .join('; ')
  const refresh = rows.map(({ object, version }) => `alter ${object} refresh ${version};`).join(' ')
  const detail = `indexes on text may be in the wrong order, so that queries miss rows: the collation version changed (${changed})`
  return warningCheck('collations', false, detail, `in each of these databases run: reindex database; ${refresh}`)
}

/**
 * Returns a warning if a restored instance has other collation versions than its indexes were built with. This can
 * happen if the instance runs on a different machine than the source.
 */
export async function listCollationWarnings(client: Client): Promise<string[]> {
  const { ok, detail, next } = await checkCollations(client)
  return ok ? [] : [`${detail}. To fix this, ${next}`]
}

/**
 * Returns the sorted names of the extensions that the installation in `binDir` has, or undefined if they cannot be
 * listed.
 */
export async function listInstalledExtensions(binDir: string, signal?: AbortSignal): Promise<string[] | undefined> {
  const shared = await readProgramProperty(join(binDir, 'pg_config'), '--sharedir', signal).catch(() => undefined)
  const files = shared && (await readdir(join(shared.trim(), 'extension')).catch(() => undefined))
  // The control files of single versions have `--` in their names.
  return files ? files.flatMap((file) => /^(?!.*--)(.+)\.control$/.exec(file)?.[1] ?? []).sort() : undefined
}

/**
 * Returns the entries of `extensions` that the installation in `binDir` lacks, or undefined if its extensions cannot be
 * listed.
 */
export async function listMissingExtensions(binDir: string, extensions: readonly string[], signal: AbortSignal) {
  const installed = await listInstalledExtensions(binDir, signal)
  return installed && extensions.filter((name) => !installed.includes(name))
}

/**
 * Checks that the given PostgreSQL extensions are installed on the worker, which needs them to restore or verify a
 * backup. Returns undefined if the installed extensions cannot be listed.
 */
export async function checkExtensions(
  binDir: string,
  extensions: readonly string[],
  version: string,
  signal: AbortSignal,
): Promise<SourcePreflightCheck | undefined> {
  const missing = await listMissingExtensions(binDir, extensions, signal)
  if (!missing) return undefined
  const [pronoun, noun] = missing.length > 1 ? ['them', 'these extensions'] : ['it', 'this extension']
  const major = parseMajorVersion(version)
  const detail =
    missing.length === 0
      ? 'the worker has all extensions of the database'
      : `the worker does not have ${missing.join(', ')}: objects that need ${pronoun} cannot be restored here`
  const next = `install ${noun} for PostgreSQL ${major} on the worker; apt-cache search postgresql-${major} lists them`
  return warningCheck('extensions', missing.length === 0, detail, next)
}

interface ClusterExtensions {
  /** The version of each extension, by name. If databases have different versions, one of them. */
  versions: Record<string, string>
  /** The databases whose extensions could not be read. */
  unreachable: string[]
}

/** Reads the extensions of all databases of a cluster, except templates. Opens one additional session at a time. */
export async function readClusterExtensions(
  client: Client,
  connection: string,
  signal: AbortSignal,
): Promise<ClusterExtensions> {
  const found: ClusterExtensions = { versions: {}, unreachable: [] }
  const read = (session: Client) =>
    queryRows<{ name: string; version: string }>(
      session,
      'select extname as name, extversion as version from pg_extension',
    )
  for (const database of await queryColumn(
    client,
    'select datname from pg_database where datallowconn and not datistemplate order by 1',
  ))
    try {
      for (const { name, version } of await withClient(connection, { database, signal }, read))
        found.versions[name] = version
    } catch {
      found.unreachable.push(database)
    }
  return found
}

/**
 * Checks that the worker has every PostgreSQL extension and preloaded library that the cluster uses. Checks only the
 * access to the settings if the cluster's PostgreSQL version is not installed on the worker.
 */
export async function checkClusterExtensions(
  client: Client,
  { versions, unreachable }: ClusterExtensions,
  { binDir, version }: { binDir: string | undefined; version: string },
  signal: AbortSignal,
): Promise<SourcePreflightCheck[]> {
  const programs = binDir ?? (await findBinDir({ version, server: true }).catch(() => undefined))
  const settings = await checkServerSettings(client, programs)
  if (programs === undefined) return settings
  const check = await checkExtensions(programs, Object.keys(versions), version, signal)
  const unchecked = unreachable.length > 0 ? ` (cannot connect to check ${unreachable.join(', ')})` : ''
  return [...(check ? [{ ...check, detail: `${check.detail}${unchecked}` }] : []), ...settings]
}
