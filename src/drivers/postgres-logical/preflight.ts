/** Read-only checks that a source can be dumped, and that the dump can be restored in full. */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { type Client, queryColumn, queryRow, queryValue, withClient } from '../../postgres/connection/client.ts'
import { checkCollations, checkExtensions } from '../../postgres/backup/collations-and-extensions.ts'
import { checkConnectionLimits } from '../../postgres/backup/connection-limit.ts'
import { checkDumpLosses } from '../../postgres/backup/dump-losses.ts'
import { mergeDumpSettings } from '../../postgres/extensions.ts'
import { isBehindPooler } from '../../postgres/connection/poolers.ts'
import {
  parseMajorVersion,
  parseMinorVersion,
  readProgramVersion,
  resolveDumpPrograms,
} from '../../postgres/programs.ts'
import { checkServerSettings } from '../../postgres/instance/scratch-settings.ts'
import {
  listRelations,
  type Relation,
  schemaCondition,
  selectionCondition,
} from '../../postgres/backup/table-selection.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import type { Job, PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { noteCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { listParts, type LogicalSourceConfig } from '../../postgres/dump-config.ts'
import { type DatabaseInfo, readDatabaseInfo } from '../../postgres/dump/database-info.ts'
import { findProviderExtensions } from '../../postgres/dump/provider-extensions.ts'
import { isSelected, resolveSelection } from '../../postgres/dump/resolve-selection.ts'

/**
 * Runs the preflight checks of a logical backup: the configured dump parts, table selection, privileges, extensions and
 * collations. Also returns the versions and a size estimate in bytes.
 *
 * @throws VERSION_UNFIT if pg_dump has an older major version than the server.
 */
export async function preflightDatabase({
  config,
  connection,
  signal,
  onProgress,
}: Job<LogicalSourceConfig>): Promise<PreflightResult> {
  onProgress({ phase: 'preflight' })
  return withClient(connection, {}, async (client) => {
    const { binDir } = await resolveDumpPrograms(config, client)
    const dump = await readProgramVersion(join(binDir, 'pg_dump'), signal)
    await client.query('set lock_timeout = 10000')
    const info = await readDatabaseInfo(client)
    const major = parseMajorVersion(info.version)
    if (parseMajorVersion(dump) < major)
      throw errors.versionUnfit(
        `Cannot back up a server of version ${info.version} with pg_dump ${dump} in ${binDir}: it is too old`,
        {
          object: binDir,
          next: `remove binDir from the source: Holdfast then finds the programs of PostgreSQL ${major} itself`,
        },
      )
    const selection = await checkSelection(client, config)
    const relations = (await listSelectedRelations(client, config, selection?.ok)).filter(
      ({ isExtensionMember }) => !isExtensionMember,
    )
    const tables = relations.filter(({ kind }) => kind === 'table').map(({ oid }) => oid)
    const skipped = await findProviderExtensions(client, { config, binDir, tables, signal })
    const needed = Object.keys(info.extensions).filter((name) => !skipped.names.includes(name))
    const checks = [
      await checkMinorRelease(client, dump, info),
      selection,
      await checkGrants(client, relations),
      await checkLargeObjects(client, info),
      // One session has the snapshot, one watches the locks, and one is pg_dump's. An event store has a second dump.
      await checkConnectionLimits(client, config.events ? 4 : 3),
      await checkExtensions(binDir, needed, info.version, signal),
      await checkDumpLosses(client, tables),
      isBehindPooler(connection) ? await checkPooledDefaults(client, info) : undefined,
      ...(await checkServerSettings(client, binDir, connection)),
      await checkCollations(client),
      checkRolePasswords(config, info),
      checkStandby(info, relations),
    ]
    return {
      versions: collectVersions(info, dump),
      estimateBytes: relations.reduce((sum, { bytes }) => sum + bytes, 0),
      checks: checks.filter((check) => check !== undefined),
    }
  })
}

/**
 * Warns if pg_dump is an older minor release than the server, and its dumps may therefore fail to restore manually.
 *
 * Since the November 2026 releases, servers record an internal column option, `pg_attver`. An older pg_dump writes this
 * option to the dump, and an older server rejects the option on restore. Holdfast's own restores remove the option.
 */
