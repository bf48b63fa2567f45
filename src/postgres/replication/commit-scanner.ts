/**
 * Finds the time of the last commit in a stream of WAL. It reads only the headers of pages and records, whose layout is
 * the same in all supported versions.
 *
 * @see src/include/access/xlog_internal.h, xlogrecord.h and xact.h in PostgreSQL's source
 */

const PAGE_HEADER = { longBytes: 40, shortBytes: 24, flags: 2, remainingLength: 16, pageSize: 36 }
const STARTS_WITH_CONTINUATION = 1
const RECORD_HEADER = { bytes: 24, xid: 4, info: 16, manager: 17 }
const TRANSACTION_MANAGER = 1
const OPERATION_MASK = 0x70
/** XLOG_XACT_COMMIT and XLOG_XACT_COMMIT_PREPARED. */
const COMMIT_OPERATIONS = [0x00, 0x30]
/** The size of each header that can precede the data of a commit, by its ID. */
const DATA_HEADER_BYTES: Record<number, number> = { 252: 5, 253: 3, 254: 5, 255: 2 }
const FIRST_MAIN_DATA_ID = 254
/** Enough for the headers of a commit and its time. */
const HEAD_BYTES = 48
const POSTGRES_EPOCH_MS = Date.UTC(2000, 0, 1)

/** A commit record. `xid` is 0 for a prepared transaction, and `endOffset` is in the segment where the record ends. */
export interface ScannedCommit {
  /** Epoch milliseconds, rounded up. */
  at: number
  xid: number
  endOffset: number
}

/** Reads consecutive segments. A commit counts once its last byte was read. */
export class CommitScanner {
  /** The value of `lastCommitAt` at the last call of `markStored`. */
  lastStoredAt: string | undefined
  /** The offset of the last complete record that starts in the current segment. */
  lastRecordOffset: number | undefined
  #recordOffset: number | undefined
  #lastCommitMs: number | undefined
  #pageBytes = 8192
  #offset = 0
  /** The bytes that the current record still lacks. */
  #remaining = 0
  readonly #head = Buffer.alloc(HEAD_BYTES)
  /** Undefined if the start of the current record was not read. */
  #headLength: number | undefined

  /** The time of the last commit (ISO 8601), rounded up to milliseconds. Null if none was read. */
  get lastCommitAt(): string | null {
    return this.#lastCommitMs === undefined ? null : new Date(this.#lastCommitMs).toISOString()
  }

  /** Notes that all bytes that were read so far are stored. */
  markStored(): void {
    this.lastStoredAt = this.lastCommitAt ?? undefined
  }

  /** Continues at the start of the next segment. */
  startSegment(): void {
    this.#offset = 0
    this.#recordOffset = undefined
    this.lastRecordOffset = undefined
  }

  /** Reads the new bytes at the end of `received`, which has the current segment from its start. */
  scan(received: Buffer, onCommit?: (commit: ScannedCommit) => void): void {
    let canContinue = true
    while (canContinue && this.#offset < received.length)
      if (this.#offset % this.#pageBytes === 0) canContinue = this.#readPageHeader(received)
      else if (this.#remaining === 0) canContinue = this.#startRecord(received)
      else this.#readRecord(received, onCommit)
  }

  get #pageEnd(): number {
    return this.#offset - (this.#offset % this.#pageBytes) + this.#pageBytes
  }

  #readPageHeader(received: Buffer): boolean {
    const offset = this.#offset
    const size = offset === 0 ? PAGE_HEADER.longBytes : PAGE_HEADER.shortBytes
    if (offset + size > received.length) return false
    if (offset === 0) this.#pageBytes = received.readUInt32LE(PAGE_HEADER.pageSize) || this.#pageBytes

    // The lengths differ at the start of the stream, and if a crash has cut off a record.
    const isContinued = received.readUInt16LE(offset + PAGE_HEADER.flags) & STARTS_WITH_CONTINUATION
    const remaining = isContinued ? received.readUInt32LE(offset + PAGE_HEADER.remainingLength) : 0
    if (remaining !== this.#remaining) this.#headLength = undefined
    this.#remaining = remaining
    this.#offset += size
    return true
  }

  #startRecord(received: Buffer): boolean {
    if (this.#offset + 4 > received.length) return false
    const length = received.readUInt32LE(this.#offset)
    this.#recordOffset = this.#offset
    // Zeros fill the segment after a WAL switch.
    if (length < RECORD_HEADER.bytes) this.#offset = this.#pageEnd
    else this.#remaining = length
    this.#headLength = 0
    return true
  }

  #readRecord(received: Buffer, onCommit?: (commit: ScannedCommit) => void): void {
    const end = Math.min(this.#offset + this.#remaining, this.#pageEnd, received.length)
    if (this.#headLength !== undefined)
      this.#headLength += received.copy(this.#head, this.#headLength, this.#offset, end)
    this.#remaining -= end - this.#offset
    this.#offset = end
    if (this.#remaining > 0) return

    this.lastRecordOffset = this.#recordOffset
    // Records start at multiples of eight bytes.
    this.#offset = Math.ceil(end / 8) * 8
    const at = this.#headLength === undefined ? undefined : readCommitTime(this.#head)
    if (at === undefined) return
    this.#lastCommitMs = at
    onCommit?.({ at, xid: this.#head.readUInt32LE(RECORD_HEADER.xid), endOffset: end })
  }
}

/** Returns the time of a commit record in epoch milliseconds, or undefined for any other record. */
function readCommitTime(head: Buffer): number | undefined {
  if (head[RECORD_HEADER.manager] !== TRANSACTION_MANAGER) return undefined
  if (!COMMIT_OPERATIONS.includes(head.readUInt8(RECORD_HEADER.info) & OPERATION_MASK)) return undefined
  for (let offset = RECORD_HEADER.bytes; offset + 8 <= HEAD_BYTES; ) {
    const id = head.readUInt8(offset)
    offset += DATA_HEADER_BYTES[id] ?? HEAD_BYTES
    if (id >= FIRST_MAIN_DATA_ID && offset + 8 <= HEAD_BYTES)
      return POSTGRES_EPOCH_MS + Number((head.readBigInt64LE(offset) + 999n) / 1000n)
  }
  return undefined
}
