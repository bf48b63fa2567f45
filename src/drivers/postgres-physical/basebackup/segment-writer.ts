/** Stores a stream of WAL in an archive: each finished segment whole, and the open segment in pieces. */
import { segmentEnd, segmentName, type WalSegmentId } from '../../../core/wal/lsns.ts'
import type { CommitScanner } from '../../../postgres/replication/commit-scanner.ts'
import { formatPieceName, listPieceChains, listSegmentFiles } from '../../../repository/wal/pieces.ts'
import { deleteSupersededPieces } from '../../../repository/wal/prune.ts'
import { pushStreamedWal, type StreamedCluster, type WritableWalArchive } from '../../../repository/wal/push.ts'

interface SegmentWriterOptions extends StreamedCluster {
  archive: WritableWalArchive
  signal: AbortSignal
  /** Shared by the writers of consecutive segments. */
  commits?: CommitScanner
}

type ByteRange = { from: number; to: number }

/**
 * Receives the bytes of one segment from its start. It keeps them in memory, because a segment can stay open for weeks,
 * and a temporary file can vanish. The methods throw the errors of `pushWal`.
 */
export class SegmentWriter {
  readonly #options: SegmentWriterOptions
  readonly #name: string
  readonly #start: bigint
  readonly #bytes: Buffer
  #received = 0
  #stored = 0
  /** The pieces of an earlier receiver, until they were compared with the server's WAL. */
  #unconfirmed: ByteRange[] = []
  pieceCount = 0

  constructor(options: SegmentWriterOptions, segment: WalSegmentId) {
    this.#options = options
    this.#name = segmentName(segment, options.segmentBytes)
    this.#start = segmentEnd(segment.number - 1, options.segmentBytes)
    this.#bytes = Buffer.alloc(options.segmentBytes)
    options.commits?.startSegment()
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
    this.#unconfirmed = chain
    this.pieceCount = chain.length
  }

  /** Adds at most `room` bytes, and stores the segment if that completes it. */
  async append(bytes: Buffer): Promise<void> {
    this.#received += bytes.copy(this.#bytes, this.#received)
    this.#options.commits?.scan(this.#bytes.subarray(0, this.#received))

    // Storing the pieces again replaces any damaged pieces. It fails if the server now has other WAL there, as
    // after a rollback of its disk.
    const last = this.#unconfirmed.at(-1)
    if (last && this.#received >= last.to) {
      await this.#pushPieces(this.#unconfirmed)
      this.#stored = last.to
      this.#unconfirmed = []
    }
    if (this.room > 0) return

    const segment = { name: this.#name, bytes: this.#bytes, lastCommitAt: this.#options.commits?.lastCommitAt }
    await pushStreamedWal(this.#options.archive, [segment], this.#options)
    this.#stored = this.#received
    this.#options.commits?.markStored()
    if (this.pieceCount > 0) await deleteSupersededPieces(this.#options.archive, await this.#listFiles())
  }

  /** Stores the new bytes as a piece. Returns false, without a request to the store, if there are none. */
  async storePiece(): Promise<boolean> {
    if (this.#unconfirmed.length > 0 || this.#received === this.#stored) return false
    await this.#pushPieces([{ from: this.#stored, to: this.#received }])
    this.#stored = this.#received
    this.#options.commits?.markStored()
    this.pieceCount++
    return true
  }

  #pushPieces(ranges: ByteRange[]): Promise<void> {
    const pieces = ranges.map(({ from, to }) => ({
      name: formatPieceName({ segment: this.#name, from, to }),
      bytes: this.#bytes.subarray(from, to),
      lastCommitAt: to === this.#received ? this.#options.commits?.lastCommitAt : undefined,
    }))
    return pushStreamedWal(this.#options.archive, pieces, this.#options)
  }

  #listFiles() {
    return listSegmentFiles(this.#options.archive, this.#name, this.#options.systemId)
  }
}
