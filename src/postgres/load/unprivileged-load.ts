/**
 * Keeps a source's code away from the administrator while a dump is loaded into a live server, or a trusted instance.
 *
 * A temporary login without memberships creates and fills all objects, and so owns them. The administrator creates the
 * extensions beforehand, and assigns the real owners and privileges afterwards. An administrator who is not a superuser
 * may be that login itself.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { queryColumn, queryRows, withDatabase } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import { listRoles, mapRoles } from '../sql/role-mapping.ts'
import { quoteIdentifier, quoteLiteral } from '../sql/quote.ts'
import { IS_SAFE_DATABASE_SQL, SUPERUSERS_SQL } from '../privileges/user-code.ts'
import { run } from '../../util/process/run.ts'
import { type AdminStatement, extractAdminStatements, MAY_LOGIN_EXECUTE_SQL } from './admin-statements.ts'
import {
  type LoadJob,
  type LoadLogin,
  type LocalArchive,
  runStatements,
  sandboxLoader,
  withLoadSession,
  STANDBY_SCHEMA,
} from './load-job.ts'
import { emptyView, refreshViews } from './materialized-views.ts'
import { describeRefusedOwner, withSuperuserOwner } from './restricted-owners.ts'
import { type Loss, toLosses } from './load-problems.ts'
import { isUndefined } from './server-errors.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

/**
 * The privileges that the login `$1` needs on tablespaces, schemas, functions and the dumped tables of extensions, if
 * they can be granted.
 */
const GRANTS_SQL = `select format('grant %s to %I', privilege, $1::text) from (
  select format('create on tablespace %I', spcname) from pg_tablespace
    where spcname <> 'pg_global' and has_tablespace_privilege(oid, 'create with grant option')
  union all select format('all on schema %I', nspname) from pg_namespace
    where (oid >= ${FIRST_USER_OID} and nspname !~ '^pg_' or nspname = 'public') and has_schema_privilege(oid, 'usage with grant option')
  union all select format('execute on routine %s', oid::regprocedure) from pg_proc p
    where proacl is not null and ${MAY_LOGIN_EXECUTE_SQL} and has_function_privilege(oid, 'execute with grant option')
  union all select format('select, insert, update, delete, references on %s', config::regclass) from pg_extension, unnest(extconfig) config
    where has_table_privilege(config, 'select with grant option')) needed (privilege)`

/**
 * Sets the search path to the database's. `$user` would name the login, so the schemas that are named after a role
 * replace it.
 */
const SEARCH_PATH_SQL = `select set_config(name, replace(reset_val, '"$user"', (select concat_ws(',', '"$user"', string_agg(quote_ident(nspname), ','))
  from pg_namespace join pg_roles on rolname = nspname)), true) from pg_settings where name = 'search_path'`

/**
 * Returns SQL that rejects DDL inside the functions that `role` runs. The login owns all objects, so one owner's code
 * could otherwise replace a function that will belong to another owner.
 */
const buildGuardSql = (role: string): string => `create function pg_catalog.holdfast_guard() returns event_trigger
  language plpgsql set search_path = pg_catalog, pg_temp as ${quoteLiteral(`declare stack text; begin get diagnostics stack = pg_context;
    if session_user = ${quoteLiteral(role)} and strpos(stack, chr(10)) > 0 then raise 'a function may not run % during a restore', tg_tag; end if; end`)};
  create event trigger holdfast_guard on ddl_command_start execute function pg_catalog.holdfast_guard();
  alter event trigger holdfast_guard enable always`

/** Passes a statement through psql in hexadecimal, so that only the server parses the dump's text. */
const hideFromPsql = (statement: string): string =>
  `select convert_from('\\x${Buffer.from(statement, 'latin1').toString('hex')}', pg_client_encoding()) \\gexec`

const tryAsAdmin = (load: LoadJob, statements: readonly AdminStatement[]) =>
  runStatements({ ...load, connection: withDatabase(load.connection, load.database) }, statements, hideFromPsql)

