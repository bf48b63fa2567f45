/**
 * Computes an order-independent digest of a table's rows from their COPY text.
 *
 * The digest is a sum over the rows, so it is unaffected by updates or loads that move rows within the table. Each row,
 * without its newline, is read as 32-bit little-endian words. The last word is padded with zero bytes, which COPY never
 * writes. Two hash functions give 64 bits per row, and each half is summed modulo 2^32. The digest detects corruption,
 * but not deliberate tampering.
 */
const NEWLINE = 10
/** The end-of-data marker `\.`. pg_dump writes it after the last row, and some versions add empty lines after it. */
const END_OF_DATA = 0x2e5c

/** Streaming row count and digest of COPY text. Input after the end-of-data marker is ignored. */
export class RowDigest {
  rows = 0
  /** One half of the hash of the last complete row, as a signed 32-bit integer. */
  lastRowHash = 0
  #sumOne = 0
  #sumTwo = 0
  // Hash state of the current row, and the bytes of its incomplete word.
  #one = 1
  #two = 2
  #word = 0
  #filled = 0
  #ended = false

  /** The two halves of the digest so far, as signed 32-bit integers. */
  get sumOne(): number {
    return this.#sumOne
  }

  get sumTwo(): number {
    return this.#sumTwo
  }

  /** Adds the bytes of `view` from `from` up to but excluding `to`. Chunks may split rows at any byte. */
  update(view: DataView, from: number, to: number): void {
    for (let at = from; at < to && !this.#ended; ) {
      if (this.#filled === 0) at = this.#takeWords(view, at, to, false)
      if (at < to) this.#take(view.getUint8(at++))
    }
  }

  /**
   * Like `update`, but stops at the end of a row. Returns the offset after its newline, or `to` if no row ends before
   * that.
   */
  updateRow(view: DataView, from: number, to: number): number {
    const { rows } = this
    let at = from
    while (at < to && this.rows === rows && !this.#ended) {
      if (this.#filled === 0) at = this.#takeWords(view, at, to, true)
      if (at < to && this.rows === rows) this.#take(view.getUint8(at++))
    }
    return this.#ended ? to : at
  }

  /** Adds all bytes of a chunk of COPY text to the digest. */
  updateFrom(chunk: Buffer): void {
    this.update(new DataView(chunk.buffer, chunk.byteOffset, chunk.length), 0, chunk.length)
  }

  /** Adds the rows of `other`, as if both sets of rows were in one table. */
  add(other: RowDigest): void {
    this.rows += other.rows
    this.#sumOne = (this.#sumOne + other.#sumOne) | 0
    this.#sumTwo = (this.#sumTwo + other.#sumTwo) | 0
  }

  /** Returns the digest as 16 hex digits. */
  digest(): string {
    return [this.#sumOne, this.#sumTwo].map((sum) => (sum >>> 0).toString(16).padStart(8, '0')).join('')
  }

  /**
   * Hashes the input four bytes at a time. Stops at a possible COPY end-of-data marker (`\.`) or when fewer than four
   * bytes remain, and returns that offset. This loop is performance-critical, so it uses local variables that `| 0`
   * keeps as 32-bit integers.
   */
  #takeWords(view: DataView, from: number, to: number, stopsAfterRow: boolean): number {
    let one = this.#one | 0
    let two = this.#two | 0
    let sumOne = this.#sumOne | 0
    let sumTwo = this.#sumTwo | 0
    let rows = 0
    let rowHash = this.lastRowHash | 0
    let at = from | 0
    // The word that contains a row's newline may extend past `to`, but not past the end of the view.
    const last = view.byteLength - 4
    while (at < to && at <= last) {
      const word = view.getInt32(at, true)
      const xored = word ^ 0x0a0a0a0a
      // Sets the high bit of each newline byte. Only the lowest set bit is reliable.
      const newlines = (xored - 0x01010101) & ~xored & 0x80808080
      if (newlines === 0) {
        if (at + 4 > to) break
        one = mixOne(one, word)
        two = mixTwo(two, word)
        at += 4
        continue
      }
      const bits = (31 - Math.clz32(newlines & -newlines)) & 24
      const end = at + (bits >>> 3)
      const rest = word & ((1 << bits) - 1)
      if (end >= to || (rest ^ 0x2e5c) === 0) break
      if (bits > 0) {
        one = mixOne(one, rest)
        two = mixTwo(two, rest)
      }
      rows += 1
      rowHash = finalizeHash(one)
      sumOne = (sumOne + rowHash) | 0
      sumTwo = (sumTwo + finalizeHash(two)) | 0
      one = 1
      two = 2
      at = end + 1
      if (stopsAfterRow) break
    }
    this.#one = one
    this.#two = two
    this.#sumOne = sumOne
    this.#sumTwo = sumTwo
    this.rows += rows
    this.lastRowHash = rowHash
    return at
  }

  /** Hashes a single byte. This is the slow path for input that cannot be read as whole words. */
  #take(byte: number): void {
    if (byte !== NEWLINE) {
      this.#word |= byte << (8 * this.#filled)
      this.#filled += 1
      if (this.#filled < 4) return
    } else if (this.#word === END_OF_DATA && this.#one === 1 && this.#two === 2) {
      this.#ended = true
      return
    }
    if (this.#filled > 0) {
      this.#one = mixOne(this.#one, this.#word)
      this.#two = mixTwo(this.#two, this.#word)
      this.#word = 0
      this.#filled = 0
    }
    if (byte !== NEWLINE) return
    this.rows += 1
    this.lastRowHash = finalizeHash(this.#one)
    this.#sumOne = (this.#sumOne + this.lastRowHash) | 0
    this.#sumTwo = (this.#sumTwo + finalizeHash(this.#two)) | 0
    this.#one = 1
    this.#two = 2
  }
}

/** Returns the digest of the rows of two tables together, given the result of `RowDigest.digest` for each. */
export function addRowDigests(first: string, second: string): string {
  const sumAt = (at: number) =>
    (Number.parseInt(first.slice(at, at + 8), 16) + Number.parseInt(second.slice(at, at + 8), 16)) >>> 0
  return [0, 8].map((at) => sumAt(at).toString(16).padStart(8, '0')).join('')
}

function mixOne(state: number, word: number): number {
  const mix = Math.imul(state ^ word, 0x9e3779b1)
  return mix ^ (mix >>> 15)
}

function mixTwo(state: number, word: number): number {
  const mix = Math.imul(state ^ word, 0x85ebca77)
  return (mix << 13) | (mix >>> 19)
}

/** Final mixing step, after which every output bit depends on every bit of the state. */
function finalizeHash(state: number): number {
  let mix = state ^ (state >>> 16)
  mix = Math.imul(mix, 0x85ebca6b)
  mix ^= mix >>> 13
  mix = Math.imul(mix, 0xc2b2ae35)
  return mix ^ (mix >>> 16)
}
