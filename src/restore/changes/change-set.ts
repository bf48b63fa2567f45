/** The one model of a repair: for each row, its state before a mistake and its state after it. */
import { join } from 'node:path'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryRow } from '../../postgres/restore/session-queries.ts'
import { createTempTable, loadRows } from '../tables/row-files.ts'
import {
  buildFieldsDigestSql,
  type CapturedTable,
  COUNT_COLUMNS,
  LINK_COLUMNS,
  VERSION_COLUMNS,
} from './captured-changes.ts'

/** The net changes of a mistake. */
export interface ChangeSet {
  /** Parents precede their children. */
  tables: TableChanges[]
  /** The parts of the mistake that a repair cannot undo, or cannot know. */
  warnings: Warning[]
  /** True if the set may lack effects of triggers, because it is narrowed or comes from dumps. */
  isPartial: boolean
  /** The tables of which the instance has all rows. */
  wholeTables?: string[]
}

/** The net changes of one table. */
export interface TableChanges extends Pick<CapturedTable, 'name' | 'columns' | 'key' | 'ddl'> {
  /** The file with {@link CHANGE_COLUMNS}. */
  path: string
  /** For missing rows: a FROM clause with the alias `t` that selects them in the restored session which found them. */
  from?: string
  /** The numbers of selected rows. */
  counts: { deleted: number; updated: number; inserted: number }
  /** The columns that differ in the updated rows. */
  changed: string[]
  /** Set if the instance has the old rows in its own table: all of them, or only those that the mistake has changed. */
  loaded?: 'all' | 'changed'
  /** True if its rows are selected only because they refer to the rows that a condition selects. */
  isReferring?: boolean
  /** True if no row of the table is selected. */
  isUntouched?: boolean
  /** True if the table only got inserts, and stays as it is unless the user names it. */
  isLeftOut?: boolean
  /** True if no foreign key connects the table to the tables that the user asked for. */
  isUnconnected?: boolean
}

/**
 * One row. `before` is null if the mistake inserted it, and `after` is null if the mistake deleted it.
 *
 * - `is_disputed`: another transaction has changed the row between two transactions of the mistake.
 * - `is_replaced`: the mistake has deleted the row, and has inserted another with its key.
 * - `is_selected`: false for a row that is only listed because a selected row refers to it.
 * - `before_rank`, `after_rank`: the position of the row among the equal rows of a table without a key, from 1.
 */
export const CHANGE_COLUMNS = `id int8, before text[] collate "C", after text[] collate "C", before_rank int8, after_rank int8,
  is_disputed bool, is_replaced bool, is_selected bool`

/** A table and the names of the values in its arrays. */
type Layout = Pick<TableChanges, 'columns' | 'key'>

/** Returns the positions of columns in the arrays of a table, from 1. The position of a missing column is 0. */
export const listPositions = ({ columns }: Pick<Layout, 'columns'>, names: readonly string[]): number[] =>
  names.map((name) => columns.map(unquoteKeywords).indexOf(unquoteKeywords(name)) + 1)

/** Returns an SQL expression for some values of the array `row`. */
export const pickFieldsSql = (row: string, positions: readonly number[]): string =>
  `(array[${positions.map((at) => `${row}[${at}]`).join(', ')}]::text[])`

/** Returns an SQL expression for the hash of some values of the array `row`. */
export const digestFieldsSql = (row: string, positions: readonly number[]): string =>
  buildFieldsDigestSql(pickFieldsSql(row, positions))

/** Returns the positions of the values that identify a row. Without a key, these are all of them. */
export const listKeyPositions = (table: Layout): number[] =>
  listPositions(table, table.key.length > 0 ? table.key : table.columns)

/** Returns a FROM clause with the alias `t` that shows an array of each row as text columns. */
export const expandFieldsSql = ({ columns }: Pick<Layout, 'columns'>, row: string, from: string): string =>
  `(select ${columns.map((name, index) => `${row}[${index + 1}] as ${name}`).join(', ')} from ${from}) t`

/** Returns the entry of a table, whose name may be quoted differently. */
export const findChanges = ({ tables }: Pick<ChangeSet, 'tables'>, name: string): TableChanges | undefined =>
  tables.find((table) => unquoteKeywords(table.name) === unquoteKeywords(name))

/** Returns true if the repair of a table covers its partitions or inheritance children, although they have own entries. */
export const includesTree = (changeSet: ChangeSet | undefined, { name }: { name: string }): boolean =>
  !changeSet || findChanges(changeSet, name)?.ddl === 'dropped'

/** Returns true if undoing the changes of a table may change or remove live rows. */
export const isDestructive = (table: TableChanges | undefined): boolean =>
  table !== undefined && table.counts.updated + table.counts.inserted > 0

/**
 * Combines the row versions of all steps into one change for each row.
 *
 * @param dir - The folder of the capture.
 * @returns A temporary table with {@link CHANGE_COLUMNS}. It also has the unchanged rows of a table that was read whole.
 */
export async function combineVersions(restored: Client, table: CapturedTable, dir: string): Promise<string> {
  const versions = await loadRows(restored, join(dir, table.versions), VERSION_COLUMNS)
  const links = await loadRows(restored, join(dir, table.links), LINK_COLUMNS)
  await restored.query(`create index on ${links} (address, step, relation)`)
  const steps = await createTempTable(restored, `as ${buildStepsSql(versions, links)}`)
  await restored.query(`analyze ${steps}`)
  const chained = await createTempTable(restored, `as ${buildChainsSql(table, steps)}`)
  await restored.query(`create index on ${chained} (id); analyze ${chained}`)

  const counts = table.counts && (await loadRows(restored, join(dir, table.counts), COUNT_COLUMNS))
  const changes = await createTempTable(restored, `(${CHANGE_COLUMNS})`)
  await restored.query(`insert into ${changes} ${buildRanksSql(buildFoldSql(table, chained), counts)};
    analyze ${changes}; drop table ${versions}, ${links}, ${steps}, ${chained}`)
  return changes
}

