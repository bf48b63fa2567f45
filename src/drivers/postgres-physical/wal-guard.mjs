/**
 * Prevents WAL replay from writing outside the restored instance's directory. A CREATE TABLESPACE record contains an
 * absolute path that the live server may still be using. This program clears that path, so that PostgreSQL creates the
 * tablespace inside the data directory.
 *
 * PostgreSQL runs a copy of this file on each segment. It therefore imports nothing from Holdfast, and is plain
 * JavaScript, because Node would take longer to strip types than to scan the segment.
 *
 * @see https://github.com/postgres/postgres/blob/master/src/include/access/xlogrecord.h
 */
import { readFileSync, writeFileSync } from 'node:fs'

/** The file name of this program in the work directory of a restored instance. */
export const GUARD = 'wal-guard.mjs'

const PAGE_HEADER = 24
const FIRST_PAGE_HEADER = 40
/**
 * Offset of the page's LSN in a WAL page header. Only the lower 32 bits are read, because the upper bits are constant
 * within a segment.
 */
const PAGE_LSN_OFFSET = 8
/** Flag in a WAL page header that is set if the page begins with the remainder of a record. */
const CONTINUATION_FLAG = 1
/** The size of a WAL record header in bytes. */
const HEADER = 24
/**
 * Offset of the eight bytes in a WAL record header that hold the record's kind and checksum. A page boundary never
 * splits these bytes.
 */
const KIND_OFFSET = 16
/** The resource manager ID (`RM_TBLSPC_ID`) that marks a WAL record as a tablespace operation. */
const TABLESPACE = 5
/** Marker byte for WAL record data whose length field has four bytes instead of one. */
const LONG_DATA_MARKER = 254
const OID = 4
const SLASH = 0x2f
const SMALLEST_SEGMENT = 1024 * 1024

/**
 * Finds the records that create a tablespace at an absolute path. Throws if the segment ends inside such a record.
 * @param {Buffer} wal
 */
export function findCreations(wal) {
  const page = wal.readUInt32LE(36)
  if (page < 1024 || page > 65536) throw new Error('it is not a WAL segment')

  /**
   * Returns the offset in the WAL segment that is `bytes` bytes after `from`, not counting page headers. Stops early,
   * just after a page header, if that header says that the page does not continue the current WAL record.
   * @param {number} from @param {number} bytes
   */
  function advance(from, bytes) {
    let at = from
    let remaining = bytes
    for (;;) {
      const room = page - (at % page)
      if (remaining < room) return at + remaining
      remaining -= room
      at += room
      const isContinued = at + PAGE_HEADER > wal.length || (wal.readUInt16LE(at + 2) & CONTINUATION_FLAG) !== 0
      at += PAGE_HEADER
      if (!isContinued) return at
    }
  }

  /**
   * Locates the path and the checksum of a CREATE TABLESPACE record in the WAL segment. Returns undefined if the path
   * is empty.
   * @param {number} kind - The offset of the record's type field in the segment.
   * @param {number} length - The record's size in bytes, without its header.
   */
  function creationAt(kind, length) {
    const data = advance(kind, 8)
    const before = (wal[data] === LONG_DATA_MARKER ? 5 : 2) + OID
    const pathStart = advance(data, before)
    if (pathStart >= wal.length) throw new Error('the segment ends inside a CREATE TABLESPACE record')
    // The path is already empty.
    if (wal[pathStart] === 0) return undefined
    if (wal[pathStart] !== SLASH) throw new Error('it creates a tablespace with an unknown record format')
    return { checksum: kind + 4, pathStart, covered: length - before - 1 + HEADER - 4 }
  }

  /**
   * Returns false if the page at the offset `from` is left over from an earlier use of a recycled segment.
   * @param {number} from
   */
  const isCurrentPage = (from) => wal.readUInt32LE(from + PAGE_LSN_OFFSET) === wal.readUInt32LE(PAGE_LSN_OFFSET) + from
  /** @param {number} kind */
  const isCreation = (kind) => wal[kind + 1] === TABLESPACE && (wal[kind] & 0xf0) === 0
  const found = []
  let at = FIRST_PAGE_HEADER
  if ((wal.readUInt16LE(2) & CONTINUATION_FLAG) !== 0) {
    const rest = wal.readUInt32LE(16)
    // The previous segment may end inside the record's header. The kind is then in the first sixteen bytes of this
    // segment.
    for (const cut of [0, 8]) {
      const length = rest - cut - 8
      const kind = at + cut
      const fits =
        wal[kind + 8] === LONG_DATA_MARKER ? length === 5 + wal.readUInt32LE(kind + 9) : length === 2 + wal[kind + 9]
      if (isCreation(kind) && fits) found.push(creationAt(kind, length))
    }
    at = aligned(advance(at, rest))
  }
  while (at < wal.length && isCurrentPage(at - (at % page))) {
    if (at % page === 0) at += PAGE_HEADER
    const bytes = wal.readUInt32LE(at)
    // The rest of the segment was never written.
    if (bytes < HEADER) break
    const kind = advance(at, KIND_OFFSET)
    if (kind + 8 <= wal.length && isCreation(kind)) found.push(creationAt(kind, bytes - HEADER))
    at = aligned(advance(at, bytes))
  }
  return found.filter((creation) => creation !== undefined)
}

/** @param {number} at */
const aligned = (at) => Math.ceil(at / 8) * 8

/**
 * Empties the path in a CREATE TABLESPACE record of the WAL by replacing its leading slash with a NUL byte. The
 * record's CRC is updated from the changed byte and its position alone, so the rest of the record is not read.
 * @param {Buffer} wal @param {import('./wal-guard.mjs').Creation} creation
 */
export function removeLocation(wal, { checksum, pathStart, covered }) {
  let change = SLASH
  for (let byte = 0; byte <= covered; byte++) change = nextCrc(change)
  wal.writeUInt32LE((wal.readUInt32LE(checksum) ^ change) >>> 0, checksum)
  wal[pathStart] = 0
}

/**
 * Advances a CRC-32C by one zero byte.
 * @param {number} crc
 */
function nextCrc(crc) {
  let next = crc
  for (let bit = 0; bit < 8; bit++) next = (next & 1) === 0 ? next >>> 1 : (next >>> 1) ^ 0x82f63b78
  return next >>> 0
}

/**
 * Clears all tablespace paths in a WAL segment file, in place. Smaller files, such as timeline histories, are not
 * changed.
 * @param {string} path
 */
function guard(path) {
  const file = readFileSync(path)
  const creations = file.length < SMALLEST_SEGMENT ? [] : findCreations(file)
  for (const creation of creations) removeLocation(file, creation)
  if (creations.length > 0) writeFileSync(path, file)
}

const [, program = '', ...paths] = process.argv
if (program.endsWith(`/${GUARD}`)) {
  for (const path of paths) {
    try {
      guard(path)
    } catch (error) {
      process.stderr.write(`ERROR: ${path} cannot be replayed in a restored instance: ${error.message}\n`)
      process.exitCode = 1
    }
  }
}
