/**
 * Sums up what each transaction did in one database, while the WAL is read in ranges from its end backwards. Only the
 * transactions that are open at the current position stay in memory.
 */
import { parseLsn } from '../../core/wal/lsns.ts'
import { xidPrecedes } from '../../postgres/replication/wal-files.ts'
import {
  parseChange,
  parseCommit,
  parseFiles,
  parseLocks,
  parseNextXid,
  parseRecord,
  type WalCommit,
  type WalRecord,
} from '../../postgres/replication/waldump.ts'

/** The resource managers whose records are needed. */
export const MANAGERS = ['Heap', 'Heap2', 'Standby', 'Storage', 'Transaction'] as const

/**
 * The changed rows in one file. `rekeyed` counts the updates that may have changed a key. A row that moves to another
 * partition is an update, and counts as -1 in `inserted`, so that the sum of all partitions has only the new rows.
 */
export interface FileChanges {
  deleted: number
  updated: number
  inserted: number
  rekeyed: number
}

interface Changes {
  /** By file node. */
  files: Map<number, FileChanges>
  /** The ACCESS EXCLUSIVE locks, by OID, and the new files. Unsorted. */
  events: { lsn: bigint; locked?: number; file?: number; tablespace?: string }[]
}

/** A committed transaction, including its committed subtransactions. */
export interface WalTransaction extends WalCommit, Changes {
  removed: ReturnType<typeof parseFiles>
  /** A segment before which it has changed nothing. */
  firstSegment: number
  /** True if it may have begun before the WAL that was read. */
  isPartial?: true
}

function addRows({ files }: Changes, file: number, rows: FileChanges): void {
  const sum = files.get(file)
  if (!sum) return void files.set(file, rows)
  sum.deleted += rows.deleted
  sum.updated += rows.updated
  sum.inserted += rows.inserted
  sum.rekeyed += rows.rekeyed
}

/** Receives the lines of pg_waldump, and reports each transaction that has changed the database, in any order. */
export class TransactionReader {
  /** The committed transactions that may have begun in an earlier range. */
  pending: WalTransaction[] = []
  /** The time (ISO 8601) of the oldest commit so far. */
  oldestCommit: string | undefined
  /** Transactions from this ID on have begun inside the current range, or later. */
  nextXid: number | undefined
  readonly #open = new Map<number, Changes>()
  readonly #database: number
  readonly #report: (transaction: WalTransaction) => void
  #firstSegment = 0
  #hasCommit = false

  constructor(database: number, report: (transaction: WalTransaction) => void) {
    this.#database = database
    this.#report = (transaction) => {
      if (transaction.files.size + transaction.events.length + transaction.removed.length > 0) report(transaction)
    }
  }

  /** Begins the range that ends where the previous one began. */
  startRange(firstSegment: number): void {
    this.#firstSegment = firstSegment
    this.nextXid = undefined
    this.#hasCommit = false
  }

  addLines(lines: readonly string[]): void {
    for (const line of lines) {
      const record = parseRecord(line)
      if (record?.manager === 'Heap' || record?.manager === 'Heap2') this.#addRow(record)
      else if (record?.manager === 'Transaction') this.#endTransaction(record)
      else if (record?.manager === 'Standby' || record?.manager === 'Storage') this.#addEvent(record)
    }
  }

  /** Adds the changes that are still open to the commits of later ranges. All others were rolled back, or still run. */
  endRange(): void {
    for (const transaction of this.pending.splice(0)) this.#collect(transaction)
    this.#open.clear()
  }

  /** Reports the pending transactions with the changes that are known. */
  finish(): void {
    for (const transaction of this.pending.splice(0)) this.#report({ ...transaction, isPartial: true })
  }

  #getChanges(xid: number): Changes {
    const known = this.#open.get(xid)
    if (known) return known
    const changes = { files: new Map(), events: [] }
    this.#open.set(xid, changes)
    return changes
  }

  #addRow(record: WalRecord): void {
    const change = parseChange(record)
    if (change?.database !== this.#database) return
    const { deletes: deleted, updates: updated, inserts } = change.changes
    const inserted = updated > 0 && record.description.startsWith('DELETE') ? -1 : inserts
    const rekeyed = updated > 0 && record.description.includes('KEYS_UPDATED') ? updated : 0
    addRows(this.#getChanges(record.xid), change.file, { deleted, updated, inserted, rekeyed })
  }

  #addEvent(record: WalRecord): void {
    this.nextXid ??= parseNextXid(record)
    // Checkpoints repeat the current locks without a transaction.
    if (record.xid === 0) return
    const locks = parseLocks(record, this.#database).map((locked) => ({ locked }))
    for (const event of [...locks, ...parseFiles(record, this.#database)])
      this.#getChanges(record.xid).events.push({ lsn: parseLsn(record.lsn), ...event })
  }

  #endTransaction(record: WalRecord): void {
    // Most commits of a busy server have nothing to collect, and are not worth parsing.
    const { xid, description } = record
    if (this.#hasCommit && this.#hasBegunInRange(xid) && !this.#open.has(xid) && !/subxacts|PREPARED/.test(description))
      return
    const commit = parseCommit(record)
    if (!commit) return

    if (!this.#hasCommit) this.oldestCommit = commit.at
    this.#hasCommit = true
    const removed = parseFiles(record, this.#database)
    this.#collect(Object.assign(commit, { removed, files: new Map(), events: [], firstSegment: this.#firstSegment }))
  }

  #hasBegunInRange(xid: number): boolean {
    return this.nextXid !== undefined && !xidPrecedes(xid, this.nextXid)
  }

  #collect(transaction: WalTransaction): void {
    for (const xid of [transaction.xid, ...transaction.subxids]) {
      const changes = this.#open.get(xid)
      if (!changes) continue
      this.#open.delete(xid)
      transaction.firstSegment = this.#firstSegment
      for (const event of changes.events) transaction.events.push(event)
      for (const [file, rows] of changes.files) addRows(transaction, file, rows)
    }
    if (this.#hasBegunInRange(transaction.xid)) this.#report(transaction)
    else this.pending.push(transaction)
  }
}
