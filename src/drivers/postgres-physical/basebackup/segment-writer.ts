/** Stores a stream of WAL in an archive: each finished segment whole, and the open segment in pieces. */
import { createReadStream } from 'node:fs'
import { appendFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { segmentEnd, segmentName, type WalSegmentId } from '../../../core/wal/lsns.ts'
import { formatPieceName, listPieceChains, listSegmentFiles } from '../../../repository/wal/pieces.ts'
import { deleteSupersededPieces } from '../../../repository/wal/prune.ts'
import { pushStreamedWal, type StreamedCluster, type WritableWalArchive } from '../../../repository/wal/push.ts'

interface SegmentWriterOptions extends StreamedCluster {
  archive: WritableWalArchive
  /** An empty directory. It holds at most one segment and one piece. */
  dir: string
  signal: AbortSignal
}

type ByteRange = { from: number; to: number }

/** Receives the bytes of one segment from its start. The methods throw the errors of `pushWal`. */
export class SegmentWriter {
  readonly #options: SegmentWriterOptions
  readonly #name: string
  readonly #start: bigint
  #received = 0
  #stored = 0
  /** The last piece of an earlier receiver, until it was compared with the server's WAL. */
  #unconfirmed: ByteRange | undefined
  pieceCount = 0

  constructor(options: SegmentWriterOptions, segment: WalSegmentId) {
    this.#options = options
    this.#name = segmentName(segment, options.segmentBytes)
    this.#start = segmentEnd(segment.number - 1, options.segmentBytes)
  }

  /** The number of bytes that the segment still lacks. */
  get room(): number {
    return this.#options.segmentBytes - this.#received
  }

  /** The end of the received WAL that is known to be in the archive. */
  get storedLsn(): bigint {
    return this.#start + BigInt(this.#stored)
  }

  /** Continues after the pieces that an earlier receiver has stored. Call it before `append`. */
  async resume(): Promise<void> {
    const [chain = []] = listPieceChains(await this.#listFiles())
    this.#unconfirmed = chain.at(-1)
    this.pieceCount = chain.length
  }

  /** Adds at most `room` bytes, and stores the segment if that completes it. */
  async append(bytes: Buffer): Promise<void> {
    const path = join(this.#options.dir, this.#name)
    await appendFile(path, bytes)
    this.#received += bytes.length

    // Storing a piece again fails if the server now has other WAL there, as after a rollback of its disk.
    if (this.#unconfirmed && this.#received >= this.#unconfirmed.to) {
      await this.#storeRange(this.#unconfirmed)
      this.#unconfirmed = undefined
    }
    if (this.room > 0) return

    await this.#push(path)
    this.#stored = this.#received
    if (this.pieceCount > 0) await deleteSupersededPieces(this.#options.archive, await this.#listFiles())
  }

  /** Stores the new bytes as a piece. Returns false, without a request to the store, if there are none. */
  async storePiece(): Promise<boolean> {
    if (this.#unconfirmed || this.#received === this.#stored) return false
    await this.#storeRange({ from: this.#stored, to: this.#received })
    this.pieceCount++
    return true
  }

  async #storeRange({ from, to }: ByteRange): Promise<void> {
    const { dir } = this.#options
    const path = join(dir, formatPieceName({ segment: this.#name, from, to }))
    await writeFile(path, createReadStream(join(dir, this.#name), { start: from, end: to - 1 }))
    await this.#push(path)
    this.#stored = to
  }

  async #push(path: string): Promise<void> {
    await pushStreamedWal(this.#options.archive, path, this.#options)
    await rm(path)
  }

  #listFiles() {
    return listSegmentFiles(this.#options.archive, this.#name, this.#options.systemId)
  }
}
