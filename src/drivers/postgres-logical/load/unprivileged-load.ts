/**
 * Keeps a source's code away from the superuser while a dump is loaded into a live server.
 *
 * A temporary login without memberships creates and fills all objects, and so owns them. The superuser creates the extensions beforehand,
 * and assigns the real owners and privileges afterwards.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { queryColumn, queryRows, withDatabase } from '../../../postgres/client.ts'
import { FIRST_USER_OID } from '../../../postgres/dependencies.ts'
import { quoteIdentifier, quoteLiteral } from '../../../postgres/sql.ts'
import { HAS_ONLY_TRUSTED_CODE_SQL, IS_SAFE_TO_QUERY_SQL, SUPERUSERS_SQL } from '../../../postgres/user-code.ts'
import { run } from '../../../process/run.ts'
import { type AdminStatement, extractAdminStatements, MAY_LOGIN_EXECUTE_SQL } from './admin-statements.ts'
import { type LoadJob, type LoadLogin, type LocalArchive, runStatements, withLoadSession } from './load-job.ts'
import { refreshViews } from './materialized-views.ts'
import { formatMissingWarnings } from './retry-failed.ts'

/** The privileges that the login `$1` needs on tablespaces, schemas, functions and the dumped tables of extensions. */
const GRANTS_SQL = `select format('grant %s to %I', privilege, $1::text) from (
  select format('create on tablespace %I', spcname) from pg_tablespace where spcname <> 'pg_global'
  union all select format('all on schema %I', nspname) from pg_namespace where oid >= ${FIRST_USER_OID} and nspname !~ '^pg_' or nspname = 'public'
  union all select format('execute on routine %s', oid::regprocedure) from pg_proc p where proacl is not null and ${MAY_LOGIN_EXECUTE_SQL}
  union all select format('select, insert, update, delete, references on %s', unnest(extconfig)::regclass) from pg_extension) needed (privilege)`

/** Sets the search path to the database's. `$user` would name the login, so the schemas that are named after a role replace it. */
const SEARCH_PATH_SQL = `select set_config(name, replace(reset_val, '"$user"', (select concat_ws(',', '"$user"', string_agg(quote_ident(nspname), ','))
  from pg_namespace join pg_roles on rolname = nspname)), true) from pg_settings where name = 'search_path'`

/**
 * Returns SQL that rejects DDL inside the functions that `role` runs. The login owns all objects, so one owner's code could otherwise
 * replace a function that will belong to another owner.
 */
const buildGuardSql = (role: string): string => `create function pg_catalog.holdfast_guard() returns event_trigger
  language plpgsql set search_path = pg_catalog, pg_temp as ${quoteLiteral(`declare stack text; begin get diagnostics stack = pg_context;
    if session_user = ${quoteLiteral(role)} and strpos(stack, chr(10)) > 0 then raise 'a function may not run % during a restore', tg_tag; end if; end`)};
  create event trigger holdfast_guard on ddl_command_start execute function pg_catalog.holdfast_guard();
  alter event trigger holdfast_guard enable always`

/** Passes a statement through psql in hexadecimal, so that only the server parses the dump's text. */
const hideFromPsql = (statement: string): string =>
  `select convert_from('\\x${Buffer.from(statement, 'latin1').toString('hex')}', pg_client_encoding()) \\gexec`

const runAsSuperuser = async (load: LoadJob, statements: readonly AdminStatement[]): Promise<string[]> =>
  formatMissingWarnings(
    await runStatements({ ...load, connection: withDatabase(load.connection, load.database) }, statements, hideFromPsql),
  )

/**
 * Creates the schemas and extensions of a dump in the empty database, and lets `load.login` create the rest. Does nothing without a login.
 *
 * @param dump - An archive, or the path of an SQL script, from which the superuser's statements are removed.
 * @returns A warning for each extension that the server rejects.
 */
export async function prepareUnprivilegedLoad(load: LoadJob, dump: LocalArchive | string): Promise<string[]> {
  const { login } = load
  if (!login) return []
  const [role, database] = [login.role, load.database].map(quoteIdentifier)
  const script = typeof dump === 'string' ? dump : await writeDefinitions(load, dump)
  Object.assign(login, await extractAdminStatements(script, login.isImported))
  const prepare = login.prepare.map(({ statement, entry }) => ({
    statement: statement.replace(/^CREATE SCHEMA /, '$&IF NOT EXISTS '),
    entry,
  }))
  await queryRows(load.connection, `revoke all on database ${database} from public`)
  const warnings = await runAsSuperuser(load, prepare)
  await withLoadSession({ ...load, login: undefined }, async (client) => {
    await client.query((await queryColumn(client, GRANTS_SQL, login.role)).join(';'))
    await client.query(`grant all on database ${database} to ${role}; ${buildGuardSql(login.role)};
      alter role ${role} set lc_messages = 'C'; alter role ${role} set session_replication_role = replica;
      ${SEARCH_PATH_SQL}; alter role ${role} set search_path from current`)
  })
  return warnings
}

