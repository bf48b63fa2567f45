/**
 * Compares a live database with the inventory of a recovery point, for the preview of a restore in place. Reads the
 * catalog and the statistics. Only small tables are counted, and no lock is awaited.
 */
import { errors } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { RestoreDiff } from '../../driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { recordChange } from '../../driver-kit/confirm-in-place.ts'
import { diffColumns } from '../../core/points/table-history.ts'
import { type Client, queryRows, withClient } from '../connection/client.ts'
import { countLiveRows, readColumnTypes } from './live-tables.ts'
import { describeConnection } from '../connection/conninfo.ts'
import { createWorkTableTest, omitWorkTables } from '../backup/work-objects.ts'

const TIMEOUT_MS = 15_000
const MAX_ALTERED_TABLES = 10
/** A table of up to 64 MB can be counted. */
const MAX_COUNTED_PAGES = 8192

/**
 * A crash or a promotion resets `n_live_tup` together with the times of the last VACUUM and ANALYZE, so the planner's
 * estimate is the fallback.
 *
 * @see https://www.postgresql.org/docs/current/monitoring-stats.html#MONITORING-PG-STAT-ALL-TABLES-VIEW
 */
const LIVE_TABLES_SQL = `select format('%I.%I', s.schemaname, s.relname) as name,
    case when c.reltuples > 0 and coalesce(s.last_vacuum, s.last_autovacuum, s.last_analyze, s.last_autoanalyze) is null
      then round(c.reltuples) else s.n_live_tup end::float8 as rows,
    coalesce(s.last_vacuum, s.last_autovacuum, s.last_analyze, s.last_autoanalyze) is null as "isDoubtful", c.relpages as pages,
    exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')) as "isExtensionMember",
    exists (select from pg_extension, unnest(extconfig, extcondition) marked (oid, condition)
      where marked.oid = c.oid and condition <> '') as "hasBuiltInRows"
  from pg_stat_user_tables s join pg_class c on c.oid = s.relid where c.relkind = 'r' and c.relpersistence <> 't' order by 1`

interface LiveTable {
  name: string
  /** An estimate. */
  rows: number
  /** True if the statistics may have been reset since the table was last analyzed. */
  isDoubtful: boolean
  /** The size at the last VACUUM or ANALYZE. */
  pages: number
  isExtensionMember: boolean
  /** True if an extension keeps some rows out of dumps, such as the standard rows of `spatial_ref_sys`. */
  hasBuiltInRows: boolean
}

interface EstimateRequest {
  connection: string
  manifest: Manifest
  options: DriverRestoreOptions
  /** True if the recovery point is a dump. */
  isDump?: true
  /** Returns true for the tables that the caller describes itself. */
  isSkipped?(table: string): boolean
  signal: AbortSignal
}

/**
 * Lists the tables that a restore in place would remove, bring back or overwrite. Every table in both counts as
 * changed, because equal row counts do not show that it is unchanged.
 *
 * @throws INPUT_INVALID if the inventory is missing, or does not describe the result of a restore with these options.
 * @throws SOURCE_UNREACHABLE if the live database is down.
 */
