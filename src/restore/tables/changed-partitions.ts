/**
 * Detects the partitions that were dropped, detached or redefined since the backup, so that their rows do not move
 * unnoticed.
 */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type Client, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import { type TableRestoreSessions, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import type { TableInfo } from './table-info.ts'

interface Partition {
  oid: number
  name: string
  /** The bounds of the partition and of its ancestors. Empty for a table that is not a partition. */
  bounds: string
  /** True if the partition or one of its ancestors is a default partition. */
  isDefault: boolean
}

/** Lists the tables in `$1` that can hold rows. */
const PARTITIONS_SQL = `with recursive chain (leaf, oid, depth) as (
    select oid, oid, 0 from pg_class where oid in (select to_regclass(unnest($1::text[]))) and relkind <> 'p'
    union all select leaf, inhparent, depth + 1 from chain join pg_inherits on inhrelid = chain.oid)
  select leaf as oid, leaf::regclass::text as name, coalesce(string_agg(bound, ' of ' order by depth), '') as bounds,
    coalesce(bool_or(bound = 'DEFAULT'), false) as "isDefault"
  from chain join pg_class c using (oid), pg_get_expr(c.relpartbound, 0) bound group by leaf order by 2`

/** The changed partitions of one table that hold rows to copy. */
export interface PartitionChanges {
  table: string
  /** A sentence that names the partitions and counts their rows. */
  description: string
  /** The advice if the rows fit no live partition. */
  next: string
  /** The OIDs of the live default partitions. */
  defaults: number[]
  /** How many of the rows to copy were in a default partition at the time of the backup. */
  defaultRows: number
}

/**
 * Compares the partitions of a restored table with the partitions of the live table. Partitions are matched by their
 * bounds, so a renamed partition is unchanged. Returns undefined if none of the missing rows belongs to a changed
 * partition.
 *
 * @param missing - A FROM clause for the rows to copy, with the alias `t`.
 */
export async function findPartitionChanges(
  { restored, live }: TableRestoreSessions,
  { table, existing }: { table: TableInfo; existing: TableInfo },
  missing: string,
): Promise<PartitionChanges | undefined> {
  const before = await queryRows<Partition>(restored, PARTITIONS_SQL, table.tree)
  const now = await queryRows<Partition>(live, PARTITIONS_SQL, existing.tree)
  const liveBounds = new Set(now.map(({ bounds }) => bounds))
  const candidates = before.filter(({ bounds }) => bounds !== '' && !liveBounds.has(bounds))
  if (candidates.length === 0) return undefined
  const countSql = `select t.tableoid as oid, count(*)::float8 as rows from ${missing} group by 1`
  const counted = await withoutUserCode(restored, () => queryRows<{ oid: number; rows: number }>(restored, countSql))
  const counts = new Map(counted.map(({ oid, rows }) => [oid, rows]))
  const countMissing = (partitions: Partition[]) => partitions.reduce((sum, { oid }) => sum + (counts.get(oid) ?? 0), 0)
  const boundsByName = new Map(
    (await queryRows<Partition>(live, PARTITIONS_SQL, table.tree)).map(({ name, bounds }) => [name, bounds]),
  )
  const classify = (bounds?: string) =>
    bounds === undefined ? CHANGES.dropped : bounds === '' ? CHANGES.detached : CHANGES.redefined
  const changed = candidates
    .filter(({ oid }) => counts.has(oid))
    .map((old) => ({ ...old, ...classify(boundsByName.get(old.name)) }))
  const [first] = changed
  if (!first) return undefined
  const named = changed.slice(0, MAX_NAMES).map(({ name, change }) => `${name} ${change}`)
  const more = changed.length > MAX_NAMES ? `, and ${changed.length - MAX_NAMES} more` : ''
  return {
    table: table.name,
    description: `${plural(countMissing(changed), 'row')} of ${table.name} came from changed partitions: ${named.join(', ')}${more}`,
    next: `${first.advise(first.name)}. To get all rows in a new table, add --into NAME`,
    defaults: existing.isPartitioned ? now.filter(({ isDefault }) => isDefault).map(({ oid }) => oid) : [],
    defaultRows: countMissing(before.filter(({ isDefault }) => isDefault)),
  }
}

const MAX_NAMES = 10
const CHANGES = {
  dropped: {
    change: 'no longer exists',
    advise: (name: string) => `recreate the partition first: copy back --table ${quoteShellArg(name)}`,
  },
  detached: {
    change: 'is detached',
    advise: (name: string) => `attach ${name} again, or copy the other partitions back by name`,
  },
  redefined: {
    change: 'has other bounds',
    advise: () => 'create partitions for the rows, or copy the other partitions back by name',
  },
}

/**
 * Runs `insert` in the open transaction, and returns its result.
 *
 * @throws SOURCE_UNFIT if rows of a changed partition fit no partition, or only a default partition. Rows in a default
 *   partition would prevent the creation of their own partition.
 */
export async function insertOutsideDefaults<T>(
  live: Client,
  changes: PartitionChanges,
  insert: () => Promise<T>,
): Promise<T> {
  const { table, description, next, defaults, defaultRows } = changes
  const refuse = (reason: string) =>
    errors.sourceUnfit(`Cannot copy ${table} back, and no row was written: ${description}, and ${reason}`, {
      object: table,
      next,
    })
  const sql = 'select coalesce(sum(pg_stat_get_xact_tuples_inserted(oid)), 0)::float8 from unnest($1::oid[]) oid'
  const before = await queryValue<number>(live, sql, defaults)
  const result = await insert().catch((error: { routine?: string; message: string }) => {
    throw error.routine === 'ExecFindPartition' ? refuse(error.message) : error
  })
  if ((await queryValue<number>(live, sql, defaults)) - before > defaultRows)
    throw refuse('they would go to a default partition')
  return result
}
