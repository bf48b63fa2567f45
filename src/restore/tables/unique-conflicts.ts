/** Predicts which missing rows would duplicate a live row that has another key. Only reads the live database. */
import { plural } from '../../core/format.ts'
import { queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { buildRowTextSql, countRows, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { INTO_HINT, type MergePlan } from './choose-strategy.ts'
import { buildDigestSql, hasPlainEquality, listStoredColumns, readLiveRows } from './compare-rows.ts'
import type { MissingRows } from './loss-tracker.ts'
import { pickColumns } from './table-info.ts'

/** Query for the unique indexes and exclusion constraints of the table `$1` and of its partitions. */
const UNIQUE_INDEXES_SQL = `select indexrelid::regclass::text as name,
    array(select quote_ident(attname) from pg_attribute where attrelid = indrelid and attnum = any((indkey::int2[])[0:indnkeyatts - 1])
      order by attname::text) as columns,
    indisunique and indisvalid and indpred is null and indexprs is null and indrelid = $1::regclass as "isPlain",
    to_jsonb(i) ->> 'indnullsnotdistinct' = 'true' as "hasUniqueNulls"
  from pg_index i join pg_class c on c.oid = indexrelid where (indisunique or indisexclusion) and (indrelid = $1::regclass
    or not relispartition and indrelid in (select relid from pg_partition_tree($1::regclass))) order by 1`

interface UniqueIndex {
  name: string
  columns: string[]
  isPlain: boolean
  hasUniqueNulls: boolean | null
}

/**
 * Counts the rows that a merge would skip because of a unique index other than its key.
 *
 * @param missing - The rows to insert, as a FROM clause with the alias `t` that ends in a WHERE condition.
 * @returns That number, and sentences for the preview, also about the indexes that cannot be checked.
 */
export async function findUniqueConflicts(sessions: TableRestoreSessions, plan: MergePlan, missing: string) {
  const { restored, live } = sessions
  const remarks: string[] = []
  const old = await queryRows<UniqueIndex>(restored, UNIQUE_INDEXES_SQL, plan.table.name)
  const stored = listStoredColumns(plan)

  const tests: string[] = []
  for (const index of await queryRows<UniqueIndex>(live, UNIQUE_INDEXES_SQL, plan.target)) {
    const { name, columns, isPlain, hasUniqueNulls } = index
    if (isPlain && plan.key.length > 0 && plan.key.every((column) => columns.includes(column))) continue
    const key = pickColumns(plan.existing, columns)
    if (!isPlain || !key.every(hasPlainEquality) || !columns.every((column) => stored.includes(column))) {
      remarks.push(
        `A row cannot come back if it conflicts with another row in the index ${name}, which was not checked`,
      )
      continue
    }

    const list = columns.map((column) => `t.${column}`).join(', ')
    const isIndexed = hasUniqueNulls ? 'true' : `num_nulls(${list}) = 0`
    const from = `${missing} and ${isIndexed}`
    const liveRows = await readLiveRows(sessions, plan.existing, {
      from,
      key: pickColumns(plan.table, columns),
      isUnique: true,
    })
    tests.push(`${isIndexed} and exists (select from ${liveRows} l where l.key = ${buildRowTextSql(columns)})`)

    // Under an index that is newer than the backup, the restored rows can also conflict with each other.
    if (!old.some((other) => other.isPlain && other.columns.join() === columns.join()))
      tests.push(`(t.tableoid, t.ctid) in (select relation, address from (select t.tableoid, t.ctid,
        row_number() over (partition by ${list} order by t.tableoid, t.ctid) from ${from}) r (relation, address, position) where position > 1)`)
  }

  const count = tests.length > 0 ? await countRows(restored, `${missing} and (${tests.join(' or ')})`) : 0
  if (count > 0)
    remarks.unshift(
      `${plural(count, 'row')} cannot come back, because another row has the same value in a unique index. ${INTO_HINT}`,
    )
  return { count, remarks }
}

/** Query for the columns of the table `$1` on either side of a foreign key with ON UPDATE CASCADE. */
const CASCADING_COLUMNS_SQL = `select distinct quote_ident(attname) from pg_constraint join pg_attribute
  on attrelid = confrelid and attnum = any(confkey) or attrelid = conrelid and attnum = any(conkey)
  where contype = 'f' and confupdtype = 'c' and attrelid = $1::regclass`

/** Up to this number of rows, reading a table once more does not burden the live server. */
const SMALL_TABLE_ROWS = 50_000

/** Sentences without a full stop about missing rows whose key may only have changed. */
export interface Renumbering {
  /** Describes the rows that were deselected. */
  excluded?: string
  /** Set if rows that are still selected may be duplicates. */
  doubt?: string
}

/**
 * Deselects the missing rows that were renumbered: the key has ON UPDATE CASCADE, and exactly one live row with a new
 * key has the same other values. Reads the whole live table, unless it is large and its key has no such action.
 *
 * @param omitted - The number of rows that the restore has not loaded, because the live table has them.
 */
export async function excludeRenumberedRows(
  sessions: TableRestoreSessions,
  loss: MissingRows,
  omitted: number,
): Promise<Renumbering> {
  const { restored, live } = sessions
  const { plan, selected } = loss
  const { name } = plan.table
  if (plan.key.length === 0 || loss.selectedCount === 0) return {}
  const cascading = await queryColumn(live, CASCADING_COLUMNS_SQL, plan.target)
  const cascades = plan.key.some((column) => cascading.includes(column))
  if (!cascades && (omitted > 0 || (await countRows(restored, name)) > SMALL_TABLE_ROWS)) return {}

  // Without new keys, nothing was renumbered.
  const others = listStoredColumns(plan).filter((column) => !plan.key.includes(column))
  const key = pickColumns(plan.table, plan.key)
  const liveRows = await readLiveRows(sessions, plan.existing, { key, isUnique: true, digests: [others] })
  const unknownRows = `${liveRows} l where not exists (select from ${name} t where l.key = ${buildRowTextSql(plan.key)})`
  const newKeys = (await countRows(restored, unknownRows)) - omitted
  if (newKeys <= 0) return {}

  // Values that many rows share say nothing about the identity of a row.
  const digest = buildDigestSql(others)
  const hasTwin = `${others.length > 0} and ${digest} in (select digest_0 from ${unknownRows}
    intersect select digest_0 from ${liveRows} group by 1 having count(*) = 1
    intersect select ${digest} from ${name} t group by 1 having count(*) = 1)`
  const twins = await countRows(restored, `${selected} and ${hasTwin}`)
  const found = `the live table has ${plural(twins, 'row')} of ${name} under another key, with the same other values`
  if (!cascades) return twins > 0 ? { doubt: `${found}. If they were renumbered, the copy-back duplicates them` } : {}

  // With more twins than new keys, some twins are old rows that the restore has omitted.
  const excluded = twins <= newKeys ? await loss.mark(false, hasTwin) : 0
  const hasDoubt = loss.selectedCount > 0 && newKeys > excluded
  return {
    excluded: excluded > 0 ? `${found}. They count as renumbered, and are not copied back. ${INTO_HINT}` : undefined,
    doubt: hasDoubt
      ? `the key has ON UPDATE CASCADE, and the live table has ${plural(newKeys - excluded, 'new key')}. A row that was renumbered and also edited looks lost, and the copy-back duplicates it`
      : undefined,
  }
}