async function checkMinorRelease(
  client: Client,
  dump: string,
  { version }: DatabaseInfo,
): Promise<SourcePreflightCheck | undefined> {
  if (parseMajorVersion(dump) !== parseMajorVersion(version) || parseMinorVersion(dump) >= parseMinorVersion(version))
    return undefined
  const { rowCount } = await client.query(`select from pg_attribute where attoptions::text like '%pg_attver=%' limit 1`)
  if (rowCount === 0) return undefined
  const detail = `pg_dump ${dump} is older than the server, ${version}: its dumps may contain options that other servers reject`
  const next = `apt-get update && apt-get install --only-upgrade postgresql-client-${parseMajorVersion(version)}`
  return noteCheck('minor release', false, detail, next)
}

/**
 * The settings that change the text of a dump, or make pg_dump run user-defined code, with their safe values. The first
 * is preferred.
 */
const POOLED_DEFAULTS = {
  bytea_output: ['hex'],
  standard_conforming_strings: ['on'],
  quote_all_identifiers: ['off'],
  constraint_exclusion: ['off', 'partition'],
}

/** Checks the defaults of the backup role, because a pooler does not let pg_dump override them. */
async function checkPooledDefaults(client: Client, { name, extensions }: DatabaseInfo): Promise<SourcePreflightCheck> {
  const ofExtensions = Object.entries(mergeDumpSettings(Object.keys(extensions))).map(([setting, value]) => [
    setting,
    [value],
  ])
  const statements = await queryColumn(
    client,
    `select format('alter role %I in database %I set %s = %s;', session_user, $2::text, key, value ->> 0) from jsonb_each($1)
     where not value ? coalesce((select reset_val from pg_settings where name = key), current_setting(key, true), '') order by key`,
    JSON.stringify({ ...POOLED_DEFAULTS, ...Object.fromEntries(ofExtensions) }),
    name,
  )
  const ok = statements.length === 0
  const detail = ok
    ? 'the pooler is in session mode'
    : 'the role has default settings that pg_dump cannot override through a pooler'
  return requiredCheck('pooler', ok, detail, `run this, then make the pooler reconnect: ${statements.join(' ')}`)
}

const collectVersions = (info: DatabaseInfo, dump: string): Record<string, string> => ({
  postgresql: info.version,
  pg_dump: dump,
  encoding: info.encoding,
  locale: info.icuLocale ?? info.collate,
  ...(info.collationVersion && { collation: info.collationVersion }),
  ...Object.fromEntries(Object.entries(info.extensions).map(([name, version]) => [`extension ${name}`, version])),
})

/**
 * Checks that every configured schema and table pattern matches something. A pattern that matches nothing is probably
 * misspelled, and would silently omit a table from every backup.
 */
async function checkSelection(client: Client, config: LogicalSourceConfig): Promise<SourcePreflightCheck | undefined> {
  const { schemas = [], tables = [], excludeTables = [] } = config
  const empty: string[] = []
  const matches = async (from: string, toCondition: (values: string[]) => string) => {
    const values: string[] = []
    return queryValue<boolean>(client, `select exists (select from ${from} and ${toCondition(values)})`, ...values)
  }
  const relations = `pg_class c join pg_namespace n on n.oid = c.relnamespace where c.relkind in ('r', 'p', 'f', 'v', 'm', 'S')`
  for (const table of [...tables, ...excludeTables])
    if (!(await matches(relations, (values) => selectionCondition({ tables: [table] }, values)))) empty.push(table)
  for (const schema of schemas)
    if (!(await matches(relations, (values) => schemaCondition([schema], values)))) empty.push(schema)
  if (schemas.length + tables.length + excludeTables.length === 0) return undefined
  const detail = empty.length === 0 ? 'every pattern matches' : `nothing matches ${empty.join(', ')}`
  return requiredCheck(
    'selection',
    empty.length === 0,
    detail,
    'correct "schemas", "tables" or "excludeTables" in the source',
  )
}

/**
 * Lists the tables and materialized views whose rows the backup reads. `isValid` is undefined if the source has no
 * selection.
 */
async function listSelectedRelations(
  client: Client,
  config: LogicalSourceConfig,
  isValid: boolean | undefined,
): Promise<Relation[]> {
  if (!isValid) return listRelations(client, config)
  await client.query('begin isolation level repeatable read read only')
  const selected = (await resolveSelection(client, config)).relations.filter(isSelected).map(({ oid }) => oid)
  await client.query('commit')
  return listRelations(client, {}, selected)
}

