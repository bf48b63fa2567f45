/** Selects the rows of a table that a copy-back creates, and loads them into a temporary table in the live database. */
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { queryColumn } from '../../postgres/restore/session-queries.ts'
import { readTablespaceFreeSpace } from '../../postgres/server/server-space.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import type { CreationPlan } from './choose-strategy.ts'
import {
  buildRowTextSql,
  generateTempName,
  type TableRestoreSessions,
  transferRows,
  withoutUserCode,
} from '../../postgres/restore/restore-sessions.ts'
import { findTable, type TableColumn, type TableInfo } from './table-info.ts'
import { matchCondition } from './condition.ts'
import type { WrittenValues } from './find-large-objects.ts'
import { getCondition, type TableRestoreScope } from './select-rows.ts'

export interface RowsToCopy {
  /** A FROM clause that selects the rows in the restored instance, with the table alias `t`. */
  from: string
  to: TableInfo
  /** The values that are written, for finding their large objects. */
  written: WrittenValues[]
}

/** Determines which restored rows to copy. Returns one entry for each live table that receives rows. */
export async function selectRowsToCopy(
  sessions: TableRestoreSessions,
  scope: TableRestoreScope,
  plan: CreationPlan,
): Promise<RowsToCopy[]> {
  const { table, target } = plan
  const matches = await matchCondition(sessions.restored, table, getCondition(scope, table), `${table.name} t`)
  if (plan.way === 'new table') {
    const columns = table.columns.filter(({ virtualExpression }) => virtualExpression === null)
    const from = `${table.name} t where ${matches}`
    return [{ from, written: [{ table: table.name, from }], to: { ...table, name: target, columns } }]
  }
  const all: RowsToCopy[] = []
  // PostgreSQL routes inserted rows to partitions, but not to inheritance children.
  for (const name of table.isPartitioned ? [table.name] : table.tree) {
    const member = await findTable(sessions.restored, name)
    if (!member) continue
    const from = `${member.isPartitioned ? '' : 'only '}${name} t where ${matches}`
    all.push({ from, written: [{ table: name, from }], to: { ...table, name, columns: getWritableColumns(member) } })
  }
  return all
}

const getWritableColumns = ({ columns }: TableInfo): TableColumn[] => columns.filter(({ isGenerated }) => !isGenerated)

/**
 * Copies rows as text into a temporary table of the live database. Returns an INSERT statement that
 * converts the text to the column types and writes the rows to the target table.
 *
 * Run the INSERT as the table's owner, because the conversion evaluates domain constraints, which may contain untrusted
 * code.
 */
export async function stageRows({ restored, live }: TableRestoreSessions, { from, to }: RowsToCopy): Promise<string> {
  const names = to.columns.map(({ name }) => name)
  const lines = `pg_temp.${generateTempName()}`
  await live.query(`create table ${lines} (line text); grant select on ${lines} to ${quoteIdentifier(to.bareOwner)};
    create type ${lines}_row as (${formatColumnDefinitions(to.columns)})`)
  await withoutUserCode(restored, () =>
    transferRows(restored, `(select ${buildRowTextSql(names)} from ${from})`, live, lines),
  )
  return `insert into ${to.name} ${names.length > 0 ? `(${names.join(', ')})` : ''} overriding system value
    select (r).* from (select line::${lines}_row as r from ${lines} offset 0) parsed`
}

/** Formats columns as in CREATE TABLE. */
export const formatColumnDefinitions = (columns: readonly TableColumn[]): string =>
  columns.map(({ name, type }) => `${name} ${type}`).join(', ')

/**
 * Estimated disk usage as a multiple of the row size: the temporary table, the target table, its indexes, and the WAL
 * for the last two.
 */
const DISK_USAGE_FACTOR = 5

/** Throws SPACE_SHORT if the rows could fill the live server's disk and stop its applications. Requires a superuser. */
export async function requireLiveDiskSpace(
  { restored, live }: TableRestoreSessions,
  all: readonly Pick<RowsToCopy, 'from' | 'to'>[],
  largeObjects: readonly number[],
): Promise<void> {
  // A large object is written once, and once more to the WAL.
  const objectsSql = 'select coalesce(sum(length(data)), 0) from pg_largeobject where loid = any($1::oid[])'
  let need = 2 * Number(await queryColumn(restored, objectsSql, largeObjects))
  for (const { from, to } of all) {
    // A reference to the whole row would evaluate virtual columns.
    const sizeSql = `select coalesce(sum(pg_column_size(row(${to.columns.map(({ name }) => `t.${name}`).join(', ')}))), 0) from ${from}`
    need += DISK_USAGE_FACTOR * Number(await withoutUserCode(restored, () => queryColumn(restored, sizeSql)))
  }
  // A server without a shell or `df` cannot report its free space. Skip the check in that case.
  const space = await readTablespaceFreeSpace(live).catch(() => undefined)
  if (space && space.free < need)
    throw errors.spaceShort(
      `Cannot copy back: ${space.name} on the live server has ${formatBytes(space.free)} free, and the rows need about ${formatBytes(need)}`,
      { object: space.name, next: 'free space there or enlarge the disk, then copy back again' },
    )
}
