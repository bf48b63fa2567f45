/** Reads column definitions and constraints from the catalog, to detect and correct what pg_dump omits. */
import { hash } from 'node:crypto'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows } from '../connection/client.ts'
import { digestSettingsSql } from '../verify/content-digests.ts'
import { collectReachable, FIRST_USER_OID } from '../restore/dependencies.ts'
import { groupColumnTypes } from '../restore/live-tables.ts'
import { CATALOG_SETTINGS } from '../connection/session-settings.ts'
import { matchQuoting } from '../sql/sql-text.ts'
import { equalCheck } from '../../driver-kit/checks.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

/** A column of a table. All names are quoted for SQL. */
export interface Column {
  table: string
  name: string
  /** Empty for a partition, which pg_dump creates with all its columns. */
  parents: string[]
  isLocal: boolean
  isPartition: boolean
  type: string
  generated: string
  expression: string | null
  isNotNull: boolean
  options: string
}

/**
 * Without a table's OID, `pg_get_expr` takes no lock. Only a generation expression needs the OID, because it names
 * columns.
 */
const COLUMNS_SQL = `select c.oid::regclass::text as table, quote_ident(attname) as name, attislocal as "isLocal", attgenerated as generated,
    relispartition as "isPartition",
    array(select inhparent::regclass::text from pg_inherits where inhrelid = c.oid and not relispartition order by inhseqno) as parents,
    format_type(atttypid, atttypmod) as type, pg_get_expr(adbin, case attgenerated when '' then 0 else c.oid end) as expression, attnotnull as "isNotNull",
    concat(case when not relispartition then attidentity end, (select collname from pg_collation where oid = attcollation)) as options
  from pg_class c join pg_attribute on attrelid = c.oid left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
  where relkind in ('r', 'p') and relpersistence <> 't' and c.oid >= ${FIRST_USER_OID} and attnum > 0 and not attisdropped
    and ($1::oid[] is null or c.oid in (select unnest($1)))
    and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
  order by 1, attname`

/**
 * Reads the columns of the tables with these OIDs, or of all tables, except for extension tables. Needs a transaction.
 */
export async function readColumns(client: Client, tables?: readonly number[]): Promise<Column[]> {
  await client.query(`savepoint columns; ${digestSettingsSql()}; ${CATALOG_SETTINGS}`)
  const columns = await queryRows<Column>(client, COLUMNS_SQL, tables)
  await client.query('rollback to columns')
  return columns
}

/** Returns a function that lists the columns from which a column inherits. */
function createParentLookup(columns: readonly Column[]): (column: Column) => Column[] {
  const byName = new Map(columns.map((column) => [`${column.table}.${column.name}`, column]))
  return ({ parents, name }) => parents.flatMap((table) => byName.get(`${table}.${name}`) ?? [])
}

/**
 * Returns two digests per table: one of names and types, which is the same in all major versions, and one of the rest.
 * A restore can change the text of an expression, so the digest only has whether there is one, and whether a generated
 * column shares it with its parents.
 */
export function digestColumns(columns: readonly Column[]): Record<string, string[]> {
  const listParents = createParentLookup(columns)
  const digest = (value: unknown) => hash('sha256', JSON.stringify(value)).slice(0, 16)
  const describeExpression = (column: Column) => {
    const { expression, generated } = column
    if (generated) return listParents(column).map((parent) => parent.expression === expression)
    // pg_dump writes DEFAULT NULL for a column that does not have its parent's default.
    return expression !== null && !/^NULL(?:::|$)/.test(expression)
  }
  const digestTable = (own: Column[]) => [
    digest(own.map(({ name, type, generated }) => [unquoteKeywords(name), unquoteKeywords(type), generated])),
    digest(own.map((column) => [describeExpression(column), column.isNotNull, column.options])),
  ]
  return Object.fromEntries(
    Array.from(
      Map.groupBy(columns, ({ table }) => table),
      ([table, own]) => [table, digestTable(own)],
    ),
  )
}

/** Returns the names and types of the columns by table. A partition has the columns of its parent. */
export const listColumnTypes = (columns: readonly Column[]) =>
  groupColumnTypes(columns.filter(({ isPartition }) => !isPartition))

/** Compares the digests of the source with a restored database. Other checks report a missing table. */
export function compareColumns(
  expected: Record<string, string[]>,
  columns: readonly Column[],
  isSameVersion: boolean,
): VerificationCheck {
  const differing = Object.entries(matchQuoting(digestColumns(columns), expected))
    .filter(([table, digests]) =>
      expected[table]?.slice(0, isSameVersion ? 2 : 1).some((digest, at) => digest !== digests[at]),
    )
    .map(([table]) => table)
  const same = 'as in the source'
  return equalCheck(
    'columns',
    'columns',
    same,
    differing.length === 0 ? same : `other definitions in ${differing.slice(0, 20).join(', ')}`,
  )
}

/** The artifact with the result of `buildCorrections`. */
export const CORRECTIONS_PART = 'corrections'

/**
 * Returns an SQL script with the definitions that pg_dump omits, or an empty string. A restored child table would get
 * the NOT NULL and the generation expression of its parent, even if it had dropped or replaced them.
 */
export function buildCorrections(columns: readonly Column[]): string {
  const listParents = createParentLookup(columns)
  const findRestoredExpression = (column: Column): string | null => {
    const parents = listParents(column)
    const isDumped = column.isLocal && parents.some(({ expression }) => expression !== column.expression)
    return parents[0] && !isDumped ? findRestoredExpression(parents[0]) : column.expression
  }
  let script = ''
  for (const column of columns) {
    const alter = `ALTER TABLE ONLY ${column.table} ALTER COLUMN ${column.name}`
    if (column.generated && findRestoredExpression(column) !== column.expression)
      script += `${alter} SET EXPRESSION AS (${column.expression});\n`
    if (!column.isNotNull && [...collectReachable([column], listParents)].some(({ isNotNull }) => isNotNull))
      script += `${alter} DROP NOT NULL;\n`
  }
  return script
}

/** The artifact with the result of `buildValidations`. */
export const VALIDATIONS_PART = 'validations'

/**
 * Returns an SQL script to run after a dump is loaded, or an empty string. It validates each foreign key and CHECK
 * constraint that is valid on a partition or child table, but NOT VALID on its parent. pg_dump writes only the parent's
 * constraint, whose name the child then gets.
 */
export async function buildValidations(client: Client): Promise<string> {
  const statements = await queryColumn(
    client,
    `with recursive family (name, oid, relation, is_valid) as (
       select conname, oid, conrelid, false from pg_constraint where contype in ('f', 'c') and not convalidated and coninhcount = 0
       union select name, c.oid, conrelid, convalidated from family join pg_inherits on inhparent = relation
         join pg_constraint c on conrelid = inhrelid and (conparentid = family.oid or contype = 'c' and conname = name) where not is_valid)
     select format(E'ALTER TABLE %s.%I VALIDATE CONSTRAINT %I;\\n', relnamespace::regnamespace, relname, name)
     from family join pg_class c on c.oid = relation where is_valid and relkind <> 'f' order by 1`,
  )
  return statements.join('')
}
