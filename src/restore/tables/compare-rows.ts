/**
 * Matches restored rows with the rows of a live table. The comparison runs on the restored instance, so that the live
 * database is only read.
 */
import pg from 'pg'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import { withTablesOnly } from '../../postgres/connection/session-settings.ts'
import {
  buildRowTextSql,
  countRows,
  type TableRestoreSessions,
  transferRows,
  withoutUserCode,
} from '../../postgres/restore/restore-sessions.ts'
import { type MergePlan, PARTS_WITH_USER_CODE_SQL } from './choose-strategy.ts'
import { createTempTable } from './row-files.ts'
import { pickColumns, type TableColumn, type TableInfo } from './table-info.ts'

/** Returns an SQL expression for a 64-bit hash of the given columns of the alias `t`. */
export const buildDigestSql = (columns: readonly string[]): string =>
  `hashtextextended(${buildRowTextSql(columns)} collate "C", 0)`

/** Leaves out generated columns, because reading a virtual column would run an expression of the table's owner. */
export const listStoredColumns = ({ table, existing }: Pick<MergePlan, 'table' | 'existing'>): string[] =>
  table.columns
    .map(({ name }) => name)
    .filter((name) => existing.columns.some((column) => column.name === name && !column.isGenerated))

/** Returns the columns that identify a row. Without a unique key, these are all of them. */
export const listIdentifyingColumns = (plan: MergePlan): string[] =>
  plan.key.length > 0 ? plan.key : listStoredColumns(plan)

/** Returns true if `=` is built in for a column, and holds exactly if two values have the same text. */
export const hasPlainEquality = ({ type }: TableColumn): boolean =>
  /^(?:smallint|integer|bigint|uuid|text|bytea|date|character varying(?:\(\d+\))?|timestamp(?:\(\d\))? with(?:out)? time zone)$/.test(
    unquoteKeywords(type),
  )

/** Returns the key columns by which an index can find the rows of `from`. A null value cannot be found with `=`. */
export async function listSearchableColumns(restored: Client, key: readonly TableColumn[], from: string) {
  const plain = key.filter(hasPlainEquality)
  if (plain.length === 0) return []
  const values = `(select ${plain.map(({ name }) => `t.${name}`).join(', ')} from ${from}) t`
  return (await countRows(restored, `${values} where not (row(t.*) is not null)`)) === 0 ? plain : []
}

/** Up to this number of rows, the live server gets their keys. Above it, the server sends the keys of all its rows. */
const MAX_SENT_KEYS = 50_000

/** The rows to look up in a live table. */
interface RowLookup {
  /** A FROM clause of the restored instance, with the alias `t`. Without it, all live rows are read. */
  from?: string
  /** The columns that identify a row. Both databases have them under these names. */
  key: TableColumn[]
  /** False if `key` is the whole row, whose values must not appear in a statement. */
  isUnique: boolean
  /** The groups of columns to return a digest for. */
  digests?: string[][]
}

/** Returns a condition for the live table that holds at least for the rows with the keys of the lookup. */
async function buildKeyFilter(restored: Client, { from, key, isUnique }: RowLookup): Promise<string> {
  if (from === undefined) return 'true'
  if ((await countRows(restored, `(select from ${from} limit ${MAX_SENT_KEYS + 1}) t`)) > MAX_SENT_KEYS) return 'true'
  const searchable = isUnique ? await listSearchableColumns(restored, key, from) : []
  const parts = searchable.map(({ name, type }) => ({ sql: `t.${name}`, type }))
  if (parts.length === 0) parts.push({ sql: buildDigestSql(key.map(({ name }) => name)), type: 'int8' })

  const sql = `select array[${parts.map(({ sql }) => `array_agg(${sql})::text`).join(', ')}] from ${from}`
  const lists = await withoutUserCode(restored, () => queryValue<(string | null)[]>(restored, sql))
  const arrays = parts.map(({ type }, index) => `${pg.escapeLiteral(lists[index] ?? '{}')}::${type}[]`)
  return `(${parts.map(({ sql }) => sql).join(', ')}) in (select * from unnest(${arrays.join(', ')}))`
}

/**
 * Copies the keys and digests of live rows into a temporary table of the restored instance. It may also get rows that
 * the lookup did not ask for.
 *
 * @returns The name of that table. Its columns are `key`, as text, and `digest_0`, `digest_1` and so on.
 */
export async function readLiveRows({ restored, live }: TableRestoreSessions, existing: TableInfo, lookup: RowLookup) {
  const { digests = [] } = lookup
  const key = lookup.key.map(({ name }) => name)
  const columns = ['key text collate "C"', ...digests.map((_, index) => `digest_${index} int8`)]
  const liveRows = await createTempTable(restored, `(${columns.join(', ')})`)
  const select = `select ${[buildRowTextSql(key), ...digests.map(buildDigestSql)].join(', ')}`

  const filter = await buildKeyFilter(restored, lookup)
  const parts = await queryColumn(live, PARTS_WITH_USER_CODE_SQL, existing.tree)
  if (parts.length === 0)
    await withTablesOnly(live, () =>
      transferRows(live, `(${select} from ${existing.name} t where ${filter})`, restored, liveRows),
    )
  else {
    // Unlike a query, COPY of a table is not planned. It transfers all rows, so it is used only if necessary.
    const needed = [...new Set([...key, ...digests.flat()])]
    const text = await createTempTable(restored, `(${needed.map((name) => `${name} text`).join(', ')})`)
    for (const part of parts) await transferRows(live, `${part} (${needed.join(', ')})`, restored, text)
    await restored.query(`insert into ${liveRows} ${select} from ${text} t; drop table ${text}`)
  }
  await restored.query(`analyze ${liveRows}`)
  return liveRows
}

/**
 * Returns a FROM clause for the rows of `from` that exceed their equal rows in `others`, which counts duplicates.
 *
 * @param from - A FROM clause with the alias `t` that ends in a WHERE condition.
 * @param others - A table or a subquery whose column `key` has the text of `columns`.
 */
export const buildSurplusSql = (from: string, columns: readonly string[], others: string): string =>
  `${from} and (t.tableoid, t.ctid) in (select relation, address
    from (select *, row_number() over (partition by key order by relation, address)
      from (select t.tableoid, t.ctid, ${buildRowTextSql(columns)} collate "C" from ${from}) r (relation, address, key)) numbered
    left join (select key collate "C", count(*) from ${others} o group by 1) counted using (key)
    where row_number > coalesce(count, 0))`

/**
 * Compares restored rows with the live table. Without a key, equal rows are counted, and no row counts as changed.
 *
 * @param from - The restored rows, as a FROM clause with the alias `t` that ends in a WHERE condition.
 * @returns Such clauses for the rows that the live table lacks, and for the changed rows. They are valid until the
 *   session ends.
 */
export async function compareRows(sessions: TableRestoreSessions, plan: MergePlan, from: string) {
  const stored = listStoredColumns(plan)
  const names = listIdentifyingColumns(plan)
  const isUnique = plan.key.length > 0
  const key = pickColumns(plan.table, names)
  const liveRows = await readLiveRows(sessions, plan.existing, { from, key, isUnique, digests: [stored] })
  if (!isUnique) return { missing: buildSurplusSql(from, names, liveRows), changed: `${from} and false` }

  const sameKey = `select from ${liveRows} l where l.key = ${buildRowTextSql(names)}`
  return {
    missing: `${from} and not exists (${sameKey})`,
    changed: `${from} and exists (${sameKey} and l.digest_0 <> ${buildDigestSql(stored)})`,
  }
}
