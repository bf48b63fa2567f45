/** Counts the decisions about the rows of a table, and lists its conflicts. Their values never pass through Temporal. */
import pg from 'pg'
import type { RowChanges } from '../../contract/results.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import { plural, printable } from '../../core/format.ts'
import { type Client, queryColumn, queryRow, queryRows } from '../../postgres/restore/session-queries.ts'
import { saveRows } from '../tables/row-files.ts'
import { listKeyPositions, pickFieldsSql } from './change-set.ts'
import { CONFLICTS, type Conflict, type RepairedTable } from './decide-changes.ts'

/** Returns a query for the numbers of {@link RowChanges}. */
export function buildCountsSql({ decided }: RepairedTable): string {
  const count = (condition: string) => `count(*) filter (where ${condition})::int`
  return `select ${count(`action = 'insert'`)} as returned, ${count(`action = 'update'`)} as reverted,
    ${count(`action = 'remove'`)} as removed, count(conflict)::int as conflicts from ${decided}`
}

/** Counts the decided rows. `reasons` is a sentence about the conflicts without a full stop, if there are any. */
export async function countDecisions(client: Client, table: RepairedTable) {
  const { decided } = table
  const rowChanges = await queryRow<RowChanges>(client, buildCountsSql(table))
  const kinds = await queryRows<{ conflict: Conflict; cause: string | null; rows: number }>(
    client,
    `select conflict, cause, count(*)::int as rows from ${decided} where conflict is not null group by 1, 2 order by 3 desc, 1, 2`,
  )
  const reasons = kinds
    .map(({ conflict, cause, rows }) => `${plural(rows, 'row')}: ${CONFLICTS[conflict]}${cause ? ` in ${cause}` : ''}`)
    .join('; ')
  return { rowChanges, reasons: reasons || undefined }
}

/** The headings of {@link buildConflictsSql}. */
export const CONFLICT_HEADINGS = ['key', 'conflict', 'column', 'before', 'after the mistake', 'live']

/** Returns a query with one line for each value that a later transaction has written, or else for each row with a conflict. */
export function buildConflictsSql({ decided, changes }: RepairedTable): string {
  const join = (row: string) => `array_to_string(${row}, ', ', 'NULL')`
  const key = join(pickFieldsSql('(coalesce(s.before, s.after))', listKeyPositions(changes)))
  const reasons = Object.entries(CONFLICTS).map(([id, text]) => `when '${id}' then '${text}'`)
  const show = (row: string) =>
    `case when s.${row} is null then '(no row)' when c.at is null then ${join(`s.${row}`)} else coalesce(s.${row}[c.at], 'NULL') end`
  const differs = (one: string, other: string) =>
    `(s.${one} is null or s.${other} is null or s.${one}[c.at] is distinct from s.${other}[c.at])`
  const names = `array[${changes.columns.map((name) => pg.escapeLiteral(name)).join(', ')}]::text[]`
  const values = [key, `case s.conflict ${reasons.join(' ')} end`, `coalesce(c.name, '(all)')`].concat(
    ['before', 'after', 'current'].map(show),
  )
  return `select ${values.map((sql, index) => `${sql} as "${CONFLICT_HEADINGS[index]}"`).join(', ')}
    from ${decided} s left join unnest(${names}) with ordinality c (name, at) on s.conflict in ('edited', 'key')
      and ${differs('before', 'after')} and ${differs('before', 'current')} and ${differs('after', 'current')}
    where s.conflict is not null order by length(${key}), 1, c.at`
}

const LISTED = { lines: 1000, characters: 200 }

/**
 * Returns the first lines of {@link buildConflictsSql}, or nothing if the table has no conflict. If there may be more, it
 * writes all of them to a CSV file in `dir`.
 */
export async function listConflicts(client: Client, table: RepairedTable, dir: string): Promise<SampleRows[]> {
  const all = buildConflictsSql(table)
  const values = CONFLICT_HEADINGS.map((name) => `left(c."${name}", ${LISTED.characters})`)
  const sql = `select array[${values.join(', ')}] from (${all} limit ${LISTED.lines}) c`
  const rows = (await queryColumn<string[]>(client, sql)).map((row) => row.map(printable))
  if (rows.length === 0) return []
  const file = rows.length < LISTED.lines ? undefined : await saveRows(client, `(${all})`, dir, '(format csv, header)')
  return [{ table: table.existing.name, kind: 'conflicts', columns: CONFLICT_HEADINGS, rows, file }]
}
