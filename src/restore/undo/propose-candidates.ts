/** Decides which transactions stand out as a likely mistake. Performs no I/O. */
import type { UndoCandidate, WalSearch } from '../../contract/undo.ts'
import { matchTables, type TableDrop } from '../../core/points/table-history.ts'
import type { Repair } from '../../core/records/repair.ts'
import { parseQualifiedName } from '../../core/sql-lexer.ts'

/** The maximum number of candidates that a repair attempts. Each costs a replay. */
const MAX_PROPOSED = 4
/** Two changes are similar if neither has this many times the rows of the other. */
const SIMILAR_FACTOR = 3
/** A change is negligible compared with a change that is this many times as large. */
export const NEGLIGIBLE_FACTOR = 10
/** Applications change this many rows at once all the time. */
const FEW_ROWS = 10

/** The fields of a request that narrow a repair. */
interface RepairScope {
  where?: string
  revert?: readonly string[]
}

/** A searched table, by the name that the user typed, with the tables above and below it in a partition tree. */
export interface TableFamily {
  name: string
  ancestors: readonly string[]
  descendants: readonly string[]
}

/** Returns true if a copy-back has covered the change of a candidate in a table, under whichever name. */
function coversChange({ tables = [] }: Repair, candidate: UndoCandidate, family: TableFamily): boolean {
  // The repair of a truncation names only the partitions that had rows.
  const parts = candidate.isPartition ? [candidate.table ?? ''] : candidate.ddl ? family.descendants : []
  return [family.name, ...family.ancestors, ...parts].some((name) => matchTables(name, tables).length > 0)
}

/** Marks the copy-backs, and the transactions whose changes of the searched tables they have undone. */
export function markRepairs(search: WalSearch, repairs: readonly Repair[], tables: readonly TableFamily[]): WalSearch {
  const candidates = search.candidates.map((candidate): UndoCandidate => {
    const undoneBy = repairs
      .filter(({ undone }) => undone?.xid === candidate.xid)
      .filter((repair) => tables.every((family) => coversChange(repair, candidate, family)))
      .map(({ at, undone }) => ({ at, columns: undone?.columns }))
    const isRepair = repairs.some(({ xid }) => xid === candidate.xid)
    return { ...candidate, ...(isRepair && { isRepair }), ...(undoneBy.length > 0 && { undoneBy }) }
  })
  const undone = candidates.filter(({ undoneBy }) => undoneBy)
  return omitFromMinutes({ ...search, candidates }, undone)
}

/** Returns the search without the deletions of some candidates in its `minutes`. */
export function omitFromMinutes(search: WalSearch, omitted: readonly UndoCandidate[]): WalSearch {
  const minutes = search.minutes.map(({ minute, rows, transactions }) => {
    const own = omitted.filter(({ time, deleted }) => deleted > 0 && time.startsWith(minute.slice(0, 16)))
    const rest = own.reduce((sum, { deleted }) => sum - deleted, rows)
    return { minute, rows: rest, transactions: transactions - own.length }
  })
  return { ...search, minutes: minutes.filter(({ rows }) => rows > 0) }
}

const isDestructive = ({ ddl }: UndoCandidate): boolean =>
  ddl === 'dropped' || ddl === 'truncated' || ddl === 'column-dropped'

/**
 * Estimates the rows that a transaction has removed. The WAL does not count the rows of a drop or a truncation. A
 * dropped column counts little, because a migration usually intends that.
 */
export const estimateLostRows = (candidate: UndoCandidate): number =>
  Math.max(
    candidate.deleted,
    isDestructive(candidate)
      ? Math.max(FEW_ROWS, (candidate.ddl !== 'column-dropped' && candidate.dumpedRows) || 0)
      : 0,
  )

/** An old change weighs less, because it was probably intended. */
const weigh = (rows: number, time: string, { to }: WalSearch): number =>
  rows / (1 + Math.max(0, Date.parse(to) - Date.parse(time)) / 86_400_000)