async function checkGrants(client: Client, relations: Relation[]): Promise<SourcePreflightCheck> {
  const { rows } = await client.query<{ name: string; schema: string; usage: boolean; read: boolean; hidden: boolean }>(
    `select format('%I.%I', n.nspname, c.relname) as name, n.nspname as schema, has_schema_privilege(n.oid, 'usage') as usage,
       has_table_privilege(c.oid, 'select') as read, row_security_active(c.oid) as hidden
     from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid::int8 = any($1::int8[])
       and not (has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select') and not row_security_active(c.oid)) order by 1 limit 20`,
    [relations.map(({ oid }) => oid)],
  )
  const role = quoteIdentifier(await queryValue(client, 'select current_user'))
  const statements = rows.map(({ name, schema, usage, read }) => {
    if (!usage) return `grant usage on schema ${quoteIdentifier(schema)} to ${role}`
    return read ? `alter role ${role} bypassrls` : `grant select on ${name} to ${role}`
  })
  if (rows.some(({ usage, read }) => !usage || !read))
    statements.push(`for all tables at once: grant pg_read_all_data to ${role}`)
  const unreadable = rows.map(({ name, hidden }) => (hidden ? `${name} (row security)` : name)).join(', ')
  const detail = rows.length === 0 ? `${role} may read all tables` : `${role} may not read everything in ${unreadable}`
  return requiredCheck('grants', rows.length === 0, detail, [...new Set(statements)].join('; '))
}

function checkRolePasswords(
  config: LogicalSourceConfig,
  { superuser }: DatabaseInfo,
): SourcePreflightCheck | undefined {
  if (!listParts(config).includes('globals')) return undefined
  const isIncluded = superuser && config.rolePasswords
  const reason = config.rolePasswords ? 'only a superuser may read them' : 'rolePasswords is false'
  const detail = isIncluded ? 'they are backed up' : `they are not backed up, because ${reason}`
  const next = config.rolePasswords
    ? 'back up as a superuser, or accept this with rolePasswords: false'
    : 'keep the passwords of roles elsewhere'
  return {
    ...warningCheck('role passwords', isIncluded, detail, next),
    report: 'byBackup',
    isAdvice: !config.rolePasswords,
  }
}

/**
 * Warns if the source is a standby with unlogged tables. Such tables are empty in the backup, and pg_dump does not warn
 * about them.
 */
function checkStandby({ replica }: DatabaseInfo, relations: Relation[]): SourcePreflightCheck | undefined {
  if (!replica) return undefined
  const unlogged = relations.filter((relation) => relation.unlogged).map(({ name }) => name)
  const detail =
    unlogged.length === 0
      ? 'the source is a standby, which may cancel long queries'
      : `a standby has no rows of unlogged tables: ${unlogged.join(', ')} are empty in the backup`
  const next = 'set hot_standby_feedback or max_standby_streaming_delay on the standby'
  return { ...warningCheck('standby', unlogged.length === 0, detail, next), report: 'byBackup' }
}

/**
 * Checks that the role can read all large objects. Large objects have their own privileges, so access to all tables is
 * not enough.
 */
async function checkLargeObjects(
  client: Client,
  { superuser }: DatabaseInfo,
): Promise<SourcePreflightCheck | undefined> {
  if (superuser) return undefined
  const { role, ok } = await queryRow<{ role: string; ok: boolean }>(
    client,
    `select current_user as role, current_setting('lo_compat_privileges') = 'on' or not exists (
       select from pg_largeobject_metadata m where not pg_has_role(m.lomowner, 'usage') and not exists (
         select from aclexplode(m.lomacl) a where a.privilege_type = 'SELECT' and (a.grantee = 0 or pg_has_role(a.grantee, 'usage')))) as ok`,
  )
  const detail = ok
    ? `${role} can read all large objects`
    : `${role} cannot read all large objects, so pg_dump would fail`
  return requiredCheck(
    'large objects',
    ok,
    detail,
    `run as a superuser: alter role ${quoteIdentifier(role)} set lo_compat_privileges = on`,
  )
}