/**
 * Creates the schemas and extensions of a dump in the empty database, and lets `load.login` create the rest. Does
 * nothing without a login.
 *
 * @param dump - An archive, or the path of an SQL script, from which the administrator's statements are removed.
 * @returns The extensions that the server rejects.
 */
export async function prepareUnprivilegedLoad(load: LoadJob, dump: LocalArchive | string): Promise<Loss[]> {
  const { login } = load
  if (!login) return []
  const role = quoteIdentifier(login.role)
  const database = quoteIdentifier(load.database)

  await readAdminStatements({ ...load, login }, dump)
  const prepare = login.prepare.map(({ statement, entry }) => ({
    statement: statement.replace(/^CREATE SCHEMA /, '$&IF NOT EXISTS '),
    entry,
  }))

  // No other role may connect until the database is complete. A rejected extension can end the restore before any row
  // is loaded.
  await queryRows(load.connection, `revoke all on database ${database} from public`)
  const losses = toLosses(await tryAsAdmin(load, prepare))
  load.onPrepared?.(losses)

  // A temporary login starts without any privileges.
  if (!login.isTemporary) return losses
  await withLoadSession({ ...load, login: undefined }, async (client) => {
    await client.query((await queryColumn(client, GRANTS_SQL, login.role)).join(';'))
    if (!load.isSuperuser) return
    await client.query(`${buildGuardSql(login.role)};
      alter role ${role} set lc_messages = 'C'; alter role ${role} set session_replication_role = replica`)
  })
  await admitLogin(load)
  return losses
}

/**
 * Separates out the statements that the login may not run: statements that create schemas and extensions, or assign
 * owners and privileges.
 */
export async function readAdminStatements(
  load: LoadJob & { login: LoadLogin },
  dump: LocalArchive | string,
): Promise<void> {
  const script = typeof dump === 'string' ? dump : await writeDefinitions(load, dump)
  Object.assign(load.login, await extractAdminStatements(script, load.login.isImported))
}

/** Lets a temporary login use the database of the load, with that database's search path. */
export async function admitLogin({ login, ...load }: LoadJob): Promise<void> {
  if (!login?.isTemporary) return
  const role = quoteIdentifier(login.role)
  const database = quoteIdentifier(load.database)
  await withLoadSession(load, (client) =>
    client.query(`grant all on database ${database} to ${role}; ${SEARCH_PATH_SQL};
      alter role ${role} in database ${database} set search_path from current`),
  )
}

/**
 * Converts an archive to an SQL script without rows, and returns its path. Only pg_restore knows the statements that
 * assign owners.
 */
async function writeDefinitions(load: LoadJob, { path, entries }: LocalArchive): Promise<string> {
  const list = join(load.dir, 'entries')
  const script = join(load.dir, 'definitions.sql')
  const definitions = entries.filter((entry) => !/^(?:TABLE DATA|BLOBS)$/.test(entry.kind) && !load.shouldSkip?.(entry))
  await writeFile(list, definitions.map(({ id }) => `${id};\n`).join(''))
  const args = [entries.length > 0 ? `--use-list=${list}` : '--schema-only', `--file=${script}`, path]
  await run(await sandboxLoader(load, { program: join(load.binDir, 'pg_restore'), args }), { signal: load.signal })
  return script
}

/**
 * Lists the materialized views. A refresh runs as the view's owner, so it is safe for a superuser's view only if no
 * other role has code in the database.
 */
const VIEWS_SQL = `select m.oid::regclass::text as name, statement, relispopulated as "isFilled", relowner not in ${SUPERUSERS_SQL}
    or ${IS_SAFE_DATABASE_SQL} as "isSafe"
  from pg_class m, format('REFRESH MATERIALIZED VIEW %s;', m.oid::regclass) statement where relkind = 'm' order by m.oid`

