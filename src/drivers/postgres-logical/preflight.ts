/** Read-only checks that a source can be dumped, and that the dump can be restored in full. */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { checkCollations, checkExtensions } from '../../postgres/preflight.ts'
import { type Client, withClient } from '../../postgres/client.ts'
import { parseMajorVersion, parseMinorVersion, readProgramVersion } from '../../postgres/programs.ts'
import { listRelations, type Relation, selectionCondition, type TableSelection } from '../../postgres/relations.ts'
import { quoteIdentifier } from '../../postgres/sql.ts'
import { type DatabaseInfo, readDatabaseInfo } from './database-info.ts'
import type { ResolvedLogicalConfig } from './programs.ts'

type PreflightCheck = PreflightResult['checks'][number]

/**
 * Checks the parts, table selection, privileges, extensions and collations of a source. Also returns the versions and a size estimate in
 * bytes.
 *
 * @throws VERSION_UNFIT if pg_dump has an older major version than the server.
 */
export async function preflightDatabase(
  config: ResolvedLogicalConfig,
  connection: string,
  context: DriverContext,
): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  const dump = await readProgramVersion(join(config.binDir, 'pg_dump'), context.signal)
  return withClient(connection, {}, async (client) => {
    await client.query('set lock_timeout = 10000')
    const facts = await readDatabaseInfo(client)
    requirePgDumpVersion(config, dump, facts)
    const relations = (await listRelations(client, config)).filter(({ ofExtension }) => !ofExtension)
    const checks = [
      checkParts(config),
      await checkMinorRelease(client, dump, facts),
      await checkSelection(client, config),
      await checkGrants(client, relations),
      await checkLargeObjects(client, facts),
      await checkExcludedDependencies(client, config),
      await checkExtensions(config.binDir, Object.keys(facts.extensions), facts.version, context.signal),
      await checkCollations(client),
      checkRolePasswords(config, facts),
      checkStandby(facts, relations),
    ]
    return {
      versions: collectVersions(facts, dump),
      estimateBytes: relations.reduce((sum, { bytes }) => sum + bytes, 0),
      checks: checks.filter((check): check is PreflightCheck => check !== undefined),
    }
  })
}

function requirePgDumpVersion(config: ResolvedLogicalConfig, dump: string, facts: DatabaseInfo): void {
  const server = Math.floor(facts.versionNumber / 10_000)
  if (parseMajorVersion(dump) >= server) return
  throw errors.versionUnfit(`Cannot back up a server of version ${facts.version} with pg_dump ${dump} in ${config.binDir}: it is too old`, {
    object: config.binDir,
    next: `remove binDir from the source: Holdfast then finds the programs of PostgreSQL ${server} itself`,
  })
}

/**
 * Warns if an outdated pg_dump would dump the `pg_attver` column option (recorded since November 2026), which servers without that update
 * reject. Holdfast removes the option during a restore, but a manual restore does not.
 */
async function checkMinorRelease(client: Client, dump: string, { version }: DatabaseInfo): Promise<PreflightCheck | undefined> {
  if (parseMajorVersion(dump) !== parseMajorVersion(version) || parseMinorVersion(dump) >= parseMinorVersion(version)) return undefined
  const { rowCount } = await client.query(`select from pg_attribute where attoptions::text like '%pg_attver=%' limit 1`)
  if (rowCount === 0) return undefined
  return {
    name: 'minor release',
    ok: false,
    required: false,
    report: 'note',
    detail: `pg_dump ${dump} is older than the server, ${version}: its dumps may have settings that updated servers refuse`,
    next: `apt-get update && apt-get install --only-upgrade postgresql-client-${parseMajorVersion(version)}`,
  }
}

function collectVersions(facts: DatabaseInfo, dump: string): Record<string, string> {
  const extensions = Object.entries(facts.extensions).map(([name, version]) => [`extension ${name}`, version])
  const collation = facts.collationVersion ? [['collation', facts.collationVersion]] : []
  return Object.fromEntries([
    ['postgresql', facts.version],
    ['pg_dump', dump],
    ['encoding', facts.encoding],
    ['locale', facts.icuLocale ?? facts.collate],
    ...collation,
    ...extensions,
  ])
}

function checkParts({ parts }: ResolvedLogicalConfig): PreflightCheck {
  const ok = parts.some((part) => part === 'database' || part === 'plain' || part === 'schema')
  return {
    name: 'parts',
    ok,
    required: true,
    detail: ok ? parts.join(', ') : `${parts.join(', ')} cannot be restored alone`,
    next: 'add database, or schema, to the parts of the source',
  }
}

/** A pattern that matches nothing is probably misspelled, and would silently omit a table from every backup. */
async function checkSelection(client: Client, config: ResolvedLogicalConfig): Promise<PreflightCheck | undefined> {
  const { schemas = [], tables = [], excludeTables = [] } = config
  const empty: string[] = []
  for (const table of [...tables, ...excludeTables]) if ((await listRelations(client, { tables: [table] })).length === 0) empty.push(table)
  for (const schema of schemas) if ((await listRelations(client, { schemas: [schema] })).length === 0) empty.push(schema)
  if (schemas.length + tables.length + excludeTables.length === 0) return undefined
  return {
    name: 'selection',
    ok: empty.length === 0,
    required: true,
    detail: empty.length === 0 ? 'every pattern matches' : `nothing matches ${empty.join(', ')}`,
    next: 'correct schemas, tables or excludeTables of the source',
  }
}

