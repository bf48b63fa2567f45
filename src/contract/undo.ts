/** The transactions that a search of the WAL has found, and the sentences that describe them. */
import { formatBytes, formatRowCount, plural, printable } from '../core/format.ts'
import { formatRestoreCommand, type RestoreInput } from './restore-request.ts'

/** A committed transaction that has changed a searched table. */
export interface UndoCandidate {
  xid: number
  /** The start of its commit record, and its time (ISO 8601). */
  lsn: string
  time: string
  /** The table or partition. Absent for a dropped table that no catalog has named. */
  table?: string
  /** The numbers of rows. A row that was updated twice counts twice. */
  deleted: number
  updated: number
  /** The change of the table as a whole. `rewritten` is maintenance, such as VACUUM FULL. */
  ddl?: 'dropped' | 'truncated' | 'column-dropped' | 'altered' | 'rewritten'
  /** True if that change concerns only one partition of the searched table. */
  isPartition?: true
  /** With `ddl`: the rows in the largest dump, if any has rows of the table. */
  dumpedRows?: number
  /** True if the transaction may have begun before the searched WAL, so that the numbers may be too low. */
  isPartial?: true
  /** True for a copy-back of Holdfast. */
  isRepair?: true
  /** The copy-backs that have restored its rows or, with `columns`, its values. */
  undoneBy?: { at: string; columns?: string[] }[]
}

/** The result of a search. All times are ISO 8601. */
export interface WalSearch {
  /** The largest transactions and the latest DDL, newest first. */
  candidates: UndoCandidate[]
  /** The rows of all transactions. */
  totals: { deleted: number; updated: number }
  /** The minutes with the most deleted rows, oldest first. */
  minutes: { minute: string; rows: number; transactions: number }[]
  from: string
  to: string
  bytes: number
  /** True if the search has reached the start of the recovery window. */
  isComplete: boolean
  /** Sentences about changes that the search could not read or attribute. */
  limits: string[]
}

/** The candidates of one table, or the reason why this machine cannot search the WAL. */
export type TableTransactions = (WalSearch & { proposed?: number; problem?: undefined }) | { problem: string }

/** The transaction that a table restore undoes. */
export interface UndoneTransaction extends UndoCandidate {
  /** The columns whose values it has changed, by requested table. Only revertible columns are listed. */
  changed?: { table: string; columns: string[] }[]
}

/** Formats a time to the second, in a form that `--time` accepts. */
export const formatCommitTime = (time: string): string => `${time.slice(0, 19)}Z`

const DDL_VERBS = {
  dropped: 'dropped',
  truncated: 'truncated',
  'column-dropped': 'dropped a column of',
  altered: 'changed the columns of',
  rewritten: 'rewrote',
}

/** Describes a change as a predicate, like `deleted 891 rows of public.orders`. */
export function describeChange({
  table = 'a table that no backup has',
  ddl,
  isPartial,
  ...rows
}: UndoCandidate): string {
  const counts = (['deleted', 'updated'] as const).flatMap((verb) =>
    rows[verb] > 0 ? `${verb} ${isPartial ? 'at least ' : ''}${formatRowCount(rows[verb])}` : [],
  )
  if (!ddl) return `${counts.join(' and ') || 'changed no known rows'} of ${printable(table)}`
  return [`${DDL_VERBS[ddl]} ${printable(table)}`, ...counts].join(', and ')
}

/** Returns the reason why a candidate is not worth undoing, if there is one. */
export function labelCandidate({ isRepair, undoneBy, ddl, deleted, updated }: UndoCandidate): string | undefined {
  if (isRepair) return 'a repair'
  if (undoneBy) return 'undone'
  return ddl === 'rewritten' && deleted + updated === 0 ? 'maintenance' : undefined
}

/** Describes a candidate in a sentence without a full stop. */
export function describeCandidate(candidate: UndoCandidate): string {
  const label = labelCandidate(candidate)
  return `At ${formatCommitTime(candidate.time)}, transaction ${candidate.xid} ${describeChange(candidate)}${label ? ` (${label})` : ''}`
}

/** Describes the range of WAL that a search has covered, and the limits of the search. */
export const describeSearchRange = ({ from, to, bytes, isComplete, limits }: WalSearch): string[] => [
  `Searched ${formatBytes(bytes)} of WAL, from ${formatCommitTime(from)} to ${formatCommitTime(to)}${isComplete ? '' : '. Older WAL was not searched'}`,
  ...limits,
]

/** Returns one line for each minute, whose time can be passed to `--time`. */
export const describeMinutes = ({ minutes }: WalSearch): string[] =>
  minutes.map(
    ({ minute, rows, transactions }) =>
      `  ${formatCommitTime(minute)}: ${formatRowCount(rows)} in ${plural(transactions, 'transaction')}`,
  )

/** Formats the command that undoes one transaction. */
export const formatUndoCommand = (
  request: Pick<RestoreInput, 'source' | 'tables' | 'revert' | 'allRows'>,
  xid: number | 'NUMBER',
) => formatRestoreCommand({ ...request, recoveryPoint: 'latest', undo: String(xid) })
