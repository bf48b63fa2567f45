/** Decides whether a restored table is recreated, merged or written to a new table. */
import { errors } from '../../core/errors.ts'
import { formatRestoreLoginHint } from '../../core/shell.ts'
import { type Client, queryColumn, queryRow } from '../../postgres/restore/session-queries.ts'
import { appendIdentifierSuffix } from '../../postgres/sql/quote.ts'
import { IS_SAFE_TO_QUERY_SQL } from '../../postgres/privileges/user-code.ts'
import { findTable, type TableInfo } from './table-info.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

/**
 * The strategy for restoring one table: recreate the table, merge the missing rows, or write a new table. `table`
 * describes the restored table, and `target` names the live table that receives the rows.
 */
export type TableRestorePlan = { table: TableInfo; target: string } & (
  | { way: 'recreate' }
  | { way: 'merge'; existing: TableInfo; key: string[] }
  /**
   * Writes the restored rows to a new table. If the user did not ask for a new table, `reason` explains why the rows
   * cannot be merged into the live table, and `advice` says how they can.
   */
  | { way: 'new table'; reason?: string; advice?: string }
)

/** `key` is empty if the table has no unique key, and equal rows are counted. */
export type MergePlan = Extract<TableRestorePlan, { way: 'merge' }>

/** A plan whose target does not exist yet. */
export type CreationPlan = Exclude<TableRestorePlan, MergePlan>

/** The advice that ends most refusals. */
export const INTO_HINT = 'To get all rows in a new table, add --into NAME'

const COUNTING_HINT =
  'To insert the missing rows by counting equal ones, repeat the restore with --where true. A row that was edited since then comes back as a duplicate'

export interface NewTableNaming {
  /** The name of the new table, as the user typed it. */
  into?: string
  /** If `into` is not given, the new table is named `<table>_recovered_<suffix>`. */
  suffix: string
}

/**
 * Chooses the strategy for one table. Without a key, an updated row looks like a missing one. Such a table is therefore
 * merged only with `allowsNoKey`, which says that a condition or a foreign key selects the rows, or that the live table
 * is empty.
 */
export async function planTableRestore(
  live: Client,
  table: TableInfo,
  { into, suffix, allowsNoKey }: NewTableNaming & { allowsNoKey?: boolean },
): Promise<TableRestorePlan> {
  if (into !== undefined) return { way: 'new table', table, target: await qualifyTableName(live, table, into) }
  const existing = await findTable(live, table.name)
  if (!existing) return { way: 'recreate', table, target: table.name }
  const isCountable = !hasInheritance(table) && !hasInheritance(existing)
  const key =
    table.keys.find((columns) => existing.keys.some((other) => other.join() === columns.join())) ??
    (allowsNoKey && isCountable ? [] : undefined)
  let reason = key ? findMergeProblem(table, existing) : 'the table has no unique key to match rows by'
  // COPY cannot read a generated column.
  const isKeyGenerated = existing.columns.some(({ name, isGenerated }) => isGenerated && key?.includes(name))
  if (isKeyGenerated && (await queryColumn(live, PARTS_WITH_USER_CODE_SQL, existing.tree)).length > 0)
    reason = 'its key is a generated column, and a query on the live table may run user-defined code'
  if (key && reason === undefined) return { way: 'merge', table, target: table.name, existing, key }
  const lacksOnlyKey = !key && isCountable && findMergeProblem(table, existing) === undefined
  return { ...(await planSideTable(live, table, suffix, reason)), advice: lacksOnlyKey ? COUNTING_HINT : undefined }
}

/** Plans a new table next to a live table that cannot take the rows, for this reason. */
export async function planSideTable(live: Client, table: TableInfo, suffix: string, reason: string | undefined) {
  const bareName = appendIdentifierSuffix(table.bareName, `_recovered_${suffix}`)
  const [name] = await queryColumn(live, 'select quote_ident($1)', bareName)
  return { way: 'new table' as const, table, target: `${table.schema}.${name}`, reason }
}

