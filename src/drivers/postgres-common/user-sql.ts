import { HoldfastError, messageOf } from '../../core/errors.ts'
import { type Client, type ConnectOptions, withClient } from './connect.ts'
import { USER_SEARCH_PATH } from './session.ts'

export interface UserQuery extends ConnectOptions {
  sql: string
  /** Timeout for connecting, and for the statement. */
  timeoutMs: number
}

/**
 * Runs a query from the configuration in a read-only transaction and returns its rows as arrays. Server errors are thrown.
 *
 * Such queries name tables as applications do, so they need the database's search path. The database owner may have put functions or
 * operators on that path that shadow the built-in ones. If so, a superuser runs the query with reduced privileges or, on a standby, without
 * that path.
 */
export async function runUserSql(connection: string, { sql, ...options }: UserQuery): Promise<unknown[][]> {
  return withClient(connection, options, async (client) => {
    await client.query(`set statement_timeout = ${options.timeoutMs}`)
    const { superuser, replica, captors: shadowing } = (await client.query<SearchPathRisk>(SEARCH_PATH_RISK_SQL)).rows[0] as SearchPathRisk
    const [firstShadowing] = shadowing
    if (!superuser || !firstShadowing) {
      await client.query('begin read only; reset search_path')
      return (await client.query<unknown[]>({ text: sql, rowMode: 'array' })).rows
    }
    if (replica) return runWithoutSearchPath(client, sql, firstShadowing)
    return runAsRole(
      shadowing.every(({ owner }) => owner === firstShadowing.owner) ? firstShadowing.owner : 'pg_read_all_data',
      client,
      sql,
    )
  })
}

/** A function or operator on the search path that could run in place of a built-in one, and whose owner is not a superuser. */
interface ShadowingObject {
  name: string
  owner: string
}

interface SearchPathRisk {
  superuser: boolean
  replica: boolean
  captors: ShadowingObject[]
}

const SEARCH_PATH_RISK_SQL = `select current_setting('is_superuser') = 'on' as superuser, pg_is_in_recovery() as replica, array(
  select json_build_object('name', format('%I.%s', n.nspname, found.name), 'owner', r.rolname)
  from ${USER_SEARCH_PATH} join pg_namespace n on n.nspname = path.schema join (
    select oprnamespace as namespace, oprowner as owner, oprname as name from pg_operator
    union all select pronamespace, proowner, proname from pg_proc p
      where exists (select from pg_proc own where own.proname = p.proname and own.pronamespace = 'pg_catalog'::regnamespace)
  ) found on found.namespace = n.oid join pg_roles r on r.oid = found.owner
  where n.nspname <> 'pg_catalog' and not r.rolsuper) as captors`

/** Fallback for a standby, where the temporary function of `runAsRole` cannot be created. */
async function runWithoutSearchPath(client: Client, sql: string, { name, owner }: ShadowingObject): Promise<unknown[][]> {
  await client.query('begin read only')
  const query = client.query<unknown[]>({ text: sql, rowMode: 'array' })
  const { rows } = await query.catch((error: unknown) => {
    const why = `${name}, which belongs to the role ${owner}, would run as a superuser`
    throw new HoldfastError('SOURCE_UNFIT', `${messageOf(error)}. Write tables with their schema, because ${why}`, { cause: error })
  })
  return rows
}

/**
 * Runs the query in a temporary SECURITY DEFINER function owned by `role`. Code inside such a function cannot regain the session's
 * privileges, as it could after `set role`. The transaction is never committed.
 */
async function runAsRole(role: string, client: Client, sql: string): Promise<unknown[][]> {
  const body = `select pg_catalog.row_to_json(answer) from (${sql.replace(/;\s*$/, '')}\n) answer`
  await client.query(`begin; set local check_function_bodies = off;
    create function pg_temp.holdfast_question() returns setof json language sql security definer as ${client.escapeLiteral(body)};
    alter function pg_temp.holdfast_question() owner to ${client.escapeIdentifier(role)};
    set transaction read only; reset search_path`)
  const { rows } = await client.query<{ answer: object }>('select answer from pg_temp.holdfast_question() answer')
  return rows.map(({ answer }) => Object.values(answer))
}
