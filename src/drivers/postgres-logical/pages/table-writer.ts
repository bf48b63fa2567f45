/**
 * Turns the rows of one table into the text that pg_dump would write. This is all the work for each row: the digest, the
 * chunks, and the row's range in the page index. In a delta, the unchanged ranges are taken from the chain.
 */
import { errors } from '../../../core/errors.ts'
import type { Artifact } from '../../../core/records/schemas.ts'
import { createRowChunker } from '../../../postgres/dump/cut-archive.ts'
import { addRowDigests, RowDigest } from '../../../postgres/verify/row-digest.ts'
import type { ChunkBatcher } from '../../../repository/delta/chunk-cutter.ts'
import { BYTES, RANGE_FIELDS, type RangeLayout, type RangeRun, ROWS, sumDigests, sumRanges } from './page-index.ts'

/** The text of the table in the chain of a delta. */
export interface EarlierText {
  /** The text is the bytes from `start` up to but excluding `end` of the stream that these segments form. */
  segments: Pick<Artifact, 'key' | 'plainBytes'>[]
  start: number
  end: number
  /** The page index of the text. */
  ranges: Uint32Array
  /** 1 for each range whose earlier text must not be used. */
  isChanged: Uint8Array
}

export interface TableLayout extends RangeLayout {
  name: string
  earlier?: EarlierText
}

export interface WrittenTable {
  /** The number of rows and their digest, including the skipped ranges. */
  rows: number
  digest: string
  skippedRanges: number
  skippedBytes: number
  /**
   * The page index of the selected rows, and 1 for each range with a new row. Both have a last element for all pages
   * after the layout's ranges. Absent if the rows were not in physical order, or a range has too much text.
   */
  selected?: { ranges: Uint32Array; hasNewRows: Uint8Array }
}

/** pg_dump writes this after the rows of each table. */
const END_MARKER = '\\.\n\n\n'

/**
 * The position in front of each selected row, as in `\\x0000002a0001<tab>t<tab>`: the page and the item in hex, and
 * whether the row is new.
 */
const POSITION_BYTES = 18
const PAGE_START = 3
const PAGE_END = 11
const IS_NEW_AT = 16
const TRUE = 116

/** Write rows with `addSelected`, or `addCopied`, or first one and then the other. Then call `end`. */
export class TableWriter {
  readonly #layout: TableLayout
  readonly #cutter: ChunkBatcher
  readonly #chunker: ReturnType<typeof createRowChunker>
  /** The rows that were read from the server. */
  readonly #read = new RowDigest()
  /** The length of the text so far. */
  #bytes = 0

  readonly #ranges: Uint32Array
  readonly #hasNewRows: Uint8Array
  #isIndexable = true
  /** The position of the current row, if chunks divide it, and the number of its bytes that were read. */
  readonly #position = Buffer.alloc(POSITION_BYTES)
  #positionBytes = 0
  /** The range of the last selected row, the first page after it, and the totals at its start. */
  #range = -1
  #endPage = 0
  #atRangeStart = { rows: 0, bytes: 0, sumOne: 0, sumTwo: 0 }

  /** The first range of the earlier text that was not passed yet, and its position. */
  #earlierRange = 0
  #earlierPosition: number
  readonly #skipped: RangeRun[] = []

  /** The text at the start of a COPY that was written before. */
  readonly #repeated = new RowDigest()
  #repeatedBytes: number | undefined

  constructor(cutter: ChunkBatcher, layout: TableLayout) {
    this.#layout = layout
    this.#cutter = cutter
    this.#chunker = createRowChunker(cutter)
    this.#ranges = new Uint32Array((layout.length + 1) * RANGE_FIELDS)
    this.#hasNewRows = new Uint8Array(layout.length + 1)
    this.#earlierPosition = layout.earlier?.start ?? 0
  }

