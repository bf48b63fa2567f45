/**
 * Detects and advances live sequences that were restarted since the backup. Such a sequence would generate the keys of
 * the restored rows again.
 */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import type { TableRestorePlan } from './choose-strategy.ts'
import { type TableRestoreSessions, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import { findSequencePosition } from './referrers.ts'
import type { TableInfo } from './table-info.ts'

/** Query for the sequences that supply column values to the tables in `$1` and to their partitioned ancestors. */
const COLUMN_SEQUENCES_SQL = `with tables (oid) as (
    select to_regclass(name)::oid from unnest($1::text[]) name union select pg_partition_ancestors(to_regclass(name)) from unnest($1::text[]) name
  )
  select attrelid::regclass::text as table, attname as column, seqrelid::regclass::text as name,
    atttypid in ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype) as "isNumber" from (
    select refobjid, refobjsubid, objid from pg_depend
      where classid = 'pg_class'::regclass and refclassid = 'pg_class'::regclass and refobjid in (table tables) and deptype in ('a', 'i')
    union select adrelid, adnum, refobjid from pg_attrdef join pg_depend on classid = 'pg_attrdef'::regclass and objid = oid
      where adrelid in (table tables) and refclassid = 'pg_class'::regclass
  ) used (relid, number, seqid) join pg_sequence on seqrelid = seqid join pg_attribute on (attrelid, attnum) = (relid, number) order by 3`

type ColumnSequence = Record<'table' | 'column' | 'name', string> & { isNumber: boolean }

/** A restored sequence with the columns that use it, and a live sequence. */
interface SequencePair {
  old: string
  columns: ColumnSequence[]
  name: string
}

/** Pairs each restored sequence with the live sequences that have the same name or serve the same column. */
async function pairSequences({ restored, live }: TableRestoreSessions, { tree }: TableInfo): Promise<SequencePair[]> {
  const before = await queryRows<ColumnSequence>(restored, COLUMN_SEQUENCES_SQL, tree)
  const now = await queryRows<ColumnSequence>(live, COLUMN_SEQUENCES_SQL, [
    ...new Set(before.map(({ table }) => table)),
  ])
  return [...Map.groupBy(before, ({ name }) => name)].flatMap(([old, columns]) => {
    const ofColumns = now
      .filter((current) => columns.some(({ table, column }) => current.table === table && current.column === column))
      .map(({ name }) => name)
    return [...new Set([old, ...ofColumns])].map((name) => ({ old, columns, name }))
  })
}

/** PostgreSQL logs a sequence this many values ahead (`SEQ_LOG_VALS`), so a replayed one is ahead of the live one. */
const LOGGED_VALUES = 32

/**
 * Returns true if a live sequence only seems behind the value `last`, because that came from the WAL: it is close to
 * that value, and has passed all restored values of its numeric columns.
 */
async function isOnlyLoggedAhead(
  { restored, live }: TableRestoreSessions,
  { name, columns }: SequencePair,
  { oid, last, from }: { oid: number; last: string; from?: string },
): Promise<boolean> {
  const [current] = await queryRows<{ value: string; isAscending: boolean }>(
    live,
    `select s.last_value::text as value, p.seqincrement > 0 as "isAscending" from ${name} s join pg_sequence p on p.seqrelid = ${oid}
     where s.is_called and (${last}::numeric - s.last_value) / p.seqincrement <= ${LOGGED_VALUES}`,
  )
  if (!current || !columns.every(({ isNumber }) => isNumber)) return false
  for (const { table, column } of columns) {
    const isAhead = `t.${quoteIdentifier(column)} ${current.isAscending ? '>' : '<'} $1::int8`
    const sql = `select from ${from ?? `${table} t`} where ${isAhead} limit 1`
    if ((await withoutUserCode(restored, () => queryRows(restored, sql, current.value))).length > 0) return false
  }
  return true
}

/**
 * Returns the live sequences that are behind their values in the backup. `buildAdvanceSql` returns a statement that
 * advances the sequence, by default to that value, and never lowers it.
 */
async function findRestartedSequences(sessions: TableRestoreSessions, { table }: TableRestorePlan, from?: string) {
  const { restored, live } = sessions
  const found: { old: string; name: string; buildAdvanceSql(value?: string): string }[] = []
  for (const pair of await pairSequences(sessions, table)) {
    const { old, name } = pair
    const findSequence = 'select seqrelid from pg_sequence where seqrelid = to_regclass($1) and not seqcycle'
    const [oid] = await queryColumn<number>(live, findSequence, name)
    if (oid === undefined) continue
    const [last] = await queryColumn<string | null>(restored, 'select pg_sequence_last_value($1)', old)
    const isBehind = (value = last) => `from ${name} join pg_sequence on seqrelid = ${oid}
      where sign(${value}::numeric - last_value) = sign(seqincrement::numeric) or last_value = ${value} and not is_called`
    if (!last || !(await live.query(`select ${isBehind()}`)).rowCount) continue
    if (await isOnlyLoggedAhead(sessions, pair, { oid, last, from })) continue
    found.push({ old, name, buildAdvanceSql: (value) => `select setval(${oid}, ${value ?? last}) ${isBehind(value)}` })
  }
  return found
}

/** Returns true if a live sequence of the table is behind its value in the backup. */
export const hasRestartedSequence = async (sessions: TableRestoreSessions, plan: TableRestorePlan): Promise<boolean> =>
  (await findRestartedSequences(sessions, plan)).length > 0

/**
 * Checks that a live table has not reused the keys of the rows to be restored. Keys can be reused if the table's
 * sequence was reset after the backup. Merging the backup into such a table would confuse old rows with unrelated new
 * rows.
 *
 * @param changed - The number of rows that have the same key but different values in the backup and the live table.
 * @throws SOURCE_UNFIT if a sequence was reset and `changed` is not zero.
 */
export async function requireNoReusedKeys(
  sessions: TableRestoreSessions,
  plan: TableRestorePlan,
  changed: number,
): Promise<void> {
  const [sequence] = await findRestartedSequences(sessions, plan)
  if (!sequence || changed === 0) return
  const reason = `${sequence.name} was restarted, and the live table has ${plural(changed, 'new row')} with reused keys`
  throw errors.sourceUnfit(`Cannot merge the rows of ${plan.target}: ${reason}`, {
    object: plan.target,
    next: 'change the keys of the new rows, or restore the old rows to a new table: --into NAME',
  })
}

/**
 * Plans to advance each live sequence that is behind its value in the backup, for example after TRUNCATE … RESTART
 * IDENTITY. Only reads the databases.
 *
 * @param from - The rows that return, as a FROM clause with the alias `t`, if the restored table does not have them.
 * @returns For each sequence, statements for a transaction, which locks an existing table against concurrent inserts,
 *   and a warning for each referring column that the sequence may not have passed.
 */
export async function planSequenceAdvances(sessions: TableRestoreSessions, plan: TableRestorePlan, from?: string) {
  if (plan.way === 'new table') return []
  const lock = plan.way === 'merge' ? `lock table ${plan.target} in share row exclusive mode;` : ''
  return Array.fromAsync(await findRestartedSequences(sessions, plan, from), async ({ old, buildAdvanceSql }) => {
    const { value, warnings } = await findSequencePosition(sessions, plan.table, old)
    return { sql: `${lock} ${buildAdvanceSql(value)}`, warnings }
  })
}
