/** Sums up transactions of one shape without keeping them, so that the memory of a search does not grow with their number. */
import type { ChangeCounts, UndoCandidate } from '../../contract/undo.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import { xidPrecedes } from '../../postgres/replication/wal-files.ts'
import type { WalTransaction } from './read-transactions.ts'

/** The changes of the searched tables. `table` is absent if there are none. */
export type SearchedChanges = ChangeCounts & Pick<UndoCandidate, 'table' | 'isPartition' | 'dumpedRows'>

/** The changes of one transaction. Only `searched` depends on the tables of the request. */
export interface TransactionChanges {
  /** Its main table, and the kind of change there. Cascades do not count, because they differ from row to row. */
  shape: string
  /** The rows of that change. */
  rows: number
  /** By the name of the table. */
  tables: Map<string, ChangeCounts>
  searched: SearchedChanges
}

/** One transaction, or all transactions of one shape and size class between two commits. */
export interface TransactionGroup extends TransactionChanges {
  /** The order of magnitude of `rows` in each transaction: 0 for 1 or 2 rows, 1 for up to 8, 2 for up to 26, and so on. */
  sizeClass: number
  count: number
  /** In commit order. */
  first: Commit
  last: Commit
  lowestXid: number
  highestXid: number
  /** A segment before which none of them has changed anything. */
  firstSegment: number
  isPartial?: true
}

/** `time` is in milliseconds since 1970. */
interface Commit {
  position: bigint
  time: number
  transaction: WalTransaction
}

/** Returns the group that consists of one transaction. */
export function toGroup(
  transaction: WalTransaction,
  { shape, rows, tables, searched }: TransactionChanges,
): TransactionGroup {
  const { xid, lsn, at, firstSegment, isPartial } = transaction
  const commit = { position: parseLsn(lsn), time: Date.parse(at), transaction }
  const sizeClass = Math.floor(Math.log(rows + 0.5) / Math.log(3))
  return {
    shape,
    rows,
    tables,
    searched,
    sizeClass,
    count: 1,
    first: commit,
    last: commit,
    lowestXid: xid,
    highestXid: xid,
    firstSegment,
    isPartial,
  }
}

function addCounts(a: ChangeCounts, b: ChangeCounts): ChangeCounts {
  const isPartOfTable = (a.partitions || !a.ddl) && (b.partitions || !b.ddl)
  return {
    deleted: a.deleted + b.deleted,
    updated: a.updated + b.updated,
    inserted: a.inserted + b.inserted,
    ddl: DDL_ORDER.find((kind) => kind === a.ddl || kind === b.ddl),
    partitions: (isPartOfTable && (a.partitions ?? 0) + (b.partitions ?? 0)) || undefined,
  }
}

/** The most serious comes first. */
export const DDL_ORDER = ['dropped', 'truncated', 'column-dropped', 'altered', 'rewritten'] as const

/** Returns the sums of two groups, with the shape and size class of `a`. Changes neither. */
export function mergeGroups(a: TransactionGroup, b: TransactionGroup): TransactionGroup {
  const tables = new Map(a.tables)
  for (const [name, counts] of b.tables) {
    const known = tables.get(name)
    tables.set(name, known ? addCounts(known, counts) : counts)
  }
  const searched: SearchedChanges = addCounts(a.searched, b.searched)
  searched.table = a.searched.table ?? b.searched.table
  searched.isPartition = searched.partitions ? true : undefined
  searched.dumpedRows = (a.searched.dumpedRows ?? 0) + (b.searched.dumpedRows ?? 0) || undefined
  return {
    shape: a.shape,
    rows: a.rows + b.rows,
    tables,
    searched,
    sizeClass: a.sizeClass,
    count: a.count + b.count,
    first: a.first.position < b.first.position ? a.first : b.first,
    last: a.last.position > b.last.position ? a.last : b.last,
    lowestXid: xidPrecedes(a.lowestXid, b.lowestXid) ? a.lowestXid : b.lowestXid,
    highestXid: xidPrecedes(a.highestXid, b.highestXid) ? b.highestXid : a.highestXid,
    firstSegment: Math.min(a.firstSegment, b.firstSegment),
    isPartial: a.isPartial ?? b.isPartial,
  }
}

/** Returns true if all transactions of `inner` belong to `outer`. */
export const containsGroup = (outer: TransactionGroup, inner: TransactionGroup): boolean =>
  outer.shape === inner.shape &&
  outer.sizeClass === inner.sizeClass &&
  outer.first.position <= inner.first.position &&
  outer.last.position >= inner.last.position &&
  !xidPrecedes(inner.lowestXid, outer.lowestXid) &&
  !xidPrecedes(outer.highestXid, inner.highestXid)

/** Returns true if two groups may have a transaction in common. */
export const overlaps = (a: TransactionGroup, b: TransactionGroup): boolean =>
  a.shape === b.shape &&
  a.sizeClass === b.sizeClass &&
  a.first.position <= b.last.position &&
  b.first.position <= a.last.position &&
  !xidPrecedes(a.highestXid, b.lowestXid) &&
  !xidPrecedes(b.highestXid, a.lowestXid)

/**
 * Returns the values of `--undo` that select exactly these groups. A range of IDs takes the shape and size class of its
 * first transaction, and also its last transaction, which may be a smaller last batch.
 */
export function formatUndoValues(groups: readonly TransactionGroup[], { isBurst = false } = {}): string[] {
  const [batches, last, ...others] = groups
  const hasLastBatch = isBurst && batches && last?.count === 1 && xidPrecedes(batches.highestXid, last.lowestXid)
  if (hasLastBatch && others.length === 0) return [`${batches.lowestXid}..${last.lowestXid}`]
  return groups.map(({ count, lowestXid, highestXid }) => (count > 1 ? `${lowestXid}..${highestXid}` : `${lowestXid}`))
}

/** Joins transactions, which arrive in any order, into runs without a pause of more than `gapMs`. */
export class RunList {
  /** Oldest first. */
  runs: TransactionGroup[] = []
  readonly gapMs: number

  constructor(gapMs: number) {
    this.gapMs = gapMs
  }

  add(group: TransactionGroup): void {
    const { runs, gapMs } = this
    let start = 0
    for (let end = runs.length; start < end; ) {
      const middle = (start + end) >> 1
      if ((runs[middle] as TransactionGroup).last.time + gapMs < group.first.time) start = middle + 1
      else end = middle
    }

    // A transaction can close the gap between two runs.
    const near = runs.slice(start, start + 2).filter(({ first }) => first.time - gapMs <= group.last.time)
    runs.splice(start, near.length, near.reduce(mergeGroups, group))
  }
}