/** Converts an archive to an SQL script without rows, and returns its path. Only pg_restore knows the statements that assign owners. */
async function writeDefinitions(load: LoadJob, { path, entries }: LocalArchive): Promise<string> {
  const [list, script] = [join(load.dir, 'entries'), join(load.dir, 'definitions.sql')]
  const definitions = entries.filter((entry) => !/^(?:TABLE DATA|BLOBS)$/.test(entry.kind) && !load.shouldSkip?.(entry))
  await writeFile(list, definitions.map(({ id }) => `${id};\n`).join(''))
  const args = [entries.length > 0 ? `--use-list=${list}` : '--schema-only', `--file=${script}`, path]
  await run({ program: join(load.binDir, 'pg_restore'), args }, { signal: load.signal })
  return script
}

/**
 * Lists the materialized views. A refresh runs as the view's owner, so it is safe for a superuser's view only if no other role has code in
 * the database: in a function, domain, operator, view or index.
 */
const VIEWS_SQL = `select m.oid::regclass::text as name, statement, relispopulated as "isFilled", relowner not in ${SUPERUSERS_SQL}
    or ${HAS_ONLY_TRUSTED_CODE_SQL} and not exists (select from pg_operator where oprowner not in ${SUPERUSERS_SQL} union all
      select from pg_class c where relkind in ('r', 'm', 'p', 'v', 'f') and relowner not in ${SUPERUSERS_SQL} and not ${IS_SAFE_TO_QUERY_SQL}) as "isSafe"
  from pg_class m, format('REFRESH MATERIALIZED VIEW %s;', m.oid::regclass) statement where relkind = 'm' order by m.oid`

/**
 * Refreshes the materialized views as their owners, because their rows can depend on the role. Returns `missing`, the warnings for failed
 * refreshes, and `warnings`, which names the views that keep the login's rows.
 */
async function refreshAsOwners(load: LoadJob, { views, isImported }: LoadLogin) {
  const { safe = [], unsafe = [] } = await withLoadSession(load, async (client) => {
    const { rows } = await client.query<{ name: string; statement: string; isFilled: boolean; isSafe: boolean }>(VIEWS_SQL)
    const dumped = rows.filter(({ isFilled, statement }) => isFilled || views.includes(statement))
    // An imported view could call a SECURITY DEFINER function that now belongs to a superuser.
    const groups = Object.groupBy(dumped, ({ isSafe }) => (isSafe && !isImported ? 'safe' : 'unsafe'))
    for (const { name } of groups.safe ?? []) await client.query(`refresh materialized view ${name} with no data`)
    return groups
  })
  const names = unsafe.flatMap(({ name, isFilled }) => (isFilled ? name : [])).join(', ')
  const warning = `a temporary role filled these materialized views instead of their owners: ${names}. Their rows differ if they depend on the current role. If you trust the code that they call, run: refresh materialized view NAME`
  const statements = safe.map(({ statement }) => statement)
  return { missing: await refreshViews(load, statements), warnings: names ? [warning] : [] }
}

/** Gives the dump's schemas to `$1`. The login never owns them, because it could then rename the schema of an extension. */
const SCHEMA_OWNERS_SQL = `select format('alter schema %I owner to %I', nspname, $1::text) from pg_namespace n
  where n.oid >= ${FIRST_USER_OID} and nspname !~ '^pg_' and not exists (select from pg_depend where objid = n.oid and deptype = 'e')`

/**
 * Disables the login, and gives the loaded objects their owners, privileges, comments and event triggers. Returns `missing`, a warning for
 * each statement that the server rejects, and `warnings` for the result of the restore.
 *
 * @param owner - The role for the objects whose owner the dump does not name.
 */
export async function handOver(job: LoadJob & { login: LoadLogin }, owner: string) {
  const { login } = job
  const load = { ...job, login: undefined }
  const role = quoteIdentifier(login.role)
  await login.close()
  await withLoadSession(load, async (client) => client.query((await queryColumn(client, SCHEMA_OWNERS_SQL, owner)).join(';')))
  // With its setting, TimescaleDB lets each of its internal tables and views get its own owner.
  const rejected = await runAsSuperuser(load, [
    { statement: 'set timescaledb.restoring = on; set synchronous_commit = off;' },
    ...login.handOver,
  ])
  await withLoadSession(load, (client) =>
    client.query(`drop function pg_catalog.holdfast_guard cascade; reassign owned by ${role} to ${quoteIdentifier(owner)};
      drop owned by ${role}; update pg_database set datacl = null where datname = current_database()`),
  )
  const { missing, warnings } = await refreshAsOwners(load, login)
  return { missing: [...rejected, ...missing, ...(await runAsSuperuser(load, login.eventTriggers))], warnings }
}
