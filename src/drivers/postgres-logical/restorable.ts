import type { PreflightResult } from '../driver.ts'
import type { Client } from '../postgres-common/connect.ts'
import { type TableSelection, selectionCondition } from '../postgres-common/relations.ts'
import { quoteIdentifier } from '../postgres-common/sql.ts'
import type { DatabaseInfo } from './facts.ts'

type RestorabilityCheck = PreflightResult['findings'][number]

/** Large objects have their own privileges, so a role that can read all tables may still be unable to read them. */
export async function checkLargeObjects(client: Client, { superuser }: DatabaseInfo): Promise<RestorabilityCheck | undefined> {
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
export async function checkExcludedDependencies(client: Client, selection: TableSelection): Promise<RestorabilityCheck | undefined> {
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
