/**
 * Finds the types, NOT NULL and check constraints of the live database that would refuse restored rows. Does not write to the
 * live database.
 */
import pg from 'pg'
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { type Client, queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { type TableRestoreSessions, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import { isSafeExpressionSql } from '../../postgres/privileges/user-code.ts'
import { findTypeChanges } from './changed-types.ts'
import { INTO_HINT, type TableRestorePlan } from './choose-strategy.ts'
import type { TableInfo } from './table-info.ts'

interface RowConstraint {
  /** The name in messages, such as `the check positive of public.orders`. */
  name: string
  /** An SQL condition on the columns of the table, or on `VALUE` for a domain. Null if it may run user-defined code. */
  condition: string | null
  isValid: boolean
  /** The partition that has the constraint, unless it applies to the whole table. */
  partition?: string | null
  /** The column, if the constraint is NOT NULL and the column has no default. */
  requiredColumn?: string | null
  /** The column, if the constraint is NOT NULL. */
  notNullColumn?: string | null
}

/**
 * The text of the check constraint `k`, if it only uses built-in types and functions. Those have OIDs with at most four
 * digits.
 */
const CONDITION_SQL = `case when k.conbin::text !~* 'type(id)? \\d{5}'
  and ${isSafeExpressionSql(`replace(k.conbin::text, '{COERCETODOMAINVALUE', '{VAR')`)} then pg_get_expr(k.conbin, k.conrelid) end`

/** Query for the constraints of the table `$1` and of its partitions. An inherited constraint is listed once. */
const TABLE_CONSTRAINTS_SQL = `with tables (oid, parent) as (
    select $1::regclass, null::regclass union select relid, parentrelid from pg_partition_tree($1::regclass) where level > 0)
  select format('the check %I of %s', conname, t.oid) as name, ${CONDITION_SQL} as condition, convalidated as "isValid",
      nullif(t.oid, $1::regclass)::text as partition, null as "requiredColumn", null as "notNullColumn"
    from tables t join pg_constraint k on conrelid = t.oid
    where contype = 'c' and (parent is null or coninhcount = 0) and to_jsonb(k) ->> 'conenforced' is distinct from 'false'
  union all select format('NOT NULL on %s.%I', t.oid, attname), format('num_nulls(t.%I) = 0', attname),
      not exists (select from pg_constraint where (conrelid, contype, conkey[1]) = (attrelid, 'n', attnum) and not convalidated),
      nullif(t.oid, $1::regclass)::text, case when not atthasdef and attidentity = '' and typdefaultbin is null then quote_ident(attname) end,
      quote_ident(attname)
    from tables t join pg_attribute a on attrelid = t.oid join pg_type on pg_type.oid = atttypid
    where attnum > 0 and attnotnull and not exists (select from pg_attribute p where (p.attrelid, p.attname) = (parent, a.attname) and p.attnotnull)
  order by 1`

/** Query for the constraints of the type `$1` and of the domains that it is based on. */
const DOMAIN_CONSTRAINTS_SQL = `with recursive domains (oid) as (
    select to_regtype($1)::oid union select typbasetype from domains join pg_type using (oid))
  select format('the check %I of the domain %s', conname, contypid::regtype) as name, ${CONDITION_SQL} as condition, convalidated as "isValid"
    from domains d join pg_constraint k on contypid = d.oid where d.oid <> 0 and contype = 'c'
  union all select format('NOT NULL on the domain %s', oid::regtype), 'num_nulls(VALUE) = 0', true from domains join pg_type using (oid) where typnotnull
  order by 1`

export interface Violation {
  /** The name of the constraint in messages. */
  name: string
  /** The number of rows that violate it. Undefined if it cannot be evaluated in the restored instance. */
  rows: number | undefined
  /** The column, if the constraint belongs to its type or domain. */
  column?: string
  isNotValid?: boolean
  /** True if the type of the column has changed, rather than a constraint. */
  isOfType?: boolean
}

/**
 * Evaluates the live constraints on the restored rows. For a table that does not exist yet, only the constraints of
 * domains apply.
 *
 * @param from - A FROM clause for the rows to copy, with the alias `t`.
 * @param options - With `isRevert`, `from` has only some columns, so the constraints of the table are not evaluated.
 */
export async function findViolations(
  sessions: TableRestoreSessions,
  plan: TableRestorePlan,
  from: string,
  { isRevert = false } = {},
): Promise<Violation[]> {
  const { table } = plan
  const found = await findTypeViolations(sessions, plan, from)
  const check = async ({ name, isValid }: RowConstraint, filter: string | undefined, column?: string) => {
    const rows = await countMatches(sessions.restored, from, filter)
    if (rows !== 0) found.push({ name, rows, column, isNotValid: !isValid })
  }
  if (plan.way === 'merge' && !isRevert)
    for (const constraint of await listUnprovenConstraints(sessions, TABLE_CONSTRAINTS_SQL, table.name)) {
      const { notNullColumn, requiredColumn } = constraint
      const getsDefault = notNullColumn && !requiredColumn && !table.columns.some(({ name }) => name === notNullColumn)
      if (!getsDefault) await check(constraint, buildTableFilter(constraint, table, plan.existing))
    }
  for (const { name, domain } of table.columns)
    for (const constraint of domain
      ? await listUnprovenConstraints(sessions, DOMAIN_CONSTRAINTS_SQL, domain.name)
      : []) {
      const filter = `(select not (${constraint.condition}) from (select t.${name}) v (value))`
      await check(constraint, constraint.condition !== null && domain?.hasBuiltInBase ? filter : undefined, name)
    }
  return found
}

/** Like {@link findViolations}, for only the types that have changed. */
export async function findTypeViolations(sessions: TableRestoreSessions, plan: TableRestorePlan, from: string) {
  const found: Violation[] = []
  for (const { name, column, filter, isMissing } of await findTypeChanges(sessions, plan)) {
    const rows = await countMatches(sessions.restored, from, filter)
    if (rows !== 0 || isMissing) found.push({ name, rows, column, isOfType: true })
  }
  return found
}

/** Says why a copy-back is refused and what to do about it, if any of the violations has rows. */
export function describeRefusal(violations: readonly Violation[]): { reason: string; next: string } | undefined {
  const counted = violations.filter(({ rows }) => rows)
  if (counted.length === 0) return undefined
  const reasons = counted.map(
    ({ name, rows = 0 }) => `${plural(rows, 'row')} ${rows === 1 ? 'violates' : 'violate'} ${name}`,
  )
  const hasType = counted.some(({ isOfType }) => isOfType)
  const advice = hasType ? 'Give the type its old definition first' : 'Drop such a constraint first'
  return { reason: reasons.join(', '), next: `${advice}. ${INTO_HINT}` }
}

/** Returns a sentence for each constraint or type that could not be evaluated. */
export const describeUnchecked = (violations: readonly Violation[]): string[] =>
  violations.map(
    ({ name, isNotValid }) =>
      `The copy-back is refused if a row violates ${name}${isNotValid ? ', which is NOT VALID and' : '. That'} was not checked`,
  )

/**
 * Checks that the live types accept the rows of `from`. The server's own error would quote a value, which must be hidden.
 *
 * @throws SOURCE_UNFIT if a type refuses a row.
 */
export async function requireFittingTypes(sessions: TableRestoreSessions, plan: TableRestorePlan, from: string) {
  const refusal = describeRefusal(await findTypeViolations(sessions, plan, from))
  if (refusal)
    throw errors.sourceUnfit(`Cannot copy ${plan.table.name} back, and no row was written: ${refusal.reason}`, {
      object: plan.table.name,
      next: `give the type its old definition, and copy back again. ${INTO_HINT}`,
    })
}

/** Returns the live constraints, except for constraints that are also valid in the restored instance. */
async function listUnprovenConstraints(
  { restored, live }: TableRestoreSessions,
  sql: string,
  object: string,
): Promise<RowConstraint[]> {
  const valid = (await queryRows<RowConstraint>(restored, sql, object)).filter(({ isValid }) => isValid)
  const all = await queryRows<RowConstraint>(live, sql, object)
  return all.filter(({ name, condition }) => !valid.some((old) => old.name === name && old.condition === condition))
}

/** Returns an SQL condition for the rows that violate a constraint of the live table. */
function buildTableFilter(
  { condition, partition, requiredColumn }: RowConstraint,
  table: TableInfo,
  existing: TableInfo,
) {
  if (condition === null) return undefined
  // A column that is newer than the backup stays null, unless a trigger fills it.
  const staysNull =
    requiredColumn && existing.triggers.length === 0 && !table.columns.some(({ name }) => name === requiredColumn)
  const filter = staysNull ? 'true' : `not (${condition})`
  return partition
    ? `t.tableoid in (select relid from pg_partition_tree(${pg.escapeLiteral(partition)})) and ${filter}`
    : filter
}

const countMatches = async (restored: Client, from: string, filter: string | undefined) =>
  filter === undefined
    ? undefined
    : tryCount(restored, `select count(*) from (select t.tableoid, t.* from ${from}) t where ${filter}`)

/**
 * Runs a query for one number in the restored instance. Returns undefined if it fails, for example because it uses a
 * column that is newer than the backup.
 */
export const tryCount = (restored: Client, sql: string): Promise<number | undefined> =>
  withoutUserCode(restored, () => queryColumn(restored, sql)).then(Number, async (error: unknown) => {
    if (!(error instanceof pg.DatabaseError)) throw error
    await restored.query('rollback to reading; release reading')
    return undefined
  })

/**
 * Replaces the types of a new table that may refuse restored rows, so that it can take all rows. A domain becomes its
 * base type, and a changed or missing type becomes text.
 */
export async function withoutViolatedTypes(
  sessions: TableRestoreSessions,
  plan: TableRestorePlan,
): Promise<TableRestorePlan> {
  if (plan.way !== 'new table') return plan
  const violations = await findViolations(sessions, plan, `${plan.table.name} t`)
  const columns = plan.table.columns.map((column) => {
    const own = violations.filter((violation) => violation.column === column.name)
    if (own.some(({ isOfType }) => isOfType)) return { ...column, type: 'text' }
    return column.domain && own.length > 0 ? { ...column, type: column.domain.baseType } : column
  })
  return { ...plan, table: { ...plan.table, columns } }
}
