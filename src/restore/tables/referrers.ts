/**
 * Reads the live columns that referred to a table in the backup. Their foreign keys were dropped with the table, so they
 * can hold keys that the backup lacks.
 */
import { plural } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { queryColumn, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import { withTablesOnly } from '../../postgres/connection/session-settings.ts'
import { type TableRestoreSessions, transferRows } from '../../postgres/restore/restore-sessions.ts'
import { getTypeFamily, PARTS_WITH_USER_CODE_SQL } from './choose-strategy.ts'
import { formatOrphanAdvice, listIncomingKeys } from './related-tables.ts'
import { createTempTable } from './row-files.ts'
import { findTable, pickColumns, type TableInfo } from './table-info.ts'
import { tryCount } from './violations.ts'

/** Query that is true if the session can read all rows of the columns `$2` in the tables `$1`. */
const CAN_READ_SQL = `select bool_and(relkind <> 'f' and not row_security_active(oid)
    and has_column_privilege(oid, (parse_ident(name))[1], 'select')) from pg_class, unnest($2::text[]) name where oid = any($1::regclass[])`

/** Columns of a live table, or the reason why they cannot be read. */
type LiveColumns = { problem: string; isMissing?: true } | { table: TableInfo; parts: string[]; problem?: undefined }

/** Checks that the session can read all rows of some columns of a live table. */
export async function openLiveColumns(
  { live }: TableRestoreSessions,
  name: string,
  columns: string[],
): Promise<LiveColumns> {
  // Looking up a name fails without the privilege to use its schema.
  const denied = { problem: 'the role may not read all rows of that table' }
  const deniedSql = `select from pg_namespace where nspname = (parse_ident($1))[1] and not has_schema_privilege(oid, 'usage')`
  if ((await live.query(deniedSql, [name])).rowCount) return denied
  const table = await findTable(live, name)
  if (!table) return { problem: 'that table was dropped or renamed', isMissing: true }
  if (pickColumns(table, columns).length < columns.length) return { problem: 'that column was dropped or renamed' }

  // Unlike a query, COPY runs no user-defined code. It reads each partition by its own name.
  const parts = await queryColumn(live, PARTS_WITH_USER_CODE_SQL, table.isPartitioned ? table.tree : [name])
  const isUncopyable = parts.length > 0 && pickColumns(table, columns).some(({ isGenerated }) => isGenerated)
  if (isUncopyable) return { problem: 'that column is generated, and a query may run user-defined code' }
  return (await queryValue<boolean>(live, CAN_READ_SQL, parts.length > 0 ? parts : [name], columns))
    ? { table, parts }
    : denied
}

/**
 * Runs an aggregate query on live columns, and returns the name of a temporary table in the restored instance with its
 * result.
 *
 * @param query - `build` gets a FROM clause with the alias `t`. If `isText` is set, its columns have the type text.
 */
export async function aggregateLiveColumns(
  { restored, live }: TableRestoreSessions,
  { table, parts }: { table: TableInfo; parts: string[] },
  query: { columns: string[]; result: string; build(from: string, isText: boolean): string },
): Promise<string> {
  const result = await createTempTable(restored, `(${query.result})`)
  if (parts.length === 0) {
    const sql = query.build(`${table.isPartitioned ? '' : 'only '}${table.name} t`, false)
    await withTablesOnly(live, () => transferRows(live, `(${sql})`, restored, result))
    return result
  }
  const text = await createTempTable(restored, `(${query.columns.map((name) => `${name} text`).join(', ')})`)
  for (const part of parts) await transferRows(live, `${part} (${query.columns.join(', ')})`, restored, text)
  await restored.query(`insert into ${result} ${query.build(`${text} t`, true)}; drop table ${text}`)
  return result
}

/**
 * Query for the columns that got values from the sequence `$1`, directly or through foreign keys. Leaves out the tables
 * `$2`, and a partition whose parent is listed.
 */
const SEQUENCE_USERS_SQL = `with recursive links (origin, origin_column, target, target_column) as (
    select confrelid, p.attname, conrelid, c.attname from pg_constraint, unnest(confkey, conkey) pair (referenced, referencing), pg_attribute p, pg_attribute c
      where contype = 'f' and (p.attrelid, p.attnum, c.attrelid, c.attnum) = (confrelid, referenced, conrelid, referencing)
  ), users (relid, name) as (
    select attrelid, attname from pg_attribute where (attrelid, attnum) in (
      select refobjid, refobjsubid from pg_depend
        where (classid, objid, refclassid) = ('pg_class'::regclass, $1::regclass, 'pg_class'::regclass) and deptype in ('a', 'i')
      union select adrelid, adnum from pg_attrdef join pg_depend on classid = 'pg_attrdef'::regclass and objid = oid
        where (refclassid, refobjid) = ('pg_class'::regclass, $1::regclass))
    union select next.* from users, lateral (select target, target_column from links where (origin, origin_column) = (relid, name)
      union all select inhrelid, name from pg_inherits where inhparent = relid) next)
  select relid::regclass::text as table, quote_ident(name) as column from users join pg_class on oid = relid
  where relkind in ('r', 'p') and relid <> all($2::regclass[])
    and not exists (select from pg_inherits where relispartition and inhrelid = relid and (inhparent, name) in (table users)) order by 1, 2`

/** The position at which a sequence of the backup can safely continue. */
export interface SequencePosition {
  /** The argument for `setval`. Undefined if no live value is beyond the position in the backup. */
  value?: string
  /** One for each column that could not be read. */
  warnings: Warning[]
  /** The referring tables that the live database lacks. A renamed table looks the same. */
  missingTables: string[]
}

/** Finds a position for a sequence of `table` that is past every value in the live columns that used or referred to it. */
export async function findSequencePosition(
  sessions: TableRestoreSessions,
  { tree }: TableInfo,
  sequence: string,
): Promise<SequencePosition> {
  const { restored } = sessions
  const position: SequencePosition = { warnings: [], missingTables: [] }
  const users = await queryRows<Record<'table' | 'column', string>>(restored, SEQUENCE_USERS_SQL, sequence, tree)
  const boundsSql = 'select array[seqmin, seqmax]::text[] from pg_sequence where seqrelid = $1::regclass'
  const [min, max] = await queryValue<string[]>(restored, boundsSql, sequence)

  const ranges: string[] = []
  for (const { table, column } of users) {
    const found = await openLiveColumns(sessions, table, [column])
    if (found.problem !== undefined) {
      const message = `${sequence} may generate values that ${table}.${column} still has, because ${found.problem}. Before the application inserts rows, move the sequence past them with setval`
      if (found.isMissing) position.missingTables.push(table)
      else position.warnings.push({ id: 'not-checked', message })
      continue
    }

    // An index can answer this for an integer. The sequence never generates a value outside its bounds.
    const isInteger = pickColumns(found.table, [column]).every(
      ({ type, domain }) => getTypeFamily(domain?.baseType ?? type) === 'integer',
    )
    const build = (from: string, isText: boolean) => {
      const parsed = `substring(concat(t.${column}) collate "C" from '^(-?[0-9]{1,19})(?:[.]0*)?$')::numeric`
      const value = isInteger && !isText ? `t.${column}` : parsed
      return `select min(${value}), max(${value}) from ${from} where ${value} between ${min} and ${max}`
    }
    const result = 'low numeric, high numeric'
    ranges.push(`table ${await aggregateLiveColumns(sessions, found, { columns: [column], result, build })}`)
  }
  if (ranges.length === 0) return position

  // Whole steps keep the series of the sequence, such as only odd numbers.
  const [value] = await queryColumn(
    restored,
    `select greatest(seqmin, least(seqmax, last_value + ceil(steps) * seqincrement))::int8 from ${sequence}, pg_sequence,
       lateral (select max((case when seqincrement > 0 then high else low end - last_value) / seqincrement) as steps from (${ranges.join(' union all ')}) r) s
     where seqrelid = $1::regclass and (steps > 0 or steps = 0 and not is_called)`,
    sequence,
  )
  return { ...position, value }
}

/**
 * Counts the live rows whose parent does not come back with a dropped table. Reads each referring table once.
 *
 * @param from - The rows that come back, as a FROM clause with the alias `t`.
 * @returns A warning for each foreign key of the backup that has such rows, or could not be checked.
 */
export async function findOrphanedRows(sessions: TableRestoreSessions, table: TableInfo, from: string) {
  const warnings: Warning[] = []
  for (const key of await listIncomingKeys(sessions.restored, table.name)) {
    const { child, parent, columns, referencedColumns, match } = key
    if (table.tree.includes(child) || !table.tree.includes(parent)) continue
    const found = await openLiveColumns(sessions, child, columns)
    if (found.problem !== undefined && found.isMissing) continue

    let count: number | undefined
    if (found.problem === undefined) {
      const list = columns.map((name) => `t.${name}`).join(', ')
      const keys = await aggregateLiveColumns(sessions, found, {
        columns,
        result: `${columns.map((name) => `${name} text`).join(', ')}, holdfast_rows int8`,
        build: (rows) => `select ${list}, count(*) from ${rows} where num_nulls(${list}) = 0 group by ${list}`,
      })
      const parents = `select ${referencedColumns.map((name) => `t.${name}`).join(', ')} from ${from}`
      count = await tryCount(
        sessions.restored,
        `select coalesce(sum(holdfast_rows), 0) from ${keys} t where not exists (select from (${parents}) p where ${match})`,
      )
    }

    if (count === undefined)
      warnings.push({
        id: 'not-checked',
        message: `cannot count the rows of ${child} whose parent in ${parent} does not come back, because ${found.problem ?? 'their values do not fit the old type of the key'}`,
      })
    else if (count > 0)
      warnings.push({
        id: 'not-restored',
        message: `the parent of ${plural(count, 'row')} of ${child} is not among the restored rows of ${parent}, so their foreign key cannot be validated. ${formatOrphanAdvice(key)}`,
      })
  }
  return warnings
}
