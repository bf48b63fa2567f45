/**
 * Records the settings of a PostgreSQL server that a restore depends on. They can contain secrets, such as
 * `app.jwt_secret`, so they are stored as an encrypted artifact, and must not appear in arguments, SQL text or
 * messages.
 */
import { ignoreErrorCodes } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import type { BackupJob, RestoreJob } from '../../driver-kit/job.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import {
  withClient,
  formatConnection,
  parseConnection,
  type Client,
  queryColumn,
  queryRow,
  queryRows,
} from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import { EXTENSIONS, listRecordedExtensions } from '../extensions.ts'
import { detectProvider } from './providers.ts'
import { splitNames, unquoteIdentifier } from '../../core/sql-lexer.ts'
import { isBehindPooler } from '../connection/poolers.ts'

/** Values by setting name, in the syntax of postgresql.conf and without quotes. */
export type ServerSettings = Record<string, string>

/**
 * The content of the artifact `settings`. Names are in lower case. Built-in defaults are missing, except for
 * `lc_monetary`.
 */
export interface RecordedSettings {
  /**
   * Settings that change the result of a statement, and custom parameters that no library defines. Any session can set
   * them.
   */
  session: ServerSettings
  /** The lists of preloaded libraries, and the parameters that those libraries define. */
  libraries: ServerSettings
  /** Memory settings in kB, and the limits that size the lock table. */
  sizes: Record<string, number>
  /** The name of the server's provider, if it is managed. The provider chooses most of the preloaded libraries. */
  provider?: string
  /** Describes the settings that the backup role could not read. */
  unreadable: string[]
  /**
   * The libraries in `shared_preload_libraries` that belong to an extension of the database. Undefined if that list was
   * unreadable. The manifest repeats them as `consistency.preloads`, so that a restore can check them without
   * decrypting anything.
   */
  preloads?: string[]
  /** Recorded only by logical backups. */
  database?: DatabaseProperties
}

/** The properties of a database that a restore in place brings back. */
export interface DatabaseProperties {
  owner: string
  /** -1 means unlimited. */
  connectionLimit: number
  isTemplate: boolean
  comment: string | null
  /** Null for the default privileges. `role` is null for PUBLIC. */
  grants: { role: string | null; privilege: string; isGrantable: boolean }[] | null
  /** The values of ALTER DATABASE … SET, for which `role` is null, and of ALTER ROLE … IN DATABASE … SET. */
  settings: DatabaseSetting[]
  /** The values of ALTER ROLE … SET, which apply in all databases. */
  roleSettings?: DatabaseSetting[]
}

/** A default for the sessions of a role, or of all roles if `role` is null. */
export interface DatabaseSetting {
  role: string | null
  name: string
  value: string
}

const PART = 'settings'
const PRELOAD_LISTS = ['shared_preload_libraries', 'session_preload_libraries', 'local_preload_libraries']
const SIZES = [
  'shared_buffers',
  'maintenance_work_mem',
  'work_mem',
  'temp_buffers',
  'max_locks_per_transaction',
  'max_connections',
]
/**
 * The built-in settings that decide whether a value can be loaded, or what a query returns. None of them names a file,
 * host or command.
 */
const BEHAVIOUR = [
  ...[
    'search_path',
    'default_text_search_config',
    'default_table_access_method',
    'default_toast_compression',
    'max_stack_depth',
  ],
  ...['timezone', 'timezone_abbreviations', 'datestyle', 'intervalstyle', 'lc_monetary', 'lc_numeric', 'lc_time'],
  ...[
    'extra_float_digits',
    'bytea_output',
    'xmlbinary',
    'xmloption',
    'transform_null_equals',
    'backslash_quote',
    'lo_compat_privileges',
  ],
]
/** Matches the name of a custom parameter. Holdfast's own session markers are not settings of the source. */
const CUSTOM_NAME = /^(?!holdfast\.)[a-z_][\w$]*(?:\.[a-z_][\w$]*)+$/
/** Matches a call of `current_setting` in SQL text, and captures the name. Valid in both PostgreSQL and JavaScript. */
const SETTING_CALL = String.raw`current_setting\s*\(\s*'+([\w$.]+)'`

