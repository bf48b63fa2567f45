/** The transactions that a search of the WAL has found, and the sentences that describe them. */
import { formatBytes, formatRowCount, formatShortList, plural, printable } from '../core/format.ts'
import type { Repair } from '../core/records/repair.ts'
import { formatRestoreCommand, type RestoreInput } from './restore-request.ts'

/** The changes of one table. A row that was updated twice counts twice. */
export interface ChangeCounts {
  deleted: number
  updated: number
  inserted: number
  /** The change of the table as a whole. `rewritten` is maintenance, such as VACUUM FULL. */
  ddl?: 'dropped' | 'truncated' | 'column-dropped' | 'altered' | 'rewritten'
  /** The number of partitions that `ddl` concerns, unless it concerns the whole table. */
  partitions?: number
}

/** A table that a candidate has changed. A partition counts as its topmost parent. */
export interface TouchedTable extends ChangeCounts {
  table: string
  /** True if it refers to another table that the candidate has deleted from, so that its changes probably followed. */
  isCascade?: true
}

/**
 * One committed transaction, or many that are undone together. Its size does not depend on their number. Its own counts
 * are those of the searched tables, or of all tables if the search names none.
 */
export interface UndoCandidate extends ChangeCounts {
  /** The last transaction: its ID, the start of its commit record, and its time (ISO 8601). */
  xid: number
  lsn: string
  time: string
  /** The number of transactions. */
  transactions: number
  /** The first transaction, if there are several. */
  first?: { xid: number; lsn: string; time: string }
  /** The values of `--undo` that select exactly these transactions. */
  undo: string[]
  /** The tables with the most changes, at most 20. Cascades come last. */
  tables: TouchedTable[]
  /** The number of further tables. */
  moreTables?: number
  /** The searched table or partition. Absent for a dropped table that no catalog has named. */
  table?: string
  /** True if `ddl` concerns only some partitions of the searched table. */
  isPartition?: true
  /** Bursts of other shapes that ran at the same time as this burst, or next to it, and may be of the same script. */
  companions?: UndoCandidate[]
  /** True if a burst has continued up to the end of the WAL. */
  isRunning?: true
  /** True if a burst may include routine transactions of the same shape, or lack a last batch that looks like one. */
  hasRoutine?: true
  /** True if a commit has a replication origin, as those of a subscription do. */
  isReplicated?: true
  /** With `ddl`: the rows in the largest dump, if any has rows of the table. */
  dumpedRows?: number
  /** True if it may have begun before the searched WAL, so that the numbers may be too low. */
  isPartial?: true
  /** True for a copy-back of Holdfast. */
  isRepair?: true
  /** The copy-backs that have undone it or, with `columns`, only its changes of these columns. */
  undoneBy?: { at: string; columns?: string[] }[]
}

/** The result of a search. All times are ISO 8601. */
export interface WalSearch {
  /** The largest transactions and bursts, and the latest DDL, newest first. */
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

/** A candidate whose changes a replay has shown. */
export interface UndoneTransaction extends UndoCandidate {
  /** The columns whose values it has changed, by table. Only revertible columns are listed. */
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

const ROW_VERBS = ['deleted', 'updated', 'inserted'] as const
const MAX_DESCRIBED_TABLES = 5

function describeTable({ table, ddl, partitions, ...rows }: TouchedTable, { isPartial, changed }: UndoneTransaction) {
  const columns = changed?.find((entry) => entry.table === table)?.columns ?? []
  const suffix = columns.length > 0 ? ` (${formatShortList(columns.map(printable))})` : ''
  const counts = ROW_VERBS.flatMap((verb) =>
    rows[verb] > 0 ? `${verb} ${isPartial ? 'at least ' : ''}${formatRowCount(rows[verb])}` : [],
  )
  if (!ddl) return `${counts.join(' and ') || 'changed no known rows'} of ${printable(table)}${suffix}`
  const part = partitions ? `${plural(partitions, 'partition')} of ` : ''
  return [`${DDL_VERBS[ddl]} ${part}${printable(table)}${suffix}`, ...counts].join(', and ')
}

/** Describes the changes as a predicate, like `deleted 1 row of public.users; by cascade, deleted 9 rows of public.posts`. */
export function describeChange(candidate: UndoneTransaction): string {
  const { tables, moreTables = 0, table = 'a table that no backup has' } = candidate
  if (tables.length === 0) return describeTable({ ...candidate, table }, candidate)

  const shown = tables.slice(0, MAX_DESCRIBED_TABLES)
  const hidden = tables.length - shown.length + moreTables
  const firstCascade = shown.find(({ isCascade }) => isCascade)
  return [
    ...shown.map((entry) => (entry === firstCascade ? 'by cascade, ' : '') + describeTable(entry, candidate)),
    ...(hidden > 0 ? [`changed ${plural(hidden, 'more table')}`] : []),
  ].join('; ')
}

/** Returns the reason why a candidate is not worth undoing, if there is one. */
export function labelCandidate({ isRepair, undoneBy, ddl, deleted, updated }: UndoCandidate): string | undefined {
  if (isRepair) return 'a repair'
  if (undoneBy) return 'undone'
  return ddl === 'rewritten' && deleted + updated === 0 ? 'maintenance' : undefined
}

/** Returns the remarks that follow the description of a candidate, like ` (undone)`, or an empty string. */
export function formatRemarks(candidate: UndoCandidate): string {
  const remarks = [
    labelCandidate(candidate),
    candidate.isRunning && 'may still be running',
    candidate.hasRoutine && 'cannot be told from routine work',
    candidate.isReplicated && 'from a subscription',
  ].filter((remark) => remark !== undefined)
  return remarks.length > 0 ? ` (${remarks.join(', ')})` : ''
}

/** Names the transactions of a candidate, like `transaction 7431` or `30 transactions (7431..7460)`. */
export const nameTransactions = ({ transactions, xid, undo }: UndoCandidate): string =>
  transactions > 1 ? `${plural(transactions, 'transaction')} (${formatShortList(undo)})` : `transaction ${xid}`

/** Describes a candidate in a sentence without a full stop. */
export function describeCandidate(candidate: UndoneTransaction): string {
  const [from, to] = [candidate.first ?? candidate, candidate].map(({ time }) => formatCommitTime(time))
  const when = from === to ? `At ${to}` : `From ${from} to ${to}`
  return `${when}, ${nameTransactions(candidate)} ${describeChange(candidate)}${formatRemarks(candidate)}`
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

/** Formats the command that undoes a candidate. */
export const formatUndoCommand = (
  { tables, ...request }: Pick<RestoreInput, 'source' | 'tables' | 'where' | 'revert' | 'allRows'>,
  candidate: Pick<UndoCandidate, 'undo'> | 'NUMBER',
) =>
  formatRestoreCommand({
    ...request,
    tables: tables?.length ? tables : undefined,
    recoveryPoint: 'latest',
    undo: candidate === 'NUMBER' ? [candidate] : candidate.undo,
  })

/** Returns what a copy-back stores in `Repair.undone`, so that a later search recognizes the candidate. */
export function toUndoneRecord(candidate: UndoCandidate): NonNullable<Repair['undone']> {
  const { xid, lsn, time, first, transactions, undo } = candidate
  return { xid, lsn, time, ...(first && { several: { since: first.time, transactions, undo } }) }
}
