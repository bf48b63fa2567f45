/**
 * Writes archived WAL into the `pg_wal` of a standby, only up to a chosen position. The rest of the segment is zeros,
 * so the standby waits there until more is written.
 *
 * @see https://github.com/postgres/postgres/blob/master/src/include/access/xlog_internal.h
 */
import { constants, type FileHandle, open, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { segmentEnd, segmentNameInHistory, segmentNumberAt, type WalArchiveListing } from '../../core/wal/lsns.ts'
import { findCreations, removeLocation } from './wal-guard.mjs'

const PAGE_HEADER_BYTES = 24
const FIRST_PAGE_HEADER_BYTES = 40
/** The offsets of `xlp_rem_len` and `xlp_xlog_blcksz` in the first page of a segment. */
const CONTINUATION_OFFSET = 16
const PAGE_SIZE_OFFSET = 36

interface FeedOptions {
  dataDir: string
  /** A path for downloads, which the server cannot reach. */
  downloadPath: string
  listing: WalArchiveListing
  timeline: number
  archiveGet(wal: string, to: string): Promise<boolean>
}

/** Feeds one standby. Positions only move forwards. */
export class WalFeed {
  readonly #options: FeedOptions
  readonly #segmentBytes: number
  /** The current segment, and the number of its bytes that the standby has. */
  #number = 0
  #wal: Buffer = Buffer.alloc(0)
  #written = 0

  constructor(options: FeedOptions) {
    this.#options = options
    this.#segmentBytes = options.listing.segmentBytes
  }

  /** Removes the WAL from `lsn` on. The server must be stopped. */
  async cutAt(lsn: bigint): Promise<void> {
    const number = segmentNumberAt(lsn, this.#segmentBytes)
    await this.#clear(number)
    await this.#load(number)
    await this.#write(Number(lsn - this.#start))
  }

  /**
   * Writes all WAL before `lsn`.
   *
   * @param awaitReplay - Waits until the standby has replayed a position, so that segments do not pile up.
   */
  async writeUpTo(lsn: bigint, awaitReplay: (lsn: bigint) => Promise<void>): Promise<void> {
    while (lsn > this.#start + BigInt(this.#segmentBytes)) await this.#finishSegment(awaitReplay)
    await this.#write(Number(lsn - this.#start))
  }

  /** Writes all WAL up to the end of the record that starts at `lsn`. */
  async writeRecord(lsn: bigint, awaitReplay: (lsn: bigint) => Promise<void>): Promise<void> {
    while (lsn >= this.#start + BigInt(this.#segmentBytes)) await this.#finishSegment(awaitReplay)

    // A record begins with its length, which does not count the headers of the pages that it crosses.
    let rest = this.#wal.readUInt32LE(Number(lsn - this.#start))
    let end = Number(lsn)
    for (let room = this.#pageBytes - (end % this.#pageBytes); rest > room; ) {
      const header = this.#getHeaderBytes(end + room)
      rest -= room
      end += room + header
      room = this.#pageBytes - header
    }
    await this.writeUpTo(BigInt(Math.ceil((end + rest) / 8) * 8), awaitReplay)
  }

  /** Returns the end of the record that precedes the one at `lsn`. A page header can lie between them. */
  findPreviousEnd(lsn: bigint): bigint {
    const offset = lsn % BigInt(this.#pageBytes)
    return Number(offset) === this.#getHeaderBytes(Number(lsn - offset)) ? lsn - offset : lsn
  }

  get #start(): bigint {
    return segmentEnd(this.#number - 1, this.#segmentBytes)
  }

  get #pageBytes(): number {
    return this.#wal.readUInt32LE(PAGE_SIZE_OFFSET)
  }

  #getHeaderBytes(pageStart: number): number {
    return pageStart % this.#segmentBytes === 0 ? FIRST_PAGE_HEADER_BYTES : PAGE_HEADER_BYTES
  }

  #nameOf(number: number): string {
    return segmentNameInHistory(number, this.#options.timeline, this.#options.listing)
  }

  async #finishSegment(awaitReplay: (lsn: bigint) => Promise<void>): Promise<void> {
    await this.#write(this.#segmentBytes)
    // The standby cannot reach a segment that holds only a part of a large record.
    if (this.#wal.readUInt32LE(CONTINUATION_OFFSET) < this.#segmentBytes / 2) await awaitReplay(this.#start)
    await this.#load(this.#number + 1)
  }

  async #load(number: number): Promise<void> {
    const { archiveGet, downloadPath } = this.#options
    const name = this.#nameOf(number)
    if (!(await archiveGet(name, downloadPath)))
      throw errors.notFound(`The WAL segment ${name} is missing`, { object: name })
    this.#wal = await readFile(downloadPath)
    await rm(downloadPath)
    for (const creation of findCreations(this.#wal)) removeLocation(this.#wal, creation)
    this.#number = number
    this.#written = 0

    // Otherwise the standby could continue in a segment that it fetched earlier, or in a segment of the parent timeline.
    await this.#clear(number + 1)
  }

  #clear(number: number): Promise<void> {
    return this.#withSegment(number, async (file, folder) => {
      await file.chown((await folder.stat()).uid, -1)
      await file.truncate(0)
      await file.truncate(this.#segmentBytes)
    })
  }

  async #write(end: number): Promise<void> {
    if (end <= this.#written) return
    await this.#withSegment(this.#number, async (file) => {
      while (this.#written < end)
        this.#written += (await file.write(this.#wal, this.#written, end - this.#written, this.#written)).bytesWritten
    })
  }

  /** Keeps the file, which the standby may have open. Follows no link, because the server is untrusted. */
  async #withSegment(number: number, use: (file: FileHandle, folder: FileHandle) => Promise<void>): Promise<void> {
    const { O_CREAT, O_DIRECTORY, O_NOFOLLOW, O_RDWR } = constants
    const folder = await open(join(this.#options.dataDir, 'pg_wal'), O_DIRECTORY | O_NOFOLLOW)
    try {
      const file = await open(
        `/proc/self/fd/${folder.fd}/${this.#nameOf(number)}`,
        O_RDWR | O_CREAT | O_NOFOLLOW,
        0o600,
      )
      await use(file, folder).finally(() => file.close())
    } finally {
      await folder.close()
    }
  }
}
