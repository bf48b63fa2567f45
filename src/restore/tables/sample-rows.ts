/** Reads a few of the rows that a copy-back would write, for its preview. */
import { printable } from '../../core/format.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import type { TableColumn, TableInfo } from './table-info.ts'

const LIMITS = { rows: 3, columns: 7, lineLength: 160 }

/** Returns the key and the first other columns of the first rows of `from`, which is a FROM clause with the alias `t`. */
export async function readSampleRows(
  restored: Client,
  table: Pick<TableInfo, 'name' | 'keys'> & { columns: Pick<TableColumn, 'name' | 'virtualExpression'>[] },
  from: string,
): Promise<SampleRows> {
  const stored = table.columns.filter(({ virtualExpression }) => virtualExpression === null)
  const columns = [...new Set([...(table.keys[0] ?? []), ...stored.map(({ name }) => name)])].slice(0, LIMITS.columns)
  // `concat` calls the output function of a type. Unlike a cast, a table's owner cannot redefine that.
  const values = columns.map(
    (name) => `case num_nulls(t.${name}) when 1 then 'NULL' else left(concat(t.${name}) collate "C", 200) end`,
  )
  const sql = `select array[${values.join(', ')}]::text[] from ${from} limit ${LIMITS.rows}`
  const rows = await withoutUserCode(restored, () => queryColumn<string[]>(restored, sql))
  const width = Math.floor(LIMITS.lineLength / columns.length)
  const shorten = ([...characters]: string) =>
    printable(characters.slice(0, width).join('')) + (characters.length > width ? '…' : '')
  return { table: table.name, columns: columns.map(printable), rows: rows.map((row) => row.map(shorten)) }
}