async function checkGrants(client: Client, relations: Relation[]): Promise<PreflightCheck> {
  const { rows } = await client.query<{ name: string; schema: string; usage: boolean; read: boolean; hidden: boolean }>(
    `select format('%I.%I', n.nspname, c.relname) as name, n.nspname as schema, has_schema_privilege(n.oid, 'usage') as usage,
       has_table_privilege(c.oid, 'select') as read, row_security_active(c.oid) as hidden
     from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid::int8 = any($1::int8[])
       and not (has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select') and not row_security_active(c.oid)) order by 1 limit 20`,
    [relations.map(({ oid }) => oid)],
  )
  const {
    rows: [who],
  } = await client.query<{ role: string }>('select current_user as role')
  const role = quoteIdentifier(who?.role ?? '')
  const statements = rows.map(({ name, schema, usage, read }) =>
    !usage
      ? `grant usage on schema ${quoteIdentifier(schema)} to ${role}`
      : !read
        ? `grant select on ${name} to ${role}`
        : `alter role ${role} bypassrls`,
  )
  if (rows.some(({ usage, read }) => !usage || !read)) statements.push(`for all tables at once: grant pg_read_all_data to ${role}`)
  const unread = rows.map(({ name, hidden }) => (hidden ? `${name} (row security)` : name)).join(', ')
  return {
    name: 'grants',
    ok: rows.length === 0,
    required: true,
    detail: rows.length === 0 ? `${role} may read all tables` : `${role} may not read everything in ${unread}`,
    next: [...new Set(statements)].join('; '),
  }
}

function checkRolePasswords({ parts }: ResolvedLogicalConfig, facts: DatabaseInfo): PreflightCheck | undefined {
  if (!parts.includes('globals')) return undefined
  return {
    name: 'role passwords',
    ok: facts.superuser,
    required: false,
    report: 'byBackup',
    detail: facts.superuser ? 'carried' : 'they are not backed up, because only a superuser may read them',
    next: 'keep the passwords of roles elsewhere, or back up as a superuser',
  }
}

/** Describes the unlogged tables that are empty in a backup of a standby. pg_dump does not warn about them. */
function describeStandbyOmissions(relations: readonly Relation[]): string | undefined {
  const unlogged = relations.filter((relation) => relation.unlogged).map(({ name }) => name)
  return unlogged.length === 0 ? undefined : `a replica has no rows of unlogged tables: ${unlogged.join(', ')} are empty in the backup`
}

function checkStandby(facts: DatabaseInfo, relations: Relation[]): PreflightCheck | undefined {
  if (!facts.replica) return undefined
  const lacking = describeStandbyOmissions(relations)
  return {
    name: 'replica',
    ok: lacking === undefined,
    required: false,
    report: 'byBackup',
    detail: lacking ?? 'the source is a replica, which may cancel long queries',
    next: 'set hot_standby_feedback or max_standby_streaming_delay on the replica',
  }
}

/** Large objects have their own privileges, so a role that can read all tables may still be unable to read them. */
async function checkLargeObjects(client: Client, { superuser }: DatabaseInfo): Promise<PreflightCheck | undefined> {
  if (superuser) return undefined
  const { rows } = await client.query<{ role: string; ok: boolean }>(
    `select current_user as role, current_setting('lo_compat_privileges') = 'on' or not exists (
       select from pg_largeobject_metadata m where not pg_has_role(m.lomowner, 'usage') and not exists (
         select from aclexplode(m.lomacl) a where a.privilege_type = 'SELECT' and (a.grantee = 0 or pg_has_role(a.grantee, 'usage')))) as ok`,
  )
  const { role = '', ok = true } = rows[0] ?? {}
  return {
    name: 'large objects',
    ok,
    required: true,
    detail: ok ? `${role} may read all of them` : `${role} may not read all of them, and a dump ends at the first of these`,
    next: `run as a superuser: alter role ${quoteIdentifier(role)} set lo_compat_privileges = on`,
  }
}

/** Warns about selected relations that depend on excluded tables. Their foreign keys, views and partitions cannot be restored. */
async function checkExcludedDependencies(client: Client, selection: TableSelection): Promise<PreflightCheck | undefined> {
  const values: string[] = []
  const isSelected = selectionCondition(selection, values)
  if (values.length === 0) return undefined
  const { rows } = await client.query<{ name: string; needed: string }>(
    `with relations as (
       select c.oid, (${isSelected}) is true as kept from pg_class c join pg_namespace n on n.oid = c.relnamespace
       where c.relkind in ('r', 'p', 'v', 'm', 'f') and n.nspname !~ '^pg_' and n.nspname <> 'information_schema'
         and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
     ), needs (name, needed) as (
       select k.conrelid, k.confrelid from pg_constraint k left join pg_constraint parent on parent.oid = k.conparentid
         where k.contype = 'f' and (parent.oid is null or parent.confrelid in (select oid from relations where kept))
       union select ev_class, refobjid from pg_rewrite r
         join pg_depend on classid = 'pg_rewrite'::regclass and objid = r.oid and refclassid = 'pg_class'::regclass
       union select inhrelid, inhparent from pg_inherits)
     select name::regclass::text, needed::regclass::text from needs
     join relations a on a.oid = name and a.kept join relations b on b.oid = needed and not b.kept order by 1, 2 limit 5`,
    values,
  )
  if (rows.length === 0) return undefined
  return {
    name: 'left out',
    ok: false,
    required: false,
    report: 'note',
    detail: `${rows.map(({ name, needed }) => `${name} refers to ${needed}`).join(', ')}, which is not backed up: a restore cannot create the foreign keys, views or partitions that need it`,
    next: 'back up these tables too, or accept that',
  }
}
