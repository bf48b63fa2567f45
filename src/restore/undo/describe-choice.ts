/** Explains to the user which transaction a repair undoes, or why it undoes none. Performs no I/O. */
import {
  describeCandidate,
  describeMinutes,
  describeSearchRange,
  formatCommitTime,
  formatUndoCommand,
  labelCandidate,
  type UndoCandidate,
} from '../../contract/undo.ts'
import { formatRowCount, formatShortList } from '../../core/format.ts'
import { describeTableDrop } from '../../core/retention/table-changes.ts'
import { formatTableHistoryCommand } from '../../core/shell.ts'
import { estimateLostRows, NEGLIGIBLE_FACTOR, omitFromMinutes } from './propose-candidates.ts'
import type { MistakeQuery, MistakeSearch } from './search-wal.ts'

const MAX_NAMED = 4

/** Names the largest candidates that were not attempted, unless they are negligible compared with `chosen`. */
function describeOthers(
  { source, tables, revert }: MistakeQuery,
  found: MistakeSearch,
  tried: readonly UndoCandidate[],
  chosen?: UndoCandidate,
): string[] {
  const getSize = (candidate: UndoCandidate) => Math.max(candidate.updated, revert ? 0 : estimateLostRows(candidate))
  const largest = found.search.candidates
    .filter(
      (candidate) =>
        !chosen || estimateLostRows(candidate) > 0 || candidate.updated * NEGLIGIBLE_FACTOR > getSize(chosen),
    )
    .sort((a, b) => getSize(b) - getSize(a))
  const others = [...new Set([...found.proposed, ...largest])].filter(
    (candidate) =>
      getSize(candidate) > 0 && !labelCandidate(candidate) && !tried.some(({ xid }) => xid === candidate.xid),
  )
  if (others.length === 0) return []
  return [
    'Other transactions. To choose one, add --undo with its number:',
    ...others.slice(0, MAX_NAMED).map((candidate) => `  ${describeCandidate(candidate)}`),
    ...(others.length > MAX_NAMED ? [`For more: ${formatTableHistoryCommand(source, tables[0] ?? '')}`] : []),
  ]
}

const describeSkipped = (skipped: readonly UndoCandidate[]): string[] =>
  skipped.map((candidate) => `${describeCandidate(candidate)}, but none of that matches the request and is still lost`)

/** Shows when the small transactions ran, if together they have deleted more than `rows`. */
function describeLoop({ revert }: MistakeQuery, { search, proposed }: MistakeSearch, rows: number): string[] {
  const known = search.candidates.filter((candidate) => candidate.undoneBy || proposed.includes(candidate))
  const rest = known.reduce((sum, { deleted }) => sum - deleted, search.totals.deleted)
  if (revert || rest <= rows) return []
  // The minutes lack the undone transactions already.
  const open = proposed.filter(({ undoneBy }) => !undoneBy)
  return [
    `Transactions that do not stand out deleted ${formatRowCount(rest)} in all. If they were the mistake, add --time with their first minute:`,
    ...describeMinutes(omitFromMinutes(search, open)),
  ]
}

/**
 * Returns the notes of a repair that undoes `chosen`.
 *
 * @param skipped - The candidates that were tried before it.
 * @param otherTables - The tables that it has changed besides the restored ones.
 */
export function describeChoice(
  query: MistakeQuery,
  found: MistakeSearch,
  { chosen, skipped, otherTables }: { chosen: UndoCandidate; skipped: readonly UndoCandidate[]; otherTables: string[] },
): string[] {
  const tables = otherTables.length === 1 ? otherTables : ['NAME']
  const command = formatUndoCommand({ source: query.source, tables }, chosen)
  const elsewhere =
    otherTables.length > 0 ? [`It also changed ${formatShortList(otherTables)}. To see that: ${command}`] : []
  if (query.undo !== undefined) return elsewhere
  const undone = found.search.candidates.filter(({ undoneBy }) => undoneBy?.some(({ at }) => at > chosen.time))
  return [
    ...elsewhere,
    ...describeSkipped(skipped),
    ...undone
      .slice(0, 1)
      .flatMap(({ xid }) =>
        xid === chosen.xid ? [] : `Transaction ${xid} is undone already. Check that this one was a mistake too`,
      ),
    ...describeOthers(query, found, [chosen, ...skipped], chosen),
    ...describeLoop(query, found, Math.max(estimateLostRows(chosen), chosen.updated)),
    ...describeSearchRange(found.search),
  ]
}

/** Returns the notes of a repair that falls back to the dumps. */
export function describeFallback(query: MistakeQuery, found: MistakeSearch): string[] {
  const { search, proposed, earlierLoss } = found
  const reason = earlierLoss
    ? `The searched WAL does not reach back to ${formatCommitTime(earlierLoss.from.createdAt)}, after which ${describeTableDrop(earlierLoss)}`
    : `No ${proposed.length > 0 ? 'other ' : ''}transaction in the WAL stands out`
  return [
    ...search.candidates
      .filter(({ undoneBy }) => undoneBy)
      .slice(0, 1)
      .map(describeCandidate),
    ...describeSkipped(proposed),
    `${reason}, so the dumps are used`,
    ...describeOthers(query, found, proposed),
    ...describeLoop(query, found, 0),
    ...describeSearchRange(search),
  ]
}