  /** Receives the output of `selectRows`, like `CopyReceiver.add`. */
  addSelected(chunk: Buffer, view: DataView, from: number, to: number): void {
    for (let at = from; at < to; ) {
      if (this.#positionBytes < POSITION_BYTES) at = this.#readPosition(chunk, at, to)
      if (at < to) at = this.#writeRow(chunk, view, at, to)
    }
  }

  /**
   * Receives the output of a COPY of the whole table, like `CopyReceiver.add`. Its rows have the same order as the
   * selected rows, so the text that is written already is dropped.
   *
   * @throws UNEXPECTED if that text differs.
   */
  addCopied(chunk: Buffer, view: DataView, from: number, to: number): void {
    this.#repeatedBytes ??= this.#bytes
    let at = Math.min(to, from + this.#repeatedBytes)
    if (at > from) {
      this.#repeated.update(view, from, at)
      this.#repeatedBytes -= at - from
      if (this.#repeatedBytes === 0 && this.#repeated.digest() !== this.#measure().digest) throw this.#mismatch()
    }
    while (at < to) at = this.#writeRow(chunk, view, at, to)
  }

  /** Call this at the end of each chunk. */
  pause(): void {
    this.#chunker.pause()
  }

  /**
   * Completes the text, and ends its segment.
   *
   * @param copiedRows - The number of rows that the server has reported, if the table was copied.
   * @throws UNEXPECTED if the text has another number of rows.
   */
  end(copiedRows?: number): WrittenTable {
    const { earlier, length } = this.#layout
    const isSelected = copiedRows === undefined
    if (isSelected) this.#enterRange(length + 1)
    const { rows, digest } = this.#measure()
    if (this.#repeatedBytes || rows !== (copiedRows ?? rows)) throw this.#mismatch()

    // With the earlier end marker, the text of an unchanged table is a copy of whole objects.
    if (earlier) this.#reuse(earlier, earlier.start + sumRanges(earlier.ranges, BYTES, 0, length), earlier.end)
    else this.#chunker.row(Buffer.from(END_MARKER), 0, END_MARKER.length, -1)
    this.#chunker.end()
    this.#cutter.endSegment()

    return {
      rows,
      digest,
      skippedRanges: this.#skipped.reduce((sum, { first, end }) => sum + end - first, 0),
      skippedBytes: this.#sumSkipped(BYTES),
      selected: isSelected && this.#isIndexable ? { ranges: this.#ranges, hasNewRows: this.#hasNewRows } : undefined,
    }
  }

  /** The number of rows that `addSelected` and `addCopied` have written. */
  get readRows(): number {
    return this.#read.rows
  }

  /** Reads a row's position, as far as the chunk has it. Returns the offset after it. */
  #readPosition(chunk: Buffer, from: number, to: number): number {
    const isWhole = this.#positionBytes === 0 && to - from >= POSITION_BYTES
    const count = isWhole ? POSITION_BYTES : chunk.copy(this.#position, this.#positionBytes, from, to)
    this.#positionBytes += count
    if (isWhole) this.#enterRow(chunk, from)
    else if (this.#positionBytes === POSITION_BYTES) this.#enterRow(this.#position, 0)
    return from + count
  }

  #enterRow(position: Buffer, start: number): void {
    let page = 0
    for (let at = start + PAGE_START; at < start + PAGE_END; at++) {
      // The low four bits of the letters `a` to `f` are 1 to 6.
      const digit = position[at] as number
      page = 16 * page + (digit & 15) + 9 * (digit >> 6)
    }

    const { pagesPerRange, length } = this.#layout
    if (page >= this.#endPage || page < this.#range * pagesPerRange)
      this.#enterRange(Math.min(Math.floor(page / pagesPerRange), length))
    if (position[start + IS_NEW_AT] === TRUE) this.#hasNewRows[this.#range] = 1
  }

  /** Writes text up to the end of a row or of the input. Returns the offset after it. */
  #writeRow(chunk: Buffer, view: DataView, from: number, to: number): number {
    const read = this.#read
    const { rows } = read
    const end = read.updateRow(view, from, to)
    const hasEnded = read.rows > rows
    this.#chunker.row(chunk, from, end, hasEnded ? read.lastRowHash >>> 0 : -1)
    this.#bytes += end - from
    if (hasEnded) this.#positionBytes = 0
    return end
  }

  /** Records the current range, and takes the unchanged ranges before `next` from the earlier text. */
  #enterRange(next: number): void {
    const { earlier, pagesPerRange, length } = this.#layout
    const { rows, sumOne, sumTwo } = this.#read
    const start = this.#atRangeStart
    const bytes = this.#bytes - start.bytes

    // Each field has only 32 bits. The sums are meant to wrap around, but the length is not.
    const fields = [rows - start.rows, bytes, sumOne - start.sumOne, sumTwo - start.sumTwo]
    if (this.#range >= 0) this.#ranges.set(fields, this.#range * RANGE_FIELDS)
    if (bytes >= 2 ** 32 || next < this.#range) this.#isIndexable = false

    if (earlier) this.#skipRanges(earlier, Math.min(next, earlier.ranges.length / RANGE_FIELDS))
    this.#range = next
    this.#endPage = next < length ? (next + 1) * pagesPerRange : Number.POSITIVE_INFINITY
    this.#atRangeStart = { rows, bytes: this.#bytes, sumOne, sumTwo }
  }

  #skipRanges(earlier: EarlierText, limit: number): void {
    const { isChanged, ranges } = earlier
    while (this.#earlierRange < limit) {
      const first = this.#earlierRange
      let end = first + 1
      while (end < limit && isChanged[end] === isChanged[first]) end++

      const start = this.#earlierPosition
      this.#earlierPosition += sumRanges(ranges, BYTES, first, end)
      this.#earlierRange = end
      if (isChanged[first]) continue
      this.#reuse(earlier, start, this.#earlierPosition)
      this.#skipped.push({ first, end })
    }
  }

  /** Refers to bytes of the earlier text, which may span several of its segments. */
  #reuse({ segments }: EarlierText, start: number, end: number): void {
    this.#chunker.pause()
    let offset = 0
    for (const { key, plainBytes = 0 } of segments) {
      const from = Math.max(0, start - offset)
      const to = Math.min(plainBytes, end - offset)
      if (from < to) this.#cutter.reuseRange(key, from, to - from)
      offset += plainBytes
    }
    this.#bytes += end - start
  }

  #sumSkipped(field: number): number {
    const { ranges = new Uint32Array() } = this.#layout.earlier ?? {}
    return this.#skipped.reduce((sum, { first, end }) => sum + sumRanges(ranges, field, first, end), 0)
  }

  /** A verification compares the count and digest of all rows, including the skipped ones. */
  #measure(): Pick<WrittenTable, 'rows' | 'digest'> {
    const { ranges = new Uint32Array() } = this.#layout.earlier ?? {}
    return {
      rows: this.#read.rows + this.#sumSkipped(ROWS),
      digest: addRowDigests(this.#read.digest(), sumDigests(ranges, this.#skipped)),
    }
  }

  #mismatch() {
    const { name } = this.#layout
    return errors.unexpected(`a COPY of ${name} has other rows than were written`, { object: name })
  }
}