/** Returns the time of the copy-back that has already done what a request asks for, if any. */
function findUndoTime({ undoneBy = [] }: UndoCandidate, change: 'deleted' | 'updated', { revert = [] }: RepairScope) {
  const normalize = (name: string) => parseQualifiedName(name).join('.')
  const repairs = undoneBy.filter(({ columns }) => (change === 'updated') === (columns !== undefined))
  const reverted = repairs.flatMap(({ columns = [] }) => columns.map(normalize))
  return revert.every((name) => reverted.includes(normalize(name))) ? repairs[0]?.at : undefined
}

function rank(search: WalSearch, change: 'deleted' | 'updated', scope: RepairScope): UndoCandidate[] {
  const isNarrowed = scope.where !== undefined || scope.revert !== undefined
  const count = change === 'deleted' ? estimateLostRows : ({ updated }: UndoCandidate) => updated
  const all = search.candidates.filter((candidate) => count(candidate) > 0)
  const open = all.filter((candidate) => !candidate.isRepair && !findUndoTime(candidate, change, scope))
  const settled = all.filter((candidate) => !open.includes(candidate))
  const openRows = settled.reduce((rest, candidate) => rest - candidate[change], search.totals[change])

  const standsOut = (candidate: UndoCandidate) => {
    const rows = count(candidate)
    if (candidate.table === undefined) return true

    // Many similar transactions are a loop, or the routine of the application.
    const similar = open.filter(
      (other) => other.ddl === candidate.ddl && Math.max(rows / count(other), count(other) / rows) < SIMILAR_FACTOR,
    )
    if (similar.length > MAX_PROPOSED) return false
    if (isNarrowed) return true

    // The user has seen the other changes when repairing a much larger one.
    const isPassedOver = settled.some(
      (other) =>
        count(other) >= NEGLIGIBLE_FACTOR * rows && (findUndoTime(other, change, scope) ?? '') > candidate.time,
    )
    return !isPassedOver && (rows >= FEW_ROWS || 2 * rows >= openRows)
  }

  // The loss of a whole table comes before any earlier loss. If weights are equal, the newest candidate comes first.
  const isEmptied = ({ ddl, isPartition }: UndoCandidate) => (ddl === 'dropped' || ddl === 'truncated') && !isPartition
  const outstanding = open.filter(standsOut)
  const weights = outstanding.map((candidate) => weigh(count(candidate), candidate.time, search))
  return outstanding
    .map((candidate, index) => ({
      candidate,
      weight: Math.max(...weights.slice(index, isEmptied(candidate) ? undefined : index + 1)),
    }))
    .sort((a, b) => b.weight - a.weight)
    .map(({ candidate }) => candidate)
}

/** Returns the transactions that a repair attempts to undo, the most likely mistake first. Empty if none stands out. */
export function proposeCandidates(search: WalSearch, scope: RepairScope): UndoCandidate[] {
  const updates = rank(search, 'updated', scope)
  if (scope.revert) return updates.slice(0, MAX_PROPOSED)

  // Without --revert, the request is for rows. An update must not distract from the rows that a loop has deleted.
  const losses = rank(search, 'deleted', scope)
  const repairedRows = search.candidates.reduce((sum, { undoneBy, deleted }) => sum + (undoneBy ? deleted : 0), 0)
  const update = updates.slice(0, 1).filter(({ updated }) => updated > search.totals.deleted - repairedRows)
  const large = losses.filter((loss) => scope.where !== undefined || estimateLostRows(loss) >= FEW_ROWS)
  return [...new Set([...large, ...update, ...losses])].slice(0, MAX_PROPOSED)
}

/** Returns true if the dumps show a loss from before the searched WAL, and no proposed transaction compares with it. */
export function isLossBeyondSearch(
  search: WalSearch,
  proposed: readonly UndoCandidate[],
  drop: TableDrop | undefined,
): boolean {
  if (!drop || Date.parse(drop.from.createdAt) >= Date.parse(search.from)) return false

  // The loss may lie on both sides of the start of the search.
  const rows = drop.deleted ?? drop.before - drop.after
  const isOverlapping = !drop.to || Date.parse(drop.to.createdAt) > Date.parse(search.from)
  if (isOverlapping && (search.totals.deleted * 2 >= rows || search.candidates.some(isDestructive))) return false
  const weight = weigh(rows, drop.from.createdAt, search)
  return !proposed.some((candidate) => estimateLostRows(candidate) * NEGLIGIBLE_FACTOR >= weight)
}
