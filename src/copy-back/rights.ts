/** A table that is created in the live database lets in the same roles as the restored one, and no others. */
import type { Client } from '../drivers/postgres-common/connect.ts'
import { queryColumn } from './sessions.ts'
import type { TableInfo } from './tables.ts'

const GRANTEE_SQL = `case a.grantee when 0 then 'public' else a.grantee::regrole::text end`
const GRANT_TARGET_SQL = `${GRANTEE_SQL} || case when a.is_grantable then ' with grant option' else '' end`
const ACL_ENTRIES_SQL = `aclexplode(coalesce(c.relacl, acldefault(case c.relkind when 'S' then 's' else 'r' end::"char", c.relowner))) a`

/** Revokes all privileges on a new relation, because default privileges may grant access that was revoked from the original. */
export async function revokeAllPrivileges(live: Client, name: string): Promise<void> {
  const roles = await queryColumn(
    live,
    `select distinct ${GRANTEE_SQL} from pg_class c, ${ACL_ENTRIES_SQL} where c.oid = $1::regclass`,
    name,
  )
  if (roles.length > 0) await live.query(`revoke all on ${name} from ${roles.join(', ')} cascade`)
}

/** Returns statements that give `target` the privileges of the table or sequence `name`, including column privileges. */
export const buildGrantSql = (restored: Client, name: string, target = name): Promise<string[]> =>
  queryColumn(
    restored,
    `select format('grant %s on %s to %s', string_agg(what, ', '), $2::text, whom) from (
       select a.privilege_type as what, ${GRANT_TARGET_SQL} as whom from pg_class c, ${ACL_ENTRIES_SQL} where c.oid = $1::regclass
       union all select format('%s (%I)', a.privilege_type, attname), ${GRANT_TARGET_SQL} from pg_attribute, aclexplode(attacl) a
         where attrelid = $1::regclass and not attisdropped) rights group by whom`,
    name,
    target,
  )

/** Returns statements that create a schema with its original owner and privileges. */
export const buildSchemaSql = (restored: Client, schema: string): Promise<string[]> =>
  queryColumn(
    restored,
    `select format('create schema if not exists %I authorization %s', nspname, nspowner::regrole) from pg_namespace where oid = $1::regnamespace
     union all select format('grant %s on schema %I to %s', a.privilege_type, nspname, ${GRANT_TARGET_SQL}) from pg_namespace, aclexplode(nspacl) a
       where oid = $1::regnamespace`,
    schema,
  )

/** Returns statements that give `target` the row-level security settings and policies of a table. */
export async function buildPolicySql(restored: Client, { name, bareName }: TableInfo, target: string): Promise<string[]> {
  const [oid] = await queryColumn<number>(restored, 'select $1::regclass::oid', name)
  const [[, newName = ''] = []] = await queryColumn<string[]>(restored, 'select parse_ident($1)', target)
  const hasPolicies = (await queryColumn(restored, 'select 1 from pg_policy where polrelid = $1', oid)).length > 0
  await restored.query('begin')
  try {
    // A subquery in a policy can refer to its own table. Rename the table temporarily so that PostgreSQL prints the new name.
    if (hasPolicies && newName !== bareName) await restored.query(`alter table ${name} rename to ${restored.escapeIdentifier(newName)}`)
    return await queryColumn(
      restored,
      `select format('alter table %s enable row level security', $2::text) from pg_class where oid = $1 and relrowsecurity
       union all select format('alter table %s force row level security', $2::text) from pg_class where oid = $1 and relforcerowsecurity
       union all select format('create policy %I on %s as %s for %s to %s %s %s', policyname, $2::text, permissive, cmd,
           (select string_agg(quote_ident(role), ', ') from unnest(roles) role), 'using (' || qual || ')', 'with check (' || with_check || ')')
         from pg_policies where format('%I.%I', schemaname, tablename) = $1::regclass::text`,
      oid,
      target,
    )
  } finally {
    await restored.query('rollback')
  }
}
