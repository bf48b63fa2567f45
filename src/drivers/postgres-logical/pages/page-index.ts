/**
 * Defines the page index of a full backup: for each range of a table's pages, its rows and their place in the COPY text. It is stored inside
 * the chunk index, so a worker reads it without an age identity, and no restore needs it.
 */
import type { PageViolation } from '../../../core/page-report.ts'

/** The numbers that the index has for each range, in this order. The digest is the sum of the rows' hashes, as in `RowDigest`. */
export const ROWS = 0
export const BYTES = 1
export const DIGEST_ONE = 2
export const DIGEST_TWO = 3
export const RANGE_FIELDS = 4

export interface IndexedTable {
  oid: number
  /** The digests of the conditions that must still hold, by the reason to give if one differs. */
  conditions: Record<string, string>
  /** A power of two. */
  pagesPerRange: number
  /** The dump ID of the table's rows in the backup's archive. */
  id: number
  /** A table of contents that has only the entry of these rows, in base64. */
  contents: string
  /** `RANGE_FIELDS` numbers per range. */
  ranges: Uint32Array
}

/** No backup skips pages by an index of another version. Indexes without a version may have wrong counts. */
export const PAGE_INDEX_VERSION = 2

export interface PageIndex {
  version?: number
  /** The ID of the recovery point. */
  id: string
  /** The oldest transaction that was still running for the backup's snapshot, as an `xid8`. */
  horizon: string
  tables: IndexedTable[]
  /** The OIDs of all tables that met the conditions and whose scan did not fail, even if they could not be indexed. */
  candidates: number[]
  /** If set, the index is empty. */
  violation?: PageViolation
}

/** Stands for the index of a full backup that has none. */
export const EMPTY_INDEX: PageIndex = { version: PAGE_INDEX_VERSION, id: '', horizon: '0', tables: [], candidates: [] }

/** Limits the memory of an index to 16 MB. */
const MAX_RANGES = 2 ** 20

/** Limits the memory of a scan on the server to about 75 MB, because it keeps one counter for each range. */
const MAX_TABLE_RANGES = 2 ** 19

/** Returns the size of a table's ranges, given its pages and those of all indexed tables. */
export const choosePagesPerRange = (tablePages: number, allPages: number): number =>
  2 ** Math.ceil(Math.log2(Math.max(1, tablePages / MAX_TABLE_RANGES, allPages / MAX_RANGES)))

export const countRanges = ({ ranges }: Pick<IndexedTable, 'ranges'>): number => ranges.length / RANGE_FIELDS

/** Returns the sum of one field over the ranges from `from` up to but excluding `to`. Ranges after the table's end count as empty. */
export function sumRanges(ranges: Uint32Array, field: number, from: number, to: number): number {
  let sum = 0
  for (let at = from * RANGE_FIELDS + field; at < Math.min(to * RANGE_FIELDS, ranges.length); at += RANGE_FIELDS)
    sum += ranges[at] as number
  return sum
}

/** Returns the digest of all rows in the runs of ranges, in the format of `RowDigest.digest`. */
export function sumDigests(ranges: Uint32Array, runs: readonly { first: number; end: number }[]): string {
  const sumHalf = (field: number) => runs.reduce((sum, { first, end }) => (sum + sumRanges(ranges, field, first, end)) >>> 0, 0)
  return [DIGEST_ONE, DIGEST_TWO].map((field) => sumHalf(field).toString(16).padStart(8, '0')).join('')
}

export function encodePageIndex({ tables, ...index }: PageIndex): Buffer {
  const header = JSON.stringify({ ...index, tables: tables.map((table) => ({ ...table, ranges: table.ranges.length })) })
  return Buffer.concat([
    Buffer.from(`${header}\n`),
    ...tables.map(({ ranges }) => Buffer.from(ranges.buffer, ranges.byteOffset, ranges.byteLength)),
  ])
}

export function decodePageIndex(bytes: Buffer): PageIndex {
  let at = bytes.indexOf('\n') + 1
  const { tables, ...index } = JSON.parse(bytes.toString('utf8', 0, at))
  const readTable = (table: Omit<IndexedTable, 'ranges'> & { ranges: number }): IndexedTable => {
    const ranges = new Uint32Array(table.ranges)
    at += bytes.copy(Buffer.from(ranges.buffer), 0, at)
    return { ...table, ranges }
  }
  return { ...index, tables: tables.map(readTable) }
}