/**
 * Refreshes the materialized views as their owners, because their rows can depend on the role. Returns `problems`, the
 * failed refreshes, and `viewsNote`, which names the views that keep the login's rows.
 */
async function refreshAsOwners(load: LoadJob, { views, isImported }: LoadLogin) {
  const { safe = [], unsafe = [] } = await withLoadSession(load, async (client) => {
    const { rows } = await client.query<{ name: string; statement: string; isFilled: boolean; isSafe: boolean }>(
      VIEWS_SQL,
    )
    const dumped = rows.filter(({ isFilled, statement }) => isFilled || views.includes(statement))
    // An imported view could call a SECURITY DEFINER function that now belongs to a superuser.
    const groups = Object.groupBy(dumped, ({ isSafe }) => (isSafe && !isImported ? 'safe' : 'unsafe'))
    for (const { name } of groups.safe ?? []) await emptyView(client, name)
    return groups
  })
  const names = unsafe.flatMap(({ name, isFilled }) => (isFilled ? name : [])).join(', ')
  const viewsNote = `a temporary role filled these materialized views instead of their owners: ${names}. Their rows differ if they depend on the current role. If you trust the code that they call, run: refresh materialized view NAME`
  const statements = safe.map(({ statement }) => statement)
  return {
    problems: await refreshViews(load, statements),
    viewsNote: names ? viewsNote : undefined,
  }
}

/**
 * Makes `$1` the owner of the dump's schemas. The login never owns them, because it could then rename the schema of an
 * extension.
 */
const SCHEMA_OWNERS_SQL = `select format('alter schema %I owner to %I', nspname, $1::text) from pg_namespace n
  where n.oid >= ${FIRST_USER_OID} and nspname !~ '^pg_' and nspname <> '${STANDBY_SCHEMA}' and pg_has_role(nspowner, 'usage')
    and not exists (select from pg_depend where objid = n.oid and deptype = 'e')`

/**
 * Lists the missing CREATE privileges that the roles `$2` need to receive objects in the schemas `$1`. A null schema
 * stands for all.
 */
const LACKING_CREATE_SQL = `select distinct format('create on schema %I', nspname) as privilege, quote_ident(role) as role
    from unnest($1::text[], $2::text[]) needed (schema, role) join pg_roles r on rolname = role join pg_namespace n on nspname = coalesce(schema, nspname)
    where nspname !~ '^pg_' and has_schema_privilege(n.oid, 'create with grant option') and not has_schema_privilege(r.oid, n.oid, 'create')
  union select format('create on database %I', current_database()), quote_ident(rolname) from pg_roles
    where rolname = any($2) and not has_database_privilege(oid, current_database(), 'create')`

const encodeName = (name: string | undefined) => name && Buffer.from(name).toString('latin1')
const decodeName = (name: string): string => Buffer.from(name, 'latin1').toString()

/**
 * Replaces the roles in a statement. Only a superuser may change the session's user, but any member of a grantor may
 * take its role.
 */
function adaptStatement(
  { login, isSuperuser }: LoadJob & { login: LoadLogin },
  { statement, entry }: AdminStatement,
): AdminStatement {
  const mapped = mapRoles(statement, login.mapping)
  return { statement: isSuperuser ? mapped : mapped.replace(/^((?:RE)?SET) SESSION AUTHORIZATION\b/, '$1 ROLE'), entry }
}

/**
 * Makes each object's owner the grantor of its privileges. For a member of several roles, the server would otherwise
 * choose any of them that has the grant option.
 */
