/** Restores the check constraints and foreign keys of a recreated table. */
import { messageOf } from '../../core/errors.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import { NO_ROW_SECURITY, runAsOwner, withOwnerTransaction } from '../../postgres/privileges/run-as-owner.ts'
import { LIVE_LOCK_TIMEOUT, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { formatOrphanAdvice, ORPHANS_QUERY_SQL } from './related-tables.ts'
import type { TableInfo } from './table-info.ts'

const UNVALIDATED_CHECKS_SQL = `select conrelid::regclass::text as table, quote_ident(conname) as name, pg_get_userbyid(relowner) as owner
  from pg_constraint k join pg_class c on c.oid = conrelid
  where contype = 'c' and not convalidated and coninhcount = 0 and to_jsonb(k) ->> 'conenforced' is distinct from 'false'
    and conrelid = any($1::regclass[]) order by 1, 2`

/**
 * Validates the NOT VALID check constraints of a recreated table, without blocking readers or writers.
 *
 * A constraint that queries other tables may have been marked NOT VALID because those tables were empty in the
 * temporary restore. Such a constraint can pass validation in the live database.
 *
 * @returns A warning for each failure, with the statement to retry.
 */
export async function validateCheckConstraints(live: Client, { tree }: TableInfo): Promise<string[]> {
  const warnings: string[] = []
  for (const { table, name, owner } of await queryRows<Record<'table' | 'name' | 'owner', string>>(
    live,
    UNVALIDATED_CHECKS_SQL,
    tree,
  )) {
    const validate = `alter table ${table} validate constraint ${name}`
    try {
      await withOwnerTransaction(live, { owner, objects: [table], privileges: ['usage'] }, () =>
        runAsOwner(live, owner, [validate]),
      )
    } catch (error) {
      warnings.push(`the check ${name} of ${table} is NOT VALID: ${messageOf(error)}. To try again: ${validate};`)
    }
  }
  return warnings
}

/**
 * Returns statements that add to a restored partition the NOT VALID check and not-null constraints that it inherits
 * from its parent table. pg_dump omits these constraints, but ATTACH PARTITION requires them. The definitions are read
 * from the live parent table, so that they match.
 */
export async function buildInheritedCheckSql(
  { restored, live }: TableRestoreSessions,
  { name }: TableInfo,
): Promise<string[]> {
  const { rows } = await restored.query<{ parent: string; check: string }>(
    `select inhparent::regclass::text as parent, conname as check from pg_constraint join pg_inherits on inhrelid = conrelid
     join pg_class c on c.oid = conrelid where conrelid = $1::regclass and relispartition and contype in ('c', 'n') and not convalidated and not conislocal`,
    [name],
  )
  return queryColumn(
    live,
    `select format('alter table %s add constraint %I %s', $1::text, conname, pg_get_constraintdef(oid)) from pg_constraint
     where conrelid = to_regclass($2) and conname = any($3::name[])`,
    name,
    rows[0]?.parent,
    rows.map(({ check }) => check),
  )
}

interface ForeignKey {
  table: string
  name: string
  definition: string
  /** The comment on the foreign key, as an SQL literal or `NULL`. */
  comment: string
  /**
   * True if the referencing table is partitioned. Before PostgreSQL 18, a partitioned table does not accept a NOT VALID
   * foreign key.
   */
  isPartitioned: boolean
  owner: string
  referencedTable: string
  /** True if row-level security on either table also applies to its owner. */
  forcesPolicies: boolean
  orphansQuery: string
}

const FOREIGN_KEYS_SQL = `select k.conrelid::regclass::text as table, quote_ident(k.conname) as name, c.relkind = 'p' as "isPartitioned",
    regexp_replace(pg_get_constraintdef(k.oid), ' NOT VALID$', '') as definition, quote_nullable(obj_description(k.oid, 'pg_constraint')) as comment,
    pg_get_userbyid(c.relowner) as owner, k.confrelid::regclass::text as "referencedTable",
    exists (select from pg_class where oid in (k.conrelid, k.confrelid) and relforcerowsecurity) as "forcesPolicies",
    ${ORPHANS_QUERY_SQL} as "orphansQuery"
  from pg_constraint k join pg_class c on c.oid = k.conrelid
  where k.contype = 'f' and k.conparentid = 0 and k.conrelid = any($1::regclass[]) order by 1, 2`

/**
 * Adds and validates the foreign keys that the live table lacks. Each key is added in its own short transaction,
 * because adding a key blocks writes to the referenced table. The validation runs as the owner, because it evaluates
 * the index expressions of both tables.
 *
 * @returns A warning for each failure, with the statement to retry.
 */
export async function addForeignKeys({ restored, live }: TableRestoreSessions, { tree }: TableInfo): Promise<string[]> {
  const isSuperuser = (await queryValue(live, 'show is_superuser')) === 'on'
  const present = await queryRows<ForeignKey>(live, FOREIGN_KEYS_SQL, tree)
  const warnings: string[] = []
  for (const key of await queryRows<ForeignKey>(restored, FOREIGN_KEYS_SQL, tree)) {
    const { table, name, definition, comment, isPartitioned, owner, referencedTable, forcesPolicies } = key
    const access = { owner, objects: [table, referencedTable], privileges: ['usage'] }
    const asOwner = (sql: string) =>
      runAsOwner(live, owner, [NO_ROW_SECURITY, sql], { bypassPolicies: isSuperuser && forcesPolicies })
    const add = `alter table ${table} add constraint ${name} ${definition}`
    const validate = `alter table ${table} validate constraint ${name}`
    let isAdded = present.some((other) => other.table === table && other.name === name)
    try {
      if (!isAdded)
        await withOwnerTransaction(live, access, async () => {
          await live.query(`set local statement_timeout = '${LIVE_LOCK_TIMEOUT}'`)
          await (isPartitioned ? asOwner(add) : live.query(`${add} not valid`))
          await live.query(`comment on constraint ${name} on ${table} is ${comment}`)
        })
      isAdded = true
      if (!definition.endsWith(' NOT ENFORCED')) await withOwnerTransaction(live, access, () => asOwner(validate))
    } catch (error) {
      const [state, sql] = isAdded ? ['NOT VALID', validate] : ['missing', add]
      const advice = (error as { code?: string }).code === '23503' ? ` ${formatOrphanAdvice(key)}` : ''
      warnings.push(
        `the foreign key ${name} of ${table} is ${state}: ${messageOf(error)}.${advice} To try again: ${sql};`,
      )
    }
  }
  return warnings
}
