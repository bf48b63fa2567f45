/** Copies the privileges of tables, views, sequences and routines from the restored instance to the live database. */
import { messageOf } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'

/** SQL expression for the role of a row `a` of `aclexplode`. */
export const GRANTEE_SQL = `case a.grantee when 0 then 'public' else a.grantee::regrole::text end`
/** SQL expression for the end of a GRANT statement, given a row `a` of `aclexplode`. */
export const GRANT_TARGET_SQL = `${GRANTEE_SQL} || case when a.is_grantable then ' with grant option' else '' end`

/** FROM clauses for the privileges `a` of the relation or routine `$1`. */
const RELATION_ACL_SQL = `pg_class c, aclexplode(coalesce(c.relacl, acldefault(case c.relkind when 'S' then 's' else 'r' end::"char", c.relowner))) a
  where c.oid = $1::regclass`
const ROUTINE_ACL_SQL = `pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a where p.oid = $1::regprocedure`

/**
 * Returns statements that give `target` the privileges of the relation `name`, including column privileges. An owner
 * with all privileges also gets the privileges that only a newer server has, such as MAINTAIN.
 */
export const buildGrantSql = (restored: Client, name: string, target = name): Promise<string[]> =>
  queryColumn(
    restored,
    `select format('grant %s on %s to %s', string_agg(what, ', '), $2::text, whom) from (
       select a.privilege_type as what, ${GRANT_TARGET_SQL} as whom from ${RELATION_ACL_SQL}
       union all select format('%s (%I)', a.privilege_type, attname), ${GRANT_TARGET_SQL} from pg_attribute, aclexplode(attacl) a
         where attrelid = $1::regclass and not attisdropped) rights group by whom
     union all select format('grant all on %s to %s', $2::text, relowner::regrole) from pg_class
       where oid = $1::regclass and relkind <> 'S' and coalesce(relacl @> (acldefault('r', relowner))[1], true)`,
    name,
    target,
  )

/** Returns statements that grant the privileges of a routine. `name` includes the argument types. */
export const buildRoutineGrantSql = (restored: Client, name: string): Promise<string[]> =>
  queryColumn(
    restored,
    `select format('grant execute on routine %s to %s', p.oid::regprocedure, ${GRANT_TARGET_SQL}) from ${ROUTINE_ACL_SQL}`,
    name,
  )

/** New objects in the live database, and the statements that grant their original privileges. */
export interface ObjectPrivileges {
  relations: readonly string[]
  routines?: readonly string[]
  grants: readonly string[]
}

/**
 * Applies the original privileges in the open transaction. First revokes all privileges, because default privileges may
 * grant access that was revoked from the original.
 *
 * @returns A warning for each failed grant, for example to a dropped role.
 */
export async function applyGrants(
  live: Client,
  { relations, routines = [], grants }: ObjectPrivileges,
): Promise<Warning[]> {
  const revokeAll = async (name: string, aclSql: string, keyword = '') => {
    const roles = await queryColumn(live, `select distinct ${GRANTEE_SQL} from ${aclSql}`, name)
    if (roles.length > 0) await live.query(`revoke all on ${keyword} ${name} from ${roles.join(', ')} cascade`)
  }
  for (const name of relations) await revokeAll(name, RELATION_ACL_SQL)
  for (const name of routines) await revokeAll(name, ROUTINE_ACL_SQL, 'routine')
  const warnings: Warning[] = []
  for (const sql of grants)
    await live.query(`savepoint attempt; ${sql}; release attempt`).catch(async (error: unknown) => {
      await live.query('rollback to attempt')
      warnings.push({ id: 'privileges', message: `cannot ${sql}: ${messageOf(error)}` })
    })
  return warnings
}