/**
 * Query for the names that functions, constraints, defaults, indexes, views and policies pass to `current_setting`
 * (OIDs 2077 and 3294). It reads stored expressions as node trees, because `pg_get_expr` would lock their tables.
 * `bytes` is a text datum with its 4-byte header.
 */
const USED_NAMES_SQL = String.raw`select found[1] as name, null as bytes from pg_proc, regexp_matches(prosrc, $1, 'gi') found
    where oid >= ${FIRST_USER_OID} and prosrc ilike '%current_setting%'
  union select null, found[1] from (
    select conbin::text from pg_constraint union all select adbin::text from pg_attrdef
    union all select concat(indexprs, indpred) from pg_index union all select ev_action::text from pg_rewrite where oid >= ${FIRST_USER_OID}
    union all select concat(polqual, polwithcheck) from pg_policy union all select prosqlbody::text from pg_proc where oid >= ${FIRST_USER_OID}
  ) stored (tree), regexp_matches(tree, ':funcid (?:2077|3294) [^{]*\{CONST [^[}]*\[ ([0-9 ]+) \]', 'g') found
  where tree like '%:funcid 2077 %' or tree like '%:funcid 3294 %'`

interface DefinedSetting {
  name: string
  value: string
  unit: string | null
  isConfigured: boolean
  /**
   * True for the text parameters of a library's server processes, which name their hosts, databases, commands and
   * files.
   */
  isServerText: boolean
}

interface SettingsOptions {
  withDatabase?: boolean
  original?: RecordedSettings
  /** As for {@link readSettingsAccess}. */
  connection?: string
}

/**
 * Reads the settings of the server, as far as the session's role may. Takes no table locks.
 *
 * `pg_settings` does not list a custom parameter that no library defines. Such parameters are found in
 * `pg_file_settings`, which needs a privilege, and by their use in the current database or in `checks`.
 *
 * @param checks - The user-defined checks of the source.
 * @param options - `withDatabase` includes the values from ALTER DATABASE. If the server is a restored copy, `original`
 *   has the settings of its source. They replace the settings of the copy, which runs with fewer libraries and less
 *   memory.
 */
export async function readServerSettings(
  client: Client,
  checks: unknown,
  { withDatabase = false, original, connection }: SettingsOptions = {},
): Promise<RecordedSettings> {
  const recorded: RecordedSettings = { session: {}, libraries: {}, sizes: {}, unreadable: [] }
  const defined = await queryRows<DefinedSetting>(
    client,
    `select lower(name) as name, reset_val as value, unit, vartype = 'string' and context not in ('user', 'superuser') as "isServerText",
       reset_val is distinct from boot_val and (name not like '%.%' or source in ('configuration file', 'command line')) as "isConfigured"
     from pg_settings where lower(name) = any($1) or name like '%.%'`,
    [...PRELOAD_LISTS, ...SIZES, ...BEHAVIOUR],
  )
  for (const { name, value, unit, isConfigured, isServerText } of defined) {
    if (SIZES.includes(name)) recorded.sizes[name] = Number(value) * (Number.parseInt(unit ?? '', 10) || 1)
    else if (PRELOAD_LISTS.includes(name)) recorded.libraries[name] = value
    // Amounts of money can be loaded only with the dump's own format, and the target server may have another default.
    else if (name === 'lc_monetary' || (isConfigured && BEHAVIOUR.includes(name))) recorded.session[name] = value
    else if (isConfigured && !isServerText) recorded.libraries[name] = value
  }
  const definedNames = new Set(defined.map(({ name }) => name))
  const isCustom = (name: string) => CUSTOM_NAME.test(name) && !definedNames.has(name)
  const access = await readSettingsAccess(client, original ? undefined : connection)
  recorded.unreadable = access.unreadable
  recorded.provider = access.provider
  const running = recorded.libraries['shared_preload_libraries']
  if (original) {
    const { libraries, sizes, unreadable, session } = structuredClone(original)
    Object.assign(recorded, { libraries, sizes, unreadable, session: { ...recorded.session, ...session } })
  }
  // Holdfast's sessions override some settings, whose configured values are therefore only in these sources. Later rows
  // take precedence.
  const overrides = await queryRows<ConfiguredSetting>(
    client,
    `select lower(split_part(item, '=', 1)) as name, substr(item, strpos(item, '=') + 1) as value
     from pg_db_role_setting, unnest(setconfig) item
     where setrole = 0 and (setdatabase = 0 or $1 and setdatabase = (select oid from pg_database where datname = current_database()))
     order by setdatabase`,
    withDatabase,
  )
  for (const { name, value } of [...((!original && access.fileSettings) || []), ...overrides]) {
    // A dump prints amounts of money in the format of its own session.
    if (isCustom(name) || (BEHAVIOUR.includes(name) && name !== 'lc_monetary')) recorded.session[name] = value
    else if (PRELOAD_LISTS.slice(1).includes(name)) recorded.libraries[name] = value
  }
  for (const name of await listReferencedSettings(client, checks)) {
    if (!isCustom(name) || name in recorded.session) continue
    const { value } = await queryRow<{ value: string | null }>(
      client,
      'select current_setting($1, true) as value',
      name,
    ).catch((error) => {
      if ((error as { code?: string }).code !== INSUFFICIENT_PRIVILEGE) throw error
      return { value: null }
    })
    if (value) recorded.session[name] = value
  }
  return addPreloads(client, recorded, running)
}