export async function estimateLoss({
  connection,
  manifest,
  options,
  signal,
  isDump,
  isSkipped = () => false,
}: EstimateRequest): Promise<RestoreDiff> {
  const refuse = (reason: string) =>
    errors.inputInvalid(reason, {
      object: manifest.id,
      next: `restore to a new instance and compare there: holdfast restore ${manifest.source}`,
    })
  if (options.parts || options.time || options.endOfLog)
    throw refuse('tables are compared only if the whole backup is restored, without later WAL')
  if (!manifest.content) throw refuse(`${manifest.id} does not record its tables`)
  const isWorkTable = createWorkTableTest(manifest)
  const backedUp = new Map(
    Object.entries(omitWorkTables(manifest.content, manifest).tables)
      .filter(([name]) => !isSkipped(name))
      .map(([name, { rows }]) => [name, rows]),
  )
  const limited = { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) }
  const { tables: all, columns } = await withClient(connection, limited, (client) => readLiveTables(client, backedUp))
  // A dump has no rows of most extension tables, because CREATE EXTENSION fills them again.
  const omitted = new Set(manifest.omissions?.flatMap(({ names }) => names))
  const isComparable = ({ name, hasBuiltInRows }: LiveTable) => !hasBuiltInRows || !backedUp.has(name) || !isDump
  const live = all
    .filter(({ name }) => !isWorkTable(name) && !isSkipped(name))
    .filter(({ name, isExtensionMember }) => !isExtensionMember || backedUp.has(name) || omitted.has(name))
    .map((table) => ({ ...table, growth: isComparable(table) ? table.rows - (backedUp.get(table.name) ?? 0) : 0 }))
    .toSorted(
      (a, b) => Math.abs(b.growth) - Math.abs(a.growth) || Number(a.isExtensionMember) - Number(b.isExtensionMember),
    )
  const { removed = [], changed = [] } = Object.groupBy(live, ({ name }) =>
    backedUp.has(name) ? 'changed' : 'removed',
  )
  const liveNames = new Set(live.map(({ name }) => name))

  const diff: RestoreDiff = {
    target: describeConnection(connection),
    added: 0,
    changed: 0,
    removed: 0,
    same: 0,
    changes: [],
  }
  for (const { name, rows } of removed)
    recordChange(diff, 'removed', name, `about ${plural(rows, 'row')} now, not in the backup`)
  for (const table of changed) {
    const { name, rows } = table
    const isOutdated = table.isDoubtful && table.pages > 0
    const builtIn = isComparable(table) ? '' : ", plus the extension's own rows"
    const now = isOutdated
      ? `an unknown number of rows now (${rows} at the last ANALYZE)`
      : `about ${plural(rows, 'row')} now`
    recordChange(diff, 'changed', name, `${now}, ${backedUp.get(name)} in the backup${builtIn}`)
  }
  for (const [name, rows] of backedUp)
    if (!liveNames.has(name)) recordChange(diff, 'added', name, `${plural(rows, 'row')} in the backup`)

  const grown = changed.filter(({ growth }) => growth > 0)
  const sumGrowth = (tables: typeof live) =>
    plural(
      tables.reduce((sum, { growth }) => sum + growth, 0),
      'row',
    )
  const altered = diffColumns(columns, manifest.content.columns)
  const estimate = [
    ...altered
      .slice(0, MAX_ALTERED_TABLES)
      .map(({ table, changes }) => `The restore changes ${printable(table)}: ${changes.join('; ')}.`),
    ...(altered.length > MAX_ALTERED_TABLES
      ? [`It changes the columns of ${altered.length - MAX_ALTERED_TABLES} more tables.`]
      : []),
    ...(removed.length > 0
      ? [`${plural(removed.length, 'table')} that the backup does not contain, with about ${sumGrowth(removed)}.`]
      : []),
    ...(grown.length > 0
      ? [`About ${sumGrowth(grown)} that ${plural(grown.length, 'table')} gained since the backup.`]
      : []),
    `The row counts of ${diff.target} are estimates from its statistics. They do not show updates, or changes in other databases.`,
  ]
  return { ...diff, estimate }
}

/**
 * Counts the small tables whose estimate is doubtful or would show a loss. An ANALYZE just after an INSERT counts the
 * new rows twice.
 */
async function readLiveTables(client: Client, backedUp: ReadonlyMap<string, number>) {
  const estimated = await queryRows<LiveTable>(client, LIVE_TABLES_SQL)
  const counted = estimated
    .filter(
      ({ name, rows, isDoubtful, pages }) => (isDoubtful || rows !== backedUp.get(name)) && pages <= MAX_COUNTED_PAGES,
    )
    .sort((a, b) => a.pages - b.pages)
  const counts = await countLiveRows(
    client,
    counted.map(({ name }) => name),
  )
  const tables = estimated.map((table) => ({
    ...table,
    rows: counts.get(table.name) ?? table.rows,
    isDoubtful: table.isDoubtful && !counts.has(table.name),
  }))
  return { tables, columns: await readColumnTypes(client) }
}
