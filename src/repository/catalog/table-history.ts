/** Reads the history of tables from the manifests of a source, and proposes the recovery point of a table restore. */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { isAbandonedPoint } from '../../core/points/forked-history.ts'
import { printable } from '../../core/format.ts'
import type { Manifest, PointSummary } from '../../core/records/schemas.ts'
import { isFutureDated, newestFirst } from '../../core/points/selection-rules.ts'
import { formatTableHistoryCommand, formatTableRestoreCommand } from '../../core/shell.ts'
import {
  buildTableHistory,
  extractTableFacts,
  findLikelyMistake,
  isLargeDrop,
  type TableDrop,
  type TableHistory,
} from '../../core/points/table-history.ts'
import { listOpenMarks } from '../../core/retention/table-shrinks.ts'
import { describeVerificationFailure } from '../../core/points/verification-failures.ts'
import { adviseOnTableChange, describeTableDrop } from '../../core/retention/table-changes.ts'
import { isRegularBackup } from '../../core/points/ids.ts'

/** Returns undefined if the recovery point was pruned since it was listed. */
type ManifestReader<Point> = (point: Point) => Promise<Manifest | undefined>

/**
 * Returns the history of each table that is in a recovery point. Reads one manifest for each recovery point, and no
 * data.
 *
 * @param tables - Names as a person types them, like `orders` or `sales."Orders"`.
 * @throws INPUT_INVALID if a name is ambiguous.
 */
export async function readTableHistories<Point extends PointSummary>(
  points: readonly Point[],
  tables: readonly string[],
  readManifest: ManifestReader<Point>,
): Promise<TableHistory[]> {
  const oldestFirst = points.toSorted(newestFirst).reverse()
  const read = await mapConcurrently(oldestFirst, async (point) => {
    const { content, consistency, tableWatch } = (await readManifest(point)) ?? {}
    if (!content) return []
    const facts = tables.map((table) => extractTableFacts(content, table, consistency?.counters))
    const changes = tableWatch?.writes?.changes.filter(({ table }) => facts.some((found) => found.has(table)))
    return [{ ...point, facts, changes }]
  })
  const changes = listOpenMarks(read.flat(), (point) => point.changes)
  return tables.flatMap((typed, index) => {
    const recorded = read.flat().map((point) => ({ ...point, facts: point.facts[index] ?? new Map() }))
    const history = buildTableHistory(typed, recorded)
    return history ? { ...history, unusualChanges: changes.filter(({ table }) => table === history.table) } : []
  })
}

/** Returns true if a table restore may choose the recovery point. */
export const isProposable = (point: PointSummary, points: readonly PointSummary[]): boolean =>
  isRegularBackup(point) &&
  !isAbandonedPoint(point) &&
  !isFutureDated(point, Date.now()) &&
  !describeVerificationFailure(point, points)

/**
 * Returns the rows of a live table, with `rows` absent if it is missing. Returns undefined if that cannot be found out.
 */
type LiveTableReader = (table: string) => Promise<{ rows?: number } | undefined>

/**
 * Proposes the last recovery point from before the tables shrank, vanished or had an unusual deletion.
 *
 * @returns The ID of the recovery point, and a note with the reason. If no table has lost rows, at most a note about
 *   changed columns or an unusual update.
 */
export async function proposeTablePoint(
  points: readonly PointSummary[],
  tables: readonly string[],
  readManifest: ManifestReader<PointSummary>,
  readLive: LiveTableReader,
): Promise<{ id?: string; note?: string }> {
  const now = Date.now()
  const candidates = points.filter((point) => isProposable(point, points))
  const histories = await readTableHistories(candidates, tables, readManifest)

  // The live table shows a mistake that no backup has yet.
  const found = await mapConcurrently(
    histories,
    async (history) => findLikelyMistake(history, await readLive(history.table), now) ?? [],
  )

  // One recovery point must precede every large loss. A small loss in one table must not make it older than that.
  const mistakes = found.flat().sort((a, b) => newestFirst(a.drop.from, b.drop.from))
  const { drop, other } = mistakes.findLast(({ drop }) => isLargeDrop(drop)) ?? mistakes[0] ?? {}
  const source = points[0]?.source ?? ''
  if (!drop) {
    const update = histories.flatMap(({ unusualChanges = [] }) => unusualChanges).find(({ kind }) => kind === 'updated')
    const [columnNote] = histories.flatMap((history) => describeColumnChange(source, history) ?? [])
    return { note: update ? adviseOnTableChange(source, update) : columnNote }
  }

  const history = formatTableHistoryCommand(source, drop.table)
  const alternative = other ? ` Also, ${describeDrop(other)}; ${other.from.id} has those rows.` : ''
  return {
    id: drop.from.id,
    note: `${drop.from.id} was chosen, because ${describeDrop(drop)}.${alternative} To choose another: ${history}`,
  }
}

function describeColumnChange(source: string, { table, states }: TableHistory): string | undefined {
  const at = states.findLastIndex(({ changes }) => changes.length > 0)
  const before = states[at - 1]
  if (!before) return undefined
  const command = `${formatTableRestoreCommand(source, before.id, table)} --into NAME`
  return `${printable(table)} has lost no rows, but changed after ${before.id}: ${states[at]?.changes.join('; ')}. To get the old values: ${command}`
}

const describeDrop = (drop: TableDrop): string =>
  `${describeTableDrop(drop)} between ${formatTime(drop.from.createdAt)} and ${drop.to ? formatTime(drop.to.createdAt) : 'now'}`

const formatTime = (at: string): string => `${new Date(at).toISOString().slice(0, 19).replace('T', ' ')} UTC`
