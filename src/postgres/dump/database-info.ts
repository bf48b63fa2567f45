/**
 * Reads the database properties that a dump and a restore need, and converts them to and from manifest fields. Also
 * selects the PostgreSQL programs that can restore a dump.
 */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest, TimelinePosition } from '../../core/records/schemas.ts'
import { type Client, queryRow } from '../connection/client.ts'
import { findBinDir, parseMajorVersion, readProgramVersion, readServerVersion } from '../programs.ts'
import type { DumpSelection } from '../backup/table-selection.ts'
import { quoteIdentifier, quoteLiteral } from '../sql/quote.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'

/** The database properties that the manifest records for a restore. */
export interface RecordedDatabase {
  name: string
  owner: string
  encoding: string
  collate: string
  ctype: string
  /** Locale provider: `c` for libc, `i` for ICU, `b` for builtin. */
  provider: string
  /** Locale of the ICU or builtin provider. */
  icuLocale: string | null
  icuRules?: string | null
  /** The search path that is set on the database, if any. */
  searchPath?: string | null
  /** Missing for an imported dump. */
  hasSubscriptions?: boolean
  bytes: number
  /** The superuser that initdb created, which owns the system objects. */
  bootstrapRole: string
  roles: string[]
  /** The roles that own an object. Recorded only for an imported dump, which may have no table of contents. */
  owners?: string[]
}

/** The properties of a live database, its server and the session's role. */
export interface DatabaseInfo extends RecordedDatabase {
  oid: number
  /** Version of the collation library. A different version may sort text differently and so invalidate indexes. */
  collationVersion: string | null
  superuser: boolean
  replica: boolean
  version: string
  versionNumber: number
  systemId: string | null
  timeline: number | null
  extensions: Record<string, string>
}

/** Reads the properties of the current database in one query. Needs only the CONNECT privilege. */
export function readDatabaseInfo(on: Client | string): Promise<DatabaseInfo> {
  return queryRow(
    on,
    `select d.datname as name, d.oid, pg_get_userbyid(d.datdba) as owner, pg_encoding_to_char(d.encoding) as encoding, d.datcollate as collate, d.datctype as ctype,
       coalesce(to_jsonb(d) ->> 'datlocprovider', 'c') as provider, coalesce(to_jsonb(d) ->> 'daticulocale', to_jsonb(d) ->> 'datlocale') as "icuLocale", to_jsonb(d) ->> 'daticurules' as "icuRules",
       to_jsonb(d) ->> 'datcollversion' as "collationVersion", pg_database_size(d.oid)::float8 as bytes,
       (select substr(setting, length('search_path=') + 1) from pg_db_role_setting, unnest(setconfig) setting
         where setdatabase = d.oid and setrole = 0 and starts_with(setting, 'search_path=')) as "searchPath",
       exists (select from pg_subscription where subdbid = d.oid) as "hasSubscriptions",
       pg_get_userbyid(10) as "bootstrapRole", current_setting('is_superuser') = 'on' as superuser, pg_is_in_recovery() as replica,
       current_setting('server_version') as version, current_setting('server_version_num')::int as "versionNumber",
       case when has_function_privilege('pg_control_system()', 'execute') then (select system_identifier::text from pg_control_system()) end as "systemId",
       case when has_function_privilege('pg_control_checkpoint()', 'execute') then (select timeline_id from pg_control_checkpoint()) end as timeline,
       array(select rolname::text from pg_roles where rolname !~ '^pg_' order by 1) as roles,
       (select coalesce(jsonb_object_agg(extname, extversion), '{}') from pg_extension) as extensions
     from pg_database d where d.datname = current_database()`,
  )
}

/**
 * Returns the manifest fields that locate a dump in the history of its server. `lsn` is the position of the snapshot.
 */
export const toHistoryFields = (
  { systemId, timeline, name, oid }: DatabaseInfo,
  position: TimelinePosition | undefined,
  lsn: string,
) => ({
  systemId: systemId ?? undefined,
  databaseOids: [{ name, oid }],
  timeline: position?.timeline ?? timeline ?? undefined,
  position: position && !position.isStandby ? { ...position, lsn } : position,
})

