/**
 * Builds the queries that find live rows by their values. A copy-back runs them on temporary tables, and a preview
 * sends the values with the query. All other decisions need only their results.
 */
import { generateTempName } from '../../postgres/restore/restore-sessions.ts'
import type { TableInfo } from '../tables/table-info.ts'
import { buildFieldsDigestSql, buildFieldsSql } from './captured-changes.ts'
import type { ColumnType, LinkedKey, UniqueIndex } from './live-constraints.ts'

/** A search for rows of one live table. */
export interface Lookup extends RowMatch {
  table: TableInfo
  /** A query for the distinct values to search, in the columns {@link PROBE_COLUMNS}. */
  probes: string
  /** The temporary table with {@link FOUND_COLUMNS} that gets the rows. */
  into: string
  /** The columns whose values are returned. */
  returned: readonly string[]
  /** The row lock that a copy-back takes. */
  lock?: 'update' | 'no key update' | 'key share'
}

interface RowMatch {
  /** The alias of the live table. */
  alias: 't' | 'p'
  /** Returns the JOIN clause for a table or subquery with the probes. It provides the column `holdfast_id`. */
  buildJoin(probes: string): string
  /** The live columns whose text equals the probe in the usual case. Undefined if the match needs expressions. */
  columns?: readonly string[]
  /** True if the join needs only the hash of a probe, so that whole rows do not appear in statements. */
  isHashed?: boolean
}

/** `id` is the hash of `fields`. */
export const PROBE_COLUMNS = 'id int8, fields text[]'
/** `id` identifies the probe. */
export const FOUND_COLUMNS = 'id int8, relation oid, address tid, fields text[] collate "C"'

/** Returns a new name for a temporary table. */
export const nameTempTable = (): string => `pg_temp.${generateTempName()}`

/** Creates a lookup. `values` is a query with one column of the type `text[]`. */
export function createLookup(
  table: TableInfo,
  match: RowMatch,
  values: string,
  { returned = [], lock }: Partial<Pick<Lookup, 'returned' | 'lock'>> = {},
): Lookup {
  const probes = `select distinct on (1) ${buildFieldsDigestSql('v.fields')} as id, ${match.isHashed ? 'null::text[]' : 'v.fields'} as fields
    from (${values}) v (fields)`
  return { ...match, table, probes, returned, lock, into: nameTempTable() }
}

/** Returns the name of a table for a statement that must not reach its inheritance children. */
export const formatOnly = ({ name, isPartitioned, isHypertable }: TableInfo): string =>
  isPartitioned || isHypertable ? name : `only ${name}`

/** Returns the query for {@link FOUND_COLUMNS}, without a lock. */
export function buildLookupSql({ table, alias, returned, lock, buildJoin }: Lookup, probes: string): string {
  // The rows of a compressed chunk have no address. Only a row that may be written needs one.
  const address = table.isHypertable && (lock ?? 'key share') === 'key share' ? `'(0,1)'::tid` : `${alias}.ctid`
  return `select holdfast_id, ${alias}.tableoid, ${address}, ${buildFieldsSql(returned, alias)} from ${formatOnly(table)} ${alias} ${buildJoin(probes)}`
}

/** Returns a query that shows the probes as columns. A value stays text if its cast could run user-defined code. */
function convertProbes(probes: string, columns: readonly ColumnType[]): string {
  const values = columns.map(
    ({ name, type, isSafe }, index) => `v.fields[${index + 1}]${isSafe ? `::${type}` : ''} as ${name}`,
  )
  return `select v.id as holdfast_id, ${values.join(', ')} from ${probes} v`
}

/** Matches rows by the text of some columns. No index supports that. */
export const matchText = (columns: readonly string[]): RowMatch => ({
  alias: 't',
  columns,
  isHashed: true,
  buildJoin: (probes) =>
    `join (select v.id as holdfast_id from ${probes} v) s on s.holdfast_id = ${buildFieldsDigestSql(buildFieldsSql(columns))}`,
})

/** Matches the rows that conflict with a probe in an index. `columns` has the types of `index.columns`. */
export function matchIndex(index: UniqueIndex, columns: readonly ColumnType[]): RowMatch {
  const { parts, predicate, isPlain, hasUniqueNulls } = index
  const values = parts.map(({ expression }, at) => `${expression} as holdfast_${at}`)
  const tests = parts.map(({ expression, operator, type }, at) => {
    const cast = type ?? columns.find(({ name }) => name === expression)?.type
    const [live, probe] = [expression, `s.holdfast_${at}`].map((sql) => (cast ? `(${sql})::${cast}` : `(${sql})`))
    const test = `${live} ${operator} ${probe}`
    return hasUniqueNulls ? `(${test} or num_nulls(${live}, ${probe}) = 2)` : test
  })
  const condition = predicate ?? 'true'
  return {
    alias: 't',
    columns: isPlain ? index.columns : undefined,
    buildJoin: (probes) => `join (select holdfast_id, ${values.join(', ')} from (${convertProbes(probes, columns)}) v
      where ${condition}) s on ${tests.join(' and ')} and ${condition}`,
  }
}

/** Matches the rows on the other side of a foreign key. `columns` has the types of the columns on this side. */
export function matchForeignKey(key: LinkedKey, side: 'parent' | 'child', columns: readonly ColumnType[]): RowMatch {
  const [alias, own] = side === 'parent' ? (['p', 't'] as const) : (['t', 'p'] as const)
  return {
    alias,
    columns: side === 'parent' ? key.referencedColumns : key.columns,
    buildJoin: (probes) => `join (${convertProbes(probes, columns)}) ${own} on ${key.match}`,
  }
}
