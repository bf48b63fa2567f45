/** Decides which transactions stand out as a likely mistake. Performs no I/O. */
import type { UndoCandidate, WalSearch } from '../../contract/undo.ts'
import { matchTables, type TableDrop } from '../../core/points/table-history.ts'
import type { Repair } from '../../core/records/repair.ts'
import { parseQualifiedName } from '../../core/sql-lexer.ts'

/** The maximum number of candidates that a repair attempts. Each costs a replay. */
const MAX_PROPOSED = 8
/** More changes of a similar size than this are the routine of the application. */
const MAX_SIMILAR = 4
/** The clocks of a worker and of the server may differ by this many milliseconds. */
const CLOCK_SKEW_MS = 60_000
/** Two changes are similar if neither has this many times the rows of the other. */
const SIMILAR_FACTOR = 3
/** A change is negligible compared with a change that is this many times as large. */
export const NEGLIGIBLE_FACTOR = 10
/** Applications change this many rows at once all the time. */
const FEW_ROWS = 10

/** The fields of a request that narrow a repair. */
export interface RepairScope {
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
  const isOnePartition = candidate.isPartition && (candidate.partitions ?? 1) === 1
  const parts = isOnePartition ? [candidate.table ?? ''] : candidate.ddl ? family.descendants : []
  return [family.name, ...family.ancestors, ...parts].some((name) => matchTables(name, tables).length > 0)
}

/** An ID is used again after a recovery or a failover with loss, but then by a transaction that is later than the repair. */
const precedes = (time: string, { at }: Repair): boolean => Date.parse(time) <= Date.parse(at) + CLOCK_SKEW_MS

/** Returns true if the transaction with this ID and commit time (ISO 8601) is a copy-back. */
export const isRepairTransaction = (repair: Repair, xid: number, time: string): boolean =>
  repair.xid === xid && precedes(time, repair)

/** Returns true if a copy-back has undone all transactions of a candidate. */
function hasUndone(repair: Repair, { xid, lsn, time, first, transactions, undo }: UndoCandidate): boolean {
  const { undone } = repair
  if (undone?.time === undefined) return undone?.xid === xid && transactions === 1 && precedes(time, repair)
  if (!undone.several) return transactions === 1 && undone.lsn === lsn && undone.time === time

  // The same transactions have several spellings, such as a range and a list.
  const { since, undo: values } = undone.several
  const firstTime = first?.time ?? time
  if (undone.lsn === lsn && since === firstTime && undone.several.transactions === transactions) return true
  return firstTime >= since && time <= undone.time && undo.every((value) => values.includes(value))
}

/** Marks the copy-backs, and the transactions whose changes of the searched tables they have undone. */
export function markRepairs(search: WalSearch, repairs: readonly Repair[], tables: readonly TableFamily[]): WalSearch {
  const candidates = search.candidates.map((candidate): UndoCandidate => {
    const undoneBy = repairs
      .filter((repair) => hasUndone(repair, candidate))
      .filter((repair) => tables.every((family) => coversChange(repair, candidate, family)))
      .map(({ at, undone }) => ({ at, columns: undone?.columns }))
    const isRepair = repairs.some((repair) => isRepairTransaction(repair, candidate.xid, candidate.time))
    return { ...candidate, ...(isRepair && { isRepair }), ...(undoneBy.length > 0 && { undoneBy }) }
  })
  const undone = candidates.filter(({ undoneBy }) => undoneBy)
  return omitFromMinutes({ ...search, candidates }, undone)
}

/** Returns the search without the deletions of some candidates in its `minutes`. */
export function omitFromMinutes(search: WalSearch, omitted: readonly UndoCandidate[]): WalSearch {
  // It is not known how the rows of a burst divide among its minutes, so each of them loses all its rows.
  const isInMinute = ({ deleted, time, first }: UndoCandidate, minute: string) =>
    deleted > 0 && (first?.time ?? time).slice(0, 16) <= minute.slice(0, 16) && minute <= time
  const minutes = search.minutes.map(({ minute, rows, transactions }) => {
    const own = omitted.filter((candidate) => isInMinute(candidate, minute))
    return {
      minute,
      rows: own.reduce((rest, { deleted }) => rest - deleted, rows),
      transactions: own.reduce((rest, candidate) => rest - candidate.transactions, transactions),
    }
  })
  return { ...search, minutes: minutes.filter(({ rows, transactions }) => rows > 0 && transactions > 0) }
}

const isDestructive = ({ ddl }: UndoCandidate): boolean =>
  ddl === 'dropped' || ddl === 'truncated' || ddl === 'column-dropped'

/**
 * Estimates the rows that a candidate has removed, with its cascades. The WAL does not count the rows of a drop or a
 * truncation. A dropped column counts little, because a migration usually intends that.
 */
export const estimateLostRows = (candidate: UndoCandidate): number =>
  Math.max(
    candidate.deleted,
    candidate.deleted > 0 ? candidate.tables.reduce((sum, { deleted }) => sum + deleted, 0) : 0,
    isDestructive(candidate)
      ? Math.max(FEW_ROWS, (candidate.ddl !== 'column-dropped' && candidate.dumpedRows) || 0)
      : 0,
  )

/** An old change weighs less, because it was probably intended. */
const weigh = (rows: number, time: string, { to }: Pick<WalSearch, 'to'>): number =>
  rows / (1 + Math.max(0, Date.parse(to) - Date.parse(time)) / 86_400_000)

type RowChange = 'deleted' | 'updated' | 'inserted'