/** The fields that this driver adds to the manifest's `consistency`. */
export interface RecordedSource {
  database: RecordedDatabase
  /** The names that were passed to pg_dump. */
  selection: DumpSelection
  /**
   * The entries that a restore skips, because they depend on an object outside the selection. `describeEntry` returns
   * their names.
   */
  unrestorable?: string[]
  /**
   * The entries that need an extension which only the source's provider can install, named like `unrestorable`. A
   * restore on the worker skips them, and no verification compares them.
   */
  providerOnly?: string[]
  /** The result of `digestColumns` for the dumped tables. Missing for an imported dump. */
  columns?: Record<string, string[]>
}

export function toRecordedDatabase(info: DatabaseInfo): RecordedDatabase {
  const {
    name,
    owner,
    encoding,
    collate,
    ctype,
    provider,
    icuLocale,
    icuRules,
    searchPath,
    bytes,
    bootstrapRole,
    roles,
    hasSubscriptions,
  } = info
  return {
    name,
    owner,
    encoding,
    collate,
    ctype,
    provider,
    icuLocale,
    icuRules,
    searchPath,
    bytes,
    bootstrapRole,
    roles,
    hasSubscriptions,
  }
}

/**
 * Returns the database properties and table selection of a recovery point.
 *
 * @throws INTEGRITY if the manifest lacks them.
 */
export function readRecordedSource(manifest: Manifest): RecordedSource {
  const { database, selection, unrestorable, providerOnly, columns } = manifest.consistency as Partial<RecordedSource>
  const object = `${manifest.source}/${manifest.id}`
  if (!database?.name || !selection)
    throw errors.integrity(`the manifest of ${object} does not describe its database`, { object })
  return { database, selection, unrestorable, providerOnly, columns }
}

/**
 * Returns a CREATE DATABASE statement with the source's encoding and locale, for a server with the given
 * `server_version_num`.
 */
export function createDatabaseSql(name: string, database: RecordedDatabase, versionNumber: number): string {
  const { encoding, collate, ctype, provider, icuLocale, icuRules } = database
  const libc = `create database ${quoteIdentifier(name)} template template0 encoding ${quoteLiteral(encoding)} lc_collate ${quoteLiteral(collate)} lc_ctype ${quoteLiteral(ctype)}`
  if (versionNumber < 150_000) return libc
  // Always name the provider, or the database would inherit it from template0.
  if (provider === 'c') return `${libc} locale_provider libc`
  if (provider === 'b') return `${libc} locale_provider builtin builtin_locale ${quoteLiteral(icuLocale ?? 'C')}`
  return `${libc} locale_provider icu icu_locale ${quoteLiteral(icuLocale ?? '')}${icuRules ? ` icu_rules ${quoteLiteral(icuRules)}` : ''}`
}

/**
 * Returns the bin directory that can read the dump and start a server. Uses the versions in the manifest, because the
 * source may be down.
 */
export const findRestoreBinDir = async ({ config, manifest: { versions } }: ProgramQuery): Promise<string> =>
  config.binDir ??
  findBinDir({ version: newestVersion(versions['postgresql'], versions['pg_dump']), newer: true, server: true })

/**
 * Returns the bin directory that can load the dump into the live server. The source's `binDir` may be too old for
 * another server.
 */
export async function findLoadBinDir({
  config,
  connection,
  manifest,
  options,
}: ProgramQuery & Pick<RestoreJob<unknown>, 'options'>) {
  if (config.binDir && !options.server) return config.binDir
  const version = newestVersion(await readServerVersion(connection), manifest.versions['pg_dump'])
  const configured = config.binDir && (await readProgramVersion(join(config.binDir, 'pg_restore')))
  const isNewEnough = configured && parseMajorVersion(configured) >= parseMajorVersion(version ?? '0')
  return (isNewEnough && config.binDir) || findBinDir({ version, newer: true })
}

type ProgramQuery = Pick<RestoreJob<{ binDir?: string }>, 'config' | 'connection' | 'manifest'>

/** Returns the highest of the given PostgreSQL versions. pg_restore cannot read an archive from a newer version. */
function newestVersion(...versions: (string | undefined)[]): string | undefined {
  return versions
    .filter((version) => version !== undefined)
    .toSorted((a, b) => parseMajorVersion(b) - parseMajorVersion(a))[0]
}