/**
 * Returns true if the live table exists and has no row, so that none of its rows can be an updated one. Returns false
 * if the query could run user-defined code.
 */
export async function isLiveTableEmpty(live: Client, { name }: TableInfo): Promise<boolean> {
  const existing = await findTable(live, name)
  if (!existing || (await queryColumn(live, PARTS_WITH_USER_CODE_SQL, existing.tree)).length > 0) return false
  return (await queryColumn(live, `select true from ${existing.name} limit 1`)).length === 0
}

/** Returns true if a table has children that PostgreSQL does not route inserted rows to. */
export const hasInheritance = ({ tree, isPartitioned, isHypertable }: TableInfo): boolean =>
  tree.length > 1 && !isPartitioned && !isHypertable

/** Returns the reason why the values of these restored columns cannot be written to the live table, if there is one. */
export function findMergeProblem({ columns }: Pick<TableInfo, 'columns'>, existing: TableInfo): string | undefined {
  if (existing.rules.length > 0) return `the live table has rules (${existing.rules.join(', ')})`
  const dropped = columns.filter(({ name }) => !existing.columns.some((column) => column.name === name))
  if (dropped.length > 0) return `the live table no longer has the column ${dropped.map(({ name }) => name).join(', ')}`
  const other = columns.find(({ name, type }) =>
    existing.columns.some((now) => now.name === name && getTypeFamily(now.type) !== getTypeFamily(type)),
  )
  return other && `the type of the column ${other.name} has changed`
}

/**
 * Maps a column type to its family, such as `integer` for `bigint`. A conversion within a family either preserves the
 * value or fails. Other conversions may round the value or shift its time zone.
 */
export const getTypeFamily = (type: string): string =>
  unquoteKeywords(type)
    .replace(/^(?:smallint|bigint)$/, 'integer')
    .replace(/^character varying(?:\(\d+\))?/, 'text')

async function qualifyTableName(live: Client, { schema }: TableInfo, into: string): Promise<string> {
  const parts = await queryColumn(live, 'select quote_ident(unnest(parse_ident($1))::name)', into)
  if (parts.length <= 2) return [schema, ...parts].slice(-2).join('.')
  throw errors.inputInvalid(`${into} is not the name of a table`, {
    object: into,
    next: 'write it as table or schema.table',
  })
}

/** Lists the tables in `$1` that hold rows, if a query on any table in `$1` may run user-defined code. */
export const PARTS_WITH_USER_CODE_SQL = `select oid::regclass::text from pg_class where oid = any($1::regclass[]) and relkind <> 'p'
  and exists (select from pg_class c where c.oid = any($1::regclass[]) and not ${IS_SAFE_TO_QUERY_SQL})`

/** Returns the role whose privileges are used to write the rows. */
export const getTargetOwner = (plan: TableRestorePlan): string =>
  (plan.way === 'merge' ? plan.existing : plan.table).bareOwner

/** Throws SOURCE_UNFIT if the session's role cannot act as the table's owner. */
export async function requireOwnerPrivileges(live: Client, plan: TableRestorePlan): Promise<void> {
  const { role, owner, isMember } = await queryRow<{ role: string; owner: string; isMember: boolean | null }>(
    live,
    `select quote_ident(current_user) as role, quote_ident($1::text) as owner,
       (select pg_has_role(oid, 'usage') from pg_roles where rolname = $1::text) as "isMember"`,
    getTargetOwner(plan),
  )
  const unfit = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot write ${plan.target}: ${reason}`, {
      object: plan.target,
      next,
      details: { needsLogin: isMember === false },
    })
  if (isMember === null) throw unfit(`its owner ${owner} no longer exists`, `run as a superuser: create role ${owner}`)
  if (!isMember)
    throw unfit(
      `the role ${role} lacks the privileges of its owner ${owner}`,
      formatRestoreLoginHint('the owner or a superuser'),
    )
}
