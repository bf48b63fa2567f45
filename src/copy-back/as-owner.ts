/**
 * Triggers, defaults, checks and generated columns are the code of a table's owner. Whatever may run it is done in a function of
 * the owner, which cannot go back to the session's rights as it could after SET ROLE. All of this needs an open transaction.
 */
import type { Client } from '../drivers/postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS, USERS_PATH } from '../drivers/postgres-common/session.ts'
import { identifier } from '../drivers/postgres-common/sql.ts'
import { uniqueName, valuesOf } from './sessions.ts'

/** Both need a superuser. */
export interface OwnerOptions {
  /** The session runs without triggers, and they are to fire for these statements. */
  wakeTriggers?: boolean
  /** By a role that is never committed: switching the policies off would lock the table. */
  bypassPolicies?: boolean
}

/** As the applications have it, but a name of PostgreSQL's own keeps its meaning. */
const ENTER = `reset timezone; set row_security = on; select set_config('search_path', concat_ws(',', 'pg_catalog',
  (select string_agg(quote_ident(path.schema), ',' order by path.at) from ${USERS_PATH}), 'pg_temp'), false)`
/** A cursor that is held would be read at the commit. */
const LEAVE = 'set search_path = pg_catalog, pg_temp; close all'

/** Gives the number of rows of the last statement. */
export async function runAsOwner(live: Client, owner: string, statements: readonly string[], options: OwnerOptions = {}): Promise<number> {
  if (statements.length === 0) return 0
  const name = uniqueName()
  const role = options.bypassPolicies ? name : identifier(owner)
  const steps = statements.map((sql) => `execute ${live.escapeLiteral(sql)};`).join(' ')
  const body = `declare count int8; begin ${steps} get diagnostics count = row_count; return count; end`
  if (options.bypassPolicies) await live.query(`create role ${role} bypassrls in role ${identifier(owner)}`)
  await live.query(`create function pg_temp.${name}() returns int8 language plpgsql security definer as ${live.escapeLiteral(body)};
    alter function pg_temp.${name}() owner to ${role}; ${options.wakeTriggers ? 'reset session_replication_role;' : ''} ${ENTER}`)
  const [count] = await valuesOf(live, `select pg_temp.${name}()`)
  await live.query(`${LEAVE}; ${options.wakeTriggers ? `${NO_EVENT_TRIGGERS};` : ''} drop function pg_temp.${name}()`)
  if (options.bypassPolicies) await live.query(`drop role ${role}`)
  return Number(count)
}

/** Deferred triggers would run at the commit, as the session's role. One may defer others, so this repeats until none writes. */
export async function fireDeferred(live: Client, owner: string, options: OwnerOptions): Promise<void> {
  const written = async () => String(await valuesOf(live, 'select sum(n_tup_ins + n_tup_upd + n_tup_del) from pg_stat_xact_user_tables'))
  for (let before = '', now = await written(); now !== before; before = now, now = await written())
    await runAsOwner(live, owner, ['set constraints all immediate'], options)
}

/** A superuser may have put a table into a schema where its owner has no rights. Gives the statements that take them back. */
export async function lendSchemas(live: Client, owner: string, tables: readonly string[], rights: readonly string[]): Promise<string[]> {
  const lacking = await valuesOf(
    live,
    `select distinct format('%s on schema %I', what, (parse_ident(name))[1]) from unnest($2::text[]) name, unnest($3::text[]) what
     where not has_schema_privilege($1::name, (parse_ident(name))[1], what)`,
    owner,
    tables,
    rights,
  )
  for (const right of lacking) await live.query(`grant ${right} to ${identifier(owner)}`)
  return lacking.map((right) => `revoke ${right} from ${identifier(owner)}`)
}
