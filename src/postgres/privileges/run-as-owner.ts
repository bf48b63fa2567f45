/**
 * Runs statements with the privileges of a table's owner. Except for `withOwnerTransaction` and `withOwnerSettings`,
 * every function needs an open transaction.
 *
 * Writing to a table can execute the owner's code, for example in a trigger or a default. SET ROLE is not enough
 * protection, because that code could switch back to the session's role. The statements therefore run in a SECURITY
 * DEFINER function, which forbids role changes.
 */
import { type Client, queryColumn, queryValue } from '../connection/client.ts'
import { NO_EVENT_TRIGGERS, USER_SEARCH_PATH } from '../connection/session-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { generateTempName } from '../restore/restore-sessions.ts'

/** Options for running statements as a table's owner. `enableTriggers` and `bypassPolicies` require a superuser. */
interface RunAsOwnerOptions {
  /** If true, enables triggers for these statements in a session that has them disabled. */
  enableTriggers?: boolean
  /** If true, bypasses row-level security by running the statements as a temporary role with BYPASSRLS. */
  bypassPolicies?: boolean
  /**
   * Set for definitions from the restored instance. They run with the user's search path only if it is trustworthy.
   * Some definitions need that path: NULLIF, for example, has no syntax for the schema of its operator.
   */
  isDefinition?: boolean
}

/**
 * SQL that applies an application's time zone, row security and search path, before statements run as a table's owner.
 * `pg_catalog` comes first on the search path, so that built-in names cannot be shadowed.
 */
export const ENTER_OWNER_SQL = `reset timezone; set row_security = on; select set_config('search_path', concat_ws(',', 'pg_catalog',
  (select '"$user"' from pg_settings where name = 'search_path' and strpos(reset_val, '$user') > 0),
  (select string_agg(quote_ident(path.schema), ',' order by path.at) from ${USER_SEARCH_PATH}), 'pg_temp'), false)`
/**
 * SQL that restores the safe search path after statements have run as the table's owner. Also closes all cursors,
 * because a WITH HOLD cursor would be evaluated at commit time.
 */
export const LEAVE_OWNER_SQL = 'set search_path = pg_catalog, pg_temp; close all'

/**
 * Query that is true if a role without the privileges of the owner `$1` has overloaded a built-in function or operator
 * on the user's search path. A definition could then call `public.cardinality(text[])`, for example, and run that
 * role's code as the owner (CVE-2018-1058).
 */
const UNTRUSTED_OVERLOAD_SQL = `with callable (name, namespace, owner) as (
    select proname, pronamespace, proowner from pg_proc union all select oprname, oprnamespace, oprowner from pg_operator)
  select exists (select from callable join pg_namespace n on n.oid = namespace join ${USER_SEARCH_PATH} on path.schema = n.nspname
    where not pg_has_role(owner, $1::name, 'member') and name in (select name from callable where namespace = 'pg_catalog'::regnamespace))`

/** Runs the statements as `owner` and returns the row count of the last one. */
export async function runAsOwner(
  live: Client,
  owner: string,
  statements: readonly string[],
  options: RunAsOwnerOptions = {},
): Promise<number> {
  if (statements.length === 0) return 0
  const name = generateTempName()
  const role = options.bypassPolicies ? name : quoteIdentifier(owner)
  const isPathUnsafe = options.isDefinition && (await queryValue<boolean>(live, UNTRUSTED_OVERLOAD_SQL, owner))
  const all = isPathUnsafe ? ['set local search_path = pg_catalog, pg_temp', ...statements] : statements
  const steps = all.map((sql) => `execute ${live.escapeLiteral(sql)};`).join(' ')
  const body = `declare count int8; begin ${steps} get diagnostics count = row_count; return count; end`
  // Disabling row-level security instead would lock the table.
  if (options.bypassPolicies) await live.query(`create role ${role} bypassrls in role ${quoteIdentifier(owner)}`)
  await live.query(`create function pg_temp.${name}() returns int8 language plpgsql security definer
    set quote_all_identifiers = off as ${live.escapeLiteral(body)};
    alter function pg_temp.${name}() owner to ${role}; ${options.enableTriggers ? 'reset session_replication_role;' : ''} ${ENTER_OWNER_SQL}`)
  const [count] = await queryColumn(live, `select pg_temp.${name}()`)
  await live.query(
    `${LEAVE_OWNER_SQL}; ${options.enableTriggers ? `${NO_EVENT_TRIGGERS};` : ''} drop function pg_temp.${name}()`,
  )
  if (options.bypassPolicies) await live.query(`drop role ${role}`)
  return Number(count)
}

/**
 * Runs `use` with an application's time zone and search path. Only for commands such as ANALYZE, which switch to the
 * owner themselves.
 */
export async function withOwnerSettings(live: Client, use: () => Promise<unknown>): Promise<void> {
  await live.query(ENTER_OWNER_SQL)
  await use()
  await live.query(LEAVE_OWNER_SQL)
}

/**
 * Fires pending deferred triggers as the table's owner. Call this function before the commit, which would otherwise
 * fire the triggers with the privileges of the session's role.
 */
export async function fireDeferredTriggers(live: Client, owner: string, options: RunAsOwnerOptions): Promise<void> {
  const countWrites = async () =>
    String(await queryColumn(live, 'select sum(n_tup_ins + n_tup_upd + n_tup_del) from pg_stat_xact_user_tables'))
  // A trigger can queue more deferred triggers, so repeat until no rows change.
  for (let before = '', now = await countWrites(); now !== before; before = now, now = await countWrites())
    await runAsOwner(live, owner, ['set constraints all immediate'], options)
}

/**
 * Grants the owner missing privileges on the tables' schemas, and returns the statements that revoke them. A superuser
 * may have put a table in a schema that its owner cannot use.
 */
export async function grantTemporarySchemaAccess(
  live: Client,
  owner: string,
  tables: readonly string[],
  privileges: readonly string[],
): Promise<string[]> {
  const missing = await queryColumn(
    live,
    `select distinct format('%s on schema %I', what, (parse_ident(name))[1]) from unnest($2::text[]) name, unnest($3::text[]) what
     where not has_schema_privilege($1::name, (parse_ident(name))[1], what)`,
    owner,
    tables,
    privileges,
  )
  for (const privilege of missing) await live.query(`grant ${privilege} to ${quoteIdentifier(owner)}`)
  return missing.map((privilege) => `revoke ${privilege} from ${quoteIdentifier(owner)}`)
}

/**
 * Runs `body` in a new transaction, and commits it. If the session's role is a superuser, `owner` meanwhile has
 * `privileges` on the schemas of `objects`, which are quoted schema names or qualified table names.
 */
export async function withOwnerTransaction<T>(
  live: Client,
  { owner, objects, privileges }: { owner: string; objects: readonly string[]; privileges: readonly string[] },
  body: () => Promise<T>,
): Promise<T> {
  try {
    await live.query('begin')
    const isSuperuser = (await queryValue(live, 'show is_superuser')) === 'on'
    const revokes = isSuperuser ? await grantTemporarySchemaAccess(live, owner, objects, privileges) : []
    const result = await body()
    await fireDeferredTriggers(live, owner, {})
    await live.query([...revokes, 'commit'].join('; '))
    return result
  } catch (error) {
    await live.query('rollback')
    throw error
  }
}

/** The first statement of a validation, which then fails instead of skipping the rows that a policy hides. */
export const NO_ROW_SECURITY = 'set local row_security = off'