function grantAsOwners(statements: AdminStatement[], { mapping: { roles } }: LoadLogin): AdminStatement[] {
  if (!statements.some(({ statement }) => statement.includes(' WITH GRANT OPTION'))) return statements
  let hasGrantor = false
  return statements.flatMap((item) => {
    const { statement, entry } = item
    if (/^(?:RE)?SET ROLE\b/.test(statement)) hasGrantor = statement.startsWith('SET')
    if (hasGrantor || entry?.kind !== 'ACL' || !/^(?:GRANT|REVOKE) /.test(statement)) return item
    const owner = quoteLiteral(encodeName(roles.get(decodeName(entry.owner))) ?? entry.owner)
    // The owner must be able to name the object.
    const setRole = `select set_config('role', rolname, false) from pg_roles r where rolname = ${owner} and pg_has_role(r.oid, 'member')
      and not exists (select from pg_namespace n where nspname = ${quoteLiteral(entry.schema)} and not has_schema_privilege(r.oid, n.oid, 'usage'));`
    return [{ statement: setRole, entry }, item, { statement: 'RESET ROLE;', entry }]
  })
}

/**
 * Disables the login, and applies the owners, privileges, comments and event triggers of the loaded objects. Returns
 * `problems`, one for each statement that the server rejects, `warnings` for the result of the restore, `viewsNote` about
 * materialized views that their owners could not refresh, and `isChanged` if a grantor differs from the source's.
 *
 * @param owner - The role for the objects whose owner the dump does not name.
 * @param options - With `allowsDropped`, statements about objects that no longer exist may fail.
 */
export async function handOver(job: LoadJob & { login: LoadLogin }, owner: string, { allowsDropped = false } = {}) {
  const { login } = job
  const load = { ...job, login: undefined }
  const role = quoteIdentifier(login.role)
  const query = (sql: string) => withLoadSession(load, (client) => client.query(sql))

  // Schemas need their owners before their objects do, and privileges are granted by the final owners.
  const {
    settings = [],
    schemas = [],
    owners = [],
    rest = [],
  } = Object.groupBy(
    login.handOver.map((item) => adaptStatement(job, item)).filter(({ statement }) => statement !== ''),
    ({ statement }) => {
      if (statement.startsWith('SET client_encoding')) return 'settings'
      if (!/^ALTER (?!DEFAULT )/.test(statement)) return 'rest'
      return statement.startsWith('ALTER SCHEMA ') ? 'schemas' : 'owners'
    },
  )
  // With its setting, TimescaleDB lets each of its internal tables and views get its own owner.
  settings.push({
    statement: `${job.isSuperuser ? 'set timescaledb.restoring = on; ' : ''}set synchronous_commit = off;`,
  })
  const runAll = (statements: AdminStatement[]) =>
    tryAsAdmin(load, statements.length > 0 ? [...settings, ...statements] : [])

  // No session of the login may run code while the objects change hands.
  await login.close()
  await withLoadSession(load, async (client) =>
    client.query((await queryColumn(client, SCHEMA_OWNERS_SQL, owner)).join(';')),
  )
  const rejected = await runAll(schemas)

  // Unless a superuser assigns an object, its new owner needs CREATE on the schema.
  const needed = [
    [null, owner],
    ...owners.map(({ statement, entry }) => [
      decodeName(entry?.schema ?? ''),
      decodeName(listRoles(statement).at(-1) ?? ''),
    ]),
  ]
  const lent = job.isSuperuser
    ? []
    : await withLoadSession(load, (client) =>
        queryRows<Record<string, string>>(
          client,
          LACKING_CREATE_SQL,
          ...[0, 1].map((column) => needed.map((pair) => pair[column])),
        ),
      )
  await query(lent.map((grant) => `grant ${grant['privilege']} to ${grant['role']};`).join(''))
  rejected.push(...(await runAll(owners)))
  if (job.isSuperuser) await query('drop function if exists pg_catalog.holdfast_guard cascade')
  // For the administrator's own login, REASSIGN OWNED would also give away its other databases.
  if (login.isTemporary) await query(`reassign owned by ${role} to ${quoteIdentifier(owner)}; drop owned by ${role}`)
  await query(lent.map((grant) => `revoke ${grant['privilege']} from ${grant['role']};`).join(''))
  rejected.push(...(await runAll(job.isSuperuser ? rest : grantAsOwners(rest, login))))

  // Event triggers come last, so that the statements of the restore do not fire them.
  const { problems, viewsNote } = await refreshAsOwners(load, login)
  rejected.push(
    ...(await tryAsAdmin(
      load,
      login.eventTriggers.map((item) => adaptStatement(job, item)).filter(({ statement }) => statement !== ''),
    )),
  )

  // A refused grantor or owner changes an object, but does not lose it.
  const {
    grantors = [],
    ownersOf = [],
    others = [],
  } = Object.groupBy(rejected, ({ statement, error }) => {
    if (statement.startsWith('SET ROLE')) return 'grantors'
    return error.kind === 'owner-denied' ? 'ownersOf' : 'others'
  })
  const failed = others.filter(({ error }) => !(allowsDropped && isUndefined(error)))
  const refused = job.isIsolated ? await assignRefusedOwners(load, settings, ownersOf) : ownersOf
  const warnings = refused.flatMap(({ entry }): Warning[] =>
    entry ? [{ id: 'privileges', message: describeRefusedOwner(entry, login.mapping.roles) }] : [],
  )
  const isChanged = grantors.length + refused.length > 0
  return { problems: [...toLosses(failed), ...problems], warnings, viewsNote, isChanged }
}