/**
 * Sets `preloads`, if the list of preloaded libraries is known.
 *
 * @param running - The list of the connected server. A restored copy also preloads the libraries of the extensions that
 *   its replay has created. They are added to the recorded list, which is older.
 */
async function addPreloads(client: Client, recorded: RecordedSettings, running?: string): Promise<RecordedSettings> {
  const shared = recorded.libraries['shared_preload_libraries']
  if (shared === undefined) return recorded
  const isListed = (list: string | undefined, name: string) => splitLibraryList(list).map(toLibraryName).includes(name)
  const preloads = (await queryColumn(client, 'select extname::text from pg_extension'))
    .map((name) => EXTENSIONS[name]?.preload ?? name)
    .filter((name) => isListed(shared, name) || isListed(running, name))
  const list = [shared, ...preloads.filter((name) => !isListed(shared, name))].filter(Boolean).join()
  return { ...recorded, libraries: { ...recorded.libraries, shared_preload_libraries: list }, preloads }
}

const INSUFFICIENT_PRIVILEGE = '42501'

async function listReferencedSettings(client: Client, checks: unknown): Promise<Set<string>> {
  const rows = await queryRows<{ name: string | null; bytes: string | null }>(client, USED_NAMES_SQL, SETTING_CALL)
  const inDatabase = rows.map(
    ({ name, bytes }) => name ?? String.fromCharCode(...(bytes ?? '').split(' ').slice(4, 200).map(Number)),
  )
  const inChecks = Array.from(
    JSON.stringify(checks ?? []).matchAll(new RegExp(SETTING_CALL, 'gi')),
    ([, name = '']) => name,
  )
  return new Set([...inDatabase, ...inChecks].map((name) => name.toLowerCase()))
}

/**
 * Describes the settings that the session's role cannot read (`unreadable`), and returns the statements that would
 * allow it (`grants`). The configuration files of a managed server do not count, because they are the provider's and no
 * customer can grant access to them.
 *
 * @param connection - The session's connection string. The files are the same in all databases, but a grant holds in
 *   only one. With this parameter, a grant in the database `postgres` serves them all.
 */