/** Pairs the removed and the added version of each row within a step, by following its updates. */
const buildStepsSql = (versions: string, links: string) => `with recursive walk (origin, step, relation, address) as (
    select v.ctid, step, relation, address from ${versions} v where not is_added and address is not null
    union select w.origin, step, l.next_relation, l.next_address from walk w join ${links} l using (step, relation, address)),
  pairs as (select distinct on (origin) * from (
    select distinct on (v.ctid) w.origin, v.ctid as result from walk w join ${versions} v using (step, relation, address) where v.is_added) p)
  select row_number() over () as id, coalesce(b.step, a.step) as step, b.fields as before, a.fields as after
  from (select ctid, step, fields from ${versions} where not is_added) b left join pairs p on p.origin = b.ctid
    full join (select ctid, step, fields from ${versions} where is_added) a on a.ctid = p.result`

/**
 * Finds the previous change of the same row. A change releases its old key and acquires its new one. Equal rows without
 * a key are matched like brackets, by their depth. An insert continues the row whose deletion has released its key.
 */
function buildChainsSql(table: Layout, steps: string): string {
  const key = (row: string) => digestFieldsSql(row, listKeyPositions(table))
  return `with events (id, step, key, delta, is_end) as (
      select id, step, ${key('before')}, -1, after is null from ${steps} where before is not null
      union all select id, step, ${key('after')}, 1, before is null from ${steps} where after is not null),
    nested as (select *, sum(delta) over (partition by key order by step, delta, id) - least(delta, 0) as depth from events),
    links as (select id, previous from (
        select id, delta, is_end, lag(id) over w as previous, lag(is_end) over w as follows_end
        from nested window w as (partition by key, depth order by step, delta)) l
      where previous is not null and (delta = -1 or is_end and follows_end))
    select s.id, s.before, s.after, l.previous, n.id is null as is_last
    from ${steps} s left join links l on l.id = s.id left join links n on n.previous = s.id`
}

/** Undoes the changes of each row from the last to the first. A value that another transaction wrote in between is kept. */
function buildFoldSql(table: CapturedTable, chained: string): string {
  const all = listPositions(table, table.columns)
  const isOwn = (at: number) => `f.before[${at}] is not distinct from c.after[${at}]`
  const undone = all.map((at) => `case when ${isOwn(at)} then c.before[${at}] else f.before[${at}] end`)
  const disputes = all.map(
    (at) =>
      `not (${isOwn(at)} or c.before[${at}] is not distinct from c.after[${at}] or c.before[${at}] is not distinct from f.before[${at}])`,
  )
  return `with recursive folded (previous, before, after, is_disputed, is_replaced) as (
      select previous, before, after, false, false from ${chained} where is_last
      union all select c.previous,
        case when f.before is not distinct from c.after then c.before when num_nulls(c.before, c.after) > 0 then f.before
          else array[${undone.join(', ')}]::text[] end,
        f.after,
        f.is_disputed or f.before is distinct from c.after and (num_nulls(c.before, c.after) > 0 or ${disputes.join(' or ') || 'false'}),
        f.is_replaced or c.after is null and ${table.ddl !== 'altered'}
      from folded f join ${chained} c on c.id = f.previous)
    select row_number() over () as id, * from folded where previous is null and num_nonnulls(before, after) > 0`
}

/** Ranks the removed rows after the equal rows that remained, and the added rows as the last of their equals. */
function buildRanksSql(folded: string, counts: string | undefined): string {
  const flags = 'is_disputed, is_replaced, is_disputed or before is distinct from after'
  if (!counts) return `select id, before, after, 1, 1, ${flags} from (${folded}) f`
  const equals = (row: string) => `(partition by ${buildFieldsDigestSql(row)}, before is distinct from after)`
  return `select id, before, after, coalesce(b.count, 0) + row_number() over ${equals('before')},
      greatest(a.count, count(*) over ${equals('after')}) + 1 - row_number() over ${equals('after')}, ${flags}
    from (${folded}) f left join ${counts} b on b.digest = ${buildFieldsDigestSql('before')}
      left join ${counts} a on a.digest = ${buildFieldsDigestSql('after')}`
}

/** Counts the selected rows of a table with {@link CHANGE_COLUMNS}, and lists the columns that differ in them. */
export async function summarizeChanges(restored: Client, table: Layout, changes: string) {
  const differs = listPositions(table, table.columns).map(
    (at) => `bool_or(before[${at}] is distinct from after[${at}] and num_nulls(before, after) = 0)`,
  )
  const { isChanged, ...counts } = await queryRow<TableChanges['counts'] & { isChanged: boolean[] }>(
    restored,
    `select count(*) filter (where after is null)::int as deleted, count(*) filter (where before is null)::int as inserted,
       count(*) filter (where num_nulls(before, after) = 0)::int as updated, array[${differs.join(', ')}]::bool[] as "isChanged"
     from ${changes} c where is_selected`,
  )
  return { counts, changed: table.columns.filter((_, index) => isChanged[index]) }
}