/**
 * In a scratch instance, it is harmless to make an owner a superuser for one transaction. Returns the statements that
 * are still rejected.
 */
function assignRefusedOwners(load: LoadJob, settings: readonly AdminStatement[], refused: readonly AdminStatement[]) {
  const lifted = refused.map(({ statement, entry }) => ({
    statement: withSuperuserOwner(statement) ?? statement,
    entry,
  }))
  return tryAsAdmin(load, lifted.length > 0 ? [...settings, ...lifted] : [])
}

/** Captures a restrictive policy up to its expressions, its name, its table, and whether it is about inserts. */
const RESTRICTIVE_POLICY = sqlPattern(
  /^CREATE POLICY (<name>) ON (<qualified>) AS RESTRICTIVE(?:( FOR INSERT)| FOR [A-Z]+)?(?: TO <name>(?:, <name>)*)?/,
)
/** The SQLSTATEs for a policy that exists, and for a missing table or schema. */
const NEEDS_NO_POLICY = ['42710', '42P01', '3F000']

/**
 * Replaces each restrictive policy that was not restored with a policy that admits no row, because its roles would
 * otherwise gain rows. Returns a warning for each.
 *
 * @throws VERIFY_FAILED if the server rejects a replacement.
 */
export async function replaceMissingPolicies(load: LoadJob & { login: LoadLogin }): Promise<string[]> {
  const replacements = [...load.login.restrictivePolicies].flatMap((sql) => {
    const [start, name = '', table = '', isInsert] = RESTRICTIVE_POLICY.exec(sql) ?? []
    const subject = decodeName(`${name} on ${table}`)
    return start === undefined ? [] : { subject, statement: `${start} ${isInsert ? 'WITH CHECK' : 'USING'} (false);` }
  })
  if (replacements.length === 0) return []
  const encoding = load.login.handOver.filter(({ statement }) => statement.startsWith('SET client_encoding'))
  const rejected = await tryAsAdmin(load, [...encoding, ...replacements])
  const failure = rejected.find(({ code }) => !NEEDS_NO_POLICY.includes(code))
  if (failure)
    throw errors.verifyFailed(
      `Cannot keep the row security of the backup: ${decodeName(failure.statement)} failed: ${failure.error.message}`,
      {
        object: load.database,
        next: 'fix the reported problem, then restore again',
      },
    )
  const unneeded = new Set(rejected.map(({ statement }) => statement))
  return replacements
    .filter(({ statement }) => !unneeded.has(statement))
    .map(
      ({ subject }) =>
        `the restrictive policy ${subject} could not be restored, so it now admits no row. To change that: alter policy ${subject} using (…)`,
    )
}