export async function readSettingsAccess(client: Client, connection?: string) {
  const provider = (await detectProvider(client))?.name
  const { role, canReadAll, canUsePostgres } = await queryRow<{
    role: string
    canReadAll: boolean
    canUsePostgres: boolean
  }>(
    client,
    `select quote_ident(current_user) as role, pg_has_role('pg_read_all_settings', 'usage') as "canReadAll",
       exists (select from pg_database d where datname = 'postgres' and datname <> current_database() and datallowconn
         and has_database_privilege(d.oid, 'connect')) as "canUsePostgres"`,
  )
  let fileSettings = canReadAll ? await readFileSettings(client) : undefined
  // Behind a pooler, that name can lead to another server.
  if (!fileSettings && canReadAll && canUsePostgres && !provider && connection && !isBehindPooler(connection))
    fileSettings = await withClient(
      formatConnection(parseConnection(connection), { dbname: 'postgres' }),
      {},
      readFileSettings,
    ).catch(() => undefined)

  const libraries = canReadAll ? [] : ['the preloaded libraries']
  const custom = provider || fileSettings ? [] : ['custom parameters that no definition or check names']
  const onFiles = provider ? [] : ['select on pg_file_settings', 'execute on function pg_show_all_file_settings()']
  const grants = ['pg_read_all_settings', ...onFiles].map((grant) => `grant ${grant} to ${role}`).join('; ')
  return { provider, fileSettings, unreadable: [...libraries, ...custom], grants }
}

type ConfiguredSetting = { name: string; value: string }

/** Returns the entries of the configuration files in their order, or undefined if the role may not read them. */
async function readFileSettings(client: Client): Promise<ConfiguredSetting[] | undefined> {
  const [isAllowed] = await queryColumn<boolean>(
    client,
    `select has_table_privilege('pg_file_settings', 'select') and has_function_privilege('pg_show_all_file_settings()', 'execute')`,
  )
  const sql = 'select lower(name) as name, setting as value from pg_file_settings where error is null order by seqno'
  return isAllowed ? queryRows<ConfiguredSetting>(client, sql) : undefined
}

/** Stores the settings as an artifact of a backup. */
export const storeSettings = (
  { sink }: Pick<BackupJob<unknown>, 'sink'>,
  settings: RecordedSettings,
): Promise<Artifact> =>
  sink.storeBytes({
    part: PART,
    role: PART,
    required: true,
    bytes: Buffer.from(`${JSON.stringify(settings, null, 2)}\n`),
  })

/**
 * Returns the settings of a recovery point. They are empty for an imported backup. They are also empty if the artifact
 * is archived or its key is missing, because a restore from a pgBackRest repository may need no other artifact.
 */
export async function readRecordedSettings(
  job: Pick<RestoreJob<unknown>, 'manifest' | 'artifacts'>,
): Promise<RecordedSettings> {
  const isStored = job.manifest.artifacts.some(({ part }) => part === PART)
  const text =
    isStored &&
    (await readPart(job.manifest, job.artifacts, PART).catch(ignoreErrorCodes('POINT_ARCHIVED', 'KEY_MISSING')))
  return text ? JSON.parse(text) : { session: {}, libraries: {}, sizes: {}, unreadable: [] }
}

/** Splits a setting such as `shared_preload_libraries` into its entries, without quotes. */
export const splitLibraryList = (list = ''): string[] =>
  splitNames(list)
    .map(unquoteIdentifier)
    // ALTER SYSTEM stores an empty list as one empty entry.
    .filter((entry) => entry !== '')

/** Returns the name of a library without its folder and suffix, such as `age` for `$libdir/plugins/age.so`. */
export const toLibraryName = (entry: string): string => entry.replace(/^.*\/|\.so$/g, '')

/**
 * Returns the libraries that a server must preload for the extensions of a recovery point. If the source's list is
 * unknown, relies on `EXTENSIONS`. pg_stat_statements does not count then, because it can be created without its
 * library.
 */
export function listRequiredLibraries({ consistency, versions }: Pick<Manifest, 'consistency' | 'versions'>): string[] {
  const known = listRecordedExtensions({ versions }).flatMap(({ preload }) => preload ?? [])
  return (consistency as { preloads?: string[] }).preloads ?? known.filter((name) => name !== 'pg_stat_statements')
}

/** Formats settings as the lines of a PostgreSQL configuration file. */
export const formatSettings = (settings: ServerSettings): string =>
  Object.entries(settings)
    .map(
      ([name, value]) =>
        `${name} = '${value.replaceAll('\\', '\\\\').replaceAll("'", "''").replaceAll('\n', '\\n')}'\n`,
    )
    .join('')
