/** Finds the missing rows whose key has only changed. Only reads the live database. */
import { plural } from '../../core/format.ts'
import { queryColumn } from '../../postgres/restore/session-queries.ts'
import { buildRowTextSql, countRows, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { INTO_HINT } from './choose-strategy.ts'
import { buildDigestSql, listStoredColumns, readLiveRows } from './compare-rows.ts'
import type { MissingRows } from './loss-tracker.ts'
import { pickColumns } from './table-info.ts'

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
