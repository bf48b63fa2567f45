/**
 * Copies the row-level security of a table to a new table, and detects whether its policies or privileges changed since
 * the backup.
 */
import pg from 'pg'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { runAsOwner } from '../../postgres/privileges/run-as-owner.ts'
import type { TableInfo } from './table-info.ts'

/** Query for the statements that give the table `$2` the row-level security of the table `$1`. */
const ROW_SECURITY_SQL = `select format('alter table %s enable row level security', $2::text) from pg_class where oid = $1::regclass and relrowsecurity
  union all select format('alter table %s force row level security', $2::text) from pg_class where oid = $1::regclass and relforcerowsecurity
  union all select format('create policy %I on %s as %s for %s to %s %s %s', policyname, $2::text, permissive, cmd,
      (select string_agg(quote_ident(role), ', ') from unnest(roles) role), 'using (' || qual || ')', 'with check (' || with_check || ')')
    from pg_policies where format('%I.%I', schemaname, tablename) = $1::regclass::text`

/** Query for the privileges on the table `$1` and on its columns. */
const PRIVILEGES_SQL = `select concat_ws(' ', a.privilege_type, a.grantee::regrole, a.grantor::regrole, a.is_grantable, acls.name) from (
    select null, coalesce(relacl, acldefault('r', relowner)) from pg_class where oid = $1::regclass
    union all select attname, attacl from pg_attribute where attrelid = $1::regclass and not attisdropped) acls (name, acl), aclexplode(acl) a`

/** Returns statements that give `target` the row-level security settings and policies of a table. */
export async function buildPolicySql(
  restored: Client,
  { name, bareName }: TableInfo,
  target: string,
): Promise<string[]> {
  const [oid] = await queryColumn<number>(restored, 'select $1::regclass::oid', name)
  const [[, newName = ''] = []] = await queryColumn<string[]>(restored, 'select parse_ident($1)', target)
  const hasPolicies = (await queryColumn(restored, 'select 1 from pg_policy where polrelid = $1', oid)).length > 0
  return withRollback(restored, async () => {
    // A subquery in a policy can refer to its own table. Rename the table temporarily so that PostgreSQL prints the new
    // name.
    if (hasPolicies && newName !== bareName)
      await restored.query(`alter table ${name} rename to ${restored.escapeIdentifier(newName)}`)
    return queryColumn(restored, ROW_SECURITY_SQL, oid, target)
  })
}

/** Returns true if a table has the same privileges and row-level security in both databases. */
export async function hasSameAccess({ restored, live }: TableRestoreSessions, table: TableInfo): Promise<boolean> {
  const { name } = table
  // PostgreSQL 17 added the privilege MAINTAIN, which an upgrade grants to the owner.
  const hasMaintain = Number(await queryValue(restored, 'show server_version_num')) >= 170_000
  const privileges = (await queryColumn(live, PRIVILEGES_SQL, name)).filter(
    (line) => hasMaintain || !line.startsWith('MAINTAIN '),
  )
  if (!isSameSet(await queryColumn(restored, PRIVILEGES_SQL, name), privileges)) return false
  const before = await queryColumn(restored, ROW_SECURITY_SQL, name, name)
  const now = await queryColumn(live, ROW_SECURITY_SQL, name, name)
  if (isSameSet(before, now)) return true
  try {
    return isSameSet(await reprintRowSecurity(restored, table, before), await reprintRowSecurity(restored, table, now))
  } catch (error) {
    // For example, a live policy uses an object that is newer than the backup.
    if (error instanceof pg.DatabaseError) return false
    throw error
  }
}

/**
 * Applies the statements to the restored table, and prints them again. The text of a condition can change in a restore
 * or an upgrade.
 */
const reprintRowSecurity = (
  restored: Client,
  { name, bareOwner }: TableInfo,
  statements: readonly string[],
): Promise<string[]> =>
  withRollback(restored, async () => {
    const dropSql = `select format('drop policy %I on %s', polname, $1::regclass) from pg_policy where polrelid = $1::regclass`
    const reset = [
      ...(await queryColumn(restored, dropSql, name)),
      `alter table ${name} disable row level security, no force row level security`,
    ]
    await restored.query(reset.join('; '))
    await runAsOwner(restored, bareOwner, statements, { isDefinition: true })
    return queryColumn(restored, ROW_SECURITY_SQL, name, name)
  })

async function withRollback<T>(restored: Client, use: () => Promise<T>): Promise<T> {
  await restored.query('begin; savepoint before_change')
  try {
    return await use()
  } finally {
    await restored.query('rollback to before_change')
  }
}

const isSameSet = (a: readonly string[], b: readonly string[]): boolean =>
  JSON.stringify(a.toSorted()) === JSON.stringify(b.toSorted())