const isNarrowed = ({ where, revert }: RepairScope): boolean => where !== undefined || revert !== undefined
const isEmptied = ({ ddl, isPartition }: UndoCandidate) => (ddl === 'dropped' || ddl === 'truncated') && !isPartition
const mayChangeValues = ({ ddl }: UndoCandidate) => ddl !== undefined && ddl !== 'rewritten' && ddl !== 'dropped'

/** Estimates the rows of one kind of change. Only a replay shows whether DDL has changed the values of a narrowed request. */
function countRows(candidate: UndoCandidate, change: RowChange, scope: RepairScope): number {
  if (change === 'deleted') return estimateLostRows(candidate)
  const isTested = change === 'updated' && isNarrowed(scope) && mayChangeValues(candidate)
  return Math.max(candidate[change], isTested ? Math.max(FEW_ROWS, candidate.dumpedRows ?? 0) : 0)
}

/** Returns true if `other` is about as likely to be the mistake as `likeliest`, so that only the user can decide. */
export function isRival(likeliest: UndoCandidate, other: UndoCandidate, scope: RepairScope): boolean {
  if (isEmptied(likeliest) && other.time < likeliest.time) return false
  if (scope.revert && mayChangeValues(other)) return true

  // A few deleted rows do not make a large update a loss.
  const changes: RowChange[] = scope.revert ? ['updated'] : ['deleted', 'updated', 'inserted']
  const count = (change: RowChange) => countRows(likeliest, change, scope)
  const change = changes.find((kind) => count(kind) >= FEW_ROWS) ?? changes.find((kind) => count(kind) > 0) ?? 'deleted'
  const rows = weigh(countRows(other, change, scope), other.time, { to: likeliest.time })
  if (rows * SIMILAR_FACTOR > count(change)) return true

  // Small transactions that ran before and after a large one may be routine work that the search has seen only briefly.
  const isSurrounded = likeliest.first !== undefined && likeliest.first.time < other.time && other.time < likeliest.time
  return isSurrounded && rows >= Math.max(FEW_ROWS, (NEGLIGIBLE_FACTOR * count(change)) / likeliest.transactions)
}

/** Returns the time of the copy-back that has already done what a request asks for, if any. */
export function findUndoTime({ undoneBy = [] }: UndoCandidate, { revert }: RepairScope): string | undefined {
  const normalize = (name: string) => parseQualifiedName(name).join('.')
  const reverted = undoneBy.flatMap(({ columns = [] }) => columns.map(normalize))
  const isReverted = revert?.every((name) => reverted.includes(normalize(name)))
  return undoneBy.find(({ columns }) => isReverted || columns === undefined)?.at
}

function rank(search: WalSearch, change: RowChange, scope: RepairScope): UndoCandidate[] {
  const count = (candidate: UndoCandidate) => countRows(candidate, change, scope)
  const all = search.candidates.filter((candidate) => count(candidate) > 0)
  const open = all.filter((candidate) => !candidate.isRepair && !findUndoTime(candidate, scope))
  const settled = all.filter((candidate) => !open.includes(candidate))
  const total = change === 'inserted' ? Number.POSITIVE_INFINITY : search.totals[change]
  const openRows = settled.reduce((rest, candidate) => rest - candidate[change], total)

  const standsOut = (candidate: UndoCandidate) => {
    // Only a replay shows which of several similar candidates matches a narrowed request.
    const rows = count(candidate)
    if (candidate.table === undefined || (isNarrowed(scope) && change !== 'inserted')) return true

    const isSimilar = (other: UndoCandidate) =>
      other.ddl === candidate.ddl &&
      !other.first === !candidate.first &&
      Math.max(rows / count(other), count(other) / rows) < SIMILAR_FACTOR
    if (open.filter(isSimilar).length > MAX_SIMILAR) return false

    // The user has seen the other changes when repairing a much larger one. Most inserts are intended.
    const isPassedOver = (change === 'inserted' ? search.candidates : settled).some(
      (other) =>
        (change === 'inserted' || count(other) >= NEGLIGIBLE_FACTOR * rows) &&
        other.undoneBy?.some(({ at }) => at > candidate.time),
    )
    return !isPassedOver && (rows >= FEW_ROWS || 2 * rows >= openRows)
  }

  // The loss of a whole table comes before any earlier loss. If weights are equal, the newest candidate comes first.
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

  // Lost rows come first. Neither an update nor an import must distract from the rows that small transactions have deleted.
  const losses = rank(search, 'deleted', scope)
  const repairedRows = search.candidates.reduce((sum, { undoneBy, deleted }) => sum + (undoneBy ? deleted : 0), 0)
  const exceedsDeletions = (change: RowChange) => (candidate: UndoCandidate) =>
    isNarrowed(scope) || candidate[change] > search.totals.deleted - repairedRows
  const large = losses.filter((loss) => isNarrowed(scope) || estimateLostRows(loss) >= FEW_ROWS)
  const imports = rank(search, 'inserted', scope).filter(exceedsDeletions('inserted'))
  const others = [...updates.filter(exceedsDeletions('updated')), ...losses]

  // An edit of a few rows is less likely to be the mistake than an import that followed it.
  const isMinor = (other: UndoCandidate) =>
    Math.max(countRows(other, 'updated', scope), estimateLostRows(other)) < FEW_ROWS &&
    imports.some(({ time }) => time > other.time)
  return [...new Set([...large, ...others.filter((other) => !isMinor(other)), ...imports, ...others])].slice(
    0,
    MAX_PROPOSED,
  )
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
