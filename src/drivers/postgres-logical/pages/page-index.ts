/**
 * Defines the page index: for each range of a table's pages, its rows and their place in the COPY text. A full backup
 * has the whole index, and a delta only the ranges that it has read. Both are stored inside the chunk index, so a
 * worker reads them without an age identity, and no restore needs them.
 */
import type { PageViolation } from '../../../core/points/page-report.ts'
import type { Artifact } from '../../../core/records/schemas.ts'
import type { Attachment } from '../../../repository/delta/chunk-index.ts'
import { findSplitArchive, type LocatedBlock } from '../../../postgres/dump/split-archive.ts'

/**
 * The numbers that the index has for each range, in this order. The digest is the sum of the rows' hashes, as in
 * `RowDigest`.
 */
export const ROWS = 0
export const BYTES = 1
export const DIGEST_ONE = 2
export const DIGEST_TWO = 3
export const RANGE_FIELDS = 4

/** The ranges of a table's pages from `first` up to but excluding `end`. */
export interface RangeRun {
  first: number
  end: number
}

/** Divides the pages of a table into `length` ranges. */
export interface RangeLayout {
  /** A power of two. */
  pagesPerRange: number
  length: number
}

/** The codes of the conditions under which an unchanged page has the same text. They are stored, in this order. */
export const CONDITIONS = ['server', 'statistics', 'database', 'software', 'file', 'definition', 'types'] as const
export type Conditions = Record<(typeof CONDITIONS)[number], string>

export interface IndexedTable {
  oid: number
  /** The digests of the conditions that must still hold. */
  conditions: Conditions
  /** The oldest transaction that was still running for the snapshot that `ranges` describes, as an `xid8`. */
  horizon: string
  /** A power of two. */
  pagesPerRange: number
  /** The dump ID of the table's rows in the backup's archive. */
  id: number
  /** `RANGE_FIELDS` numbers per range. */
  ranges: Uint32Array
}

/** A table in the page index of a chain. */
export interface ChainTable extends IndexedTable {
  /**
   * The COPY text that `ranges` describes: a block of the stream `data`. Absent if the dump was too small to have
   * blocks.
   */
  text?: { data: readonly Artifact[]; block: LocatedBlock }
  /** The start of the table's block in the full backup. */
  order: number
}

/** The changes that a delta makes to the index of one table. `length` is the new number of ranges. */
export interface TablePatch extends Pick<IndexedTable, 'oid' | 'horizon' | 'id'> {
  length: number
  /** For each range that was read, its number and then its `RANGE_FIELDS`. */
  ranges: Uint32Array
}
export const PATCH_FIELDS = 1 + RANGE_FIELDS

/**
 * No backup skips pages by an index of another version, except for version 3, which `readPageIndex` converts. Indexes
 * without a version may have wrong counts.
 */
export const PAGE_INDEX_VERSION = 4

export interface PageIndex<Table = IndexedTable> {
  version?: number
  /** The ID of the full backup. */
  id: string
  tables: Table[]
  /** The OIDs of all tables that met the conditions and whose scan did not fail, even if they could not be indexed. */
  candidates: number[]
  /** If set, the index is empty. */
  violation?: PageViolation
}

/** Stands for the index of a full backup that has none. */
export const EMPTY_INDEX: PageIndex<ChainTable> = { version: PAGE_INDEX_VERSION, id: '', tables: [], candidates: [] }

/** Limits the memory of an index to 16 MB. */
const MAX_RANGES = 2 ** 20

/** Limits the memory of a scan on the server to about 75 MB, because it keeps one counter for each range. */
const MAX_TABLE_RANGES = 2 ** 19

/**
 * A delta indexes the pages that were added to a table up to this number of ranges, at which a scan still fits into its
 * memory.
 */
export const MAX_GROWN_RANGES = 1.5 * MAX_TABLE_RANGES

/** Returns the size of a table's ranges, given its page count and the page count of all indexed tables. */
export const choosePagesPerRange = (tablePages: number, allPages: number): number =>
  2 ** Math.ceil(Math.log2(Math.max(1, tablePages / MAX_TABLE_RANGES, allPages / MAX_RANGES)))

export const countRanges = ({ ranges }: Pick<IndexedTable, 'ranges'>): number => ranges.length / RANGE_FIELDS

/**
 * Returns the sum of one field over the ranges from `from` up to but excluding `to`. Ranges after the table's end count
 * as empty.
 */
export function sumRanges(ranges: Uint32Array, field: number, from: number, to: number): number {
  let sum = 0
  for (let at = from * RANGE_FIELDS + field; at < Math.min(to * RANGE_FIELDS, ranges.length); at += RANGE_FIELDS)
    sum += ranges[at] as number
  return sum
}

/** Returns the digest of all rows in the runs of ranges, in the format of `RowDigest.digest`. */
export function sumDigests(ranges: Uint32Array, runs: readonly RangeRun[]): string {
  const sumHalf = (field: number) =>
    runs.reduce((sum, { first, end }) => (sum + sumRanges(ranges, field, first, end)) >>> 0, 0)
  return [DIGEST_ONE, DIGEST_TWO].map((field) => sumHalf(field).toString(16).padStart(8, '0')).join('')
}

/** Encodes the index of a full backup, or the patches of a delta. */
export function encodePageIndex({ tables, ...index }: PageIndex | { tables: TablePatch[] }): Buffer {
  const header = JSON.stringify({
    ...index,
    tables: tables.map((table) => ({ ...table, ranges: table.ranges.length })),
  })
  return Buffer.concat([
    Buffer.from(`${header}\n`),
    ...tables.map(({ ranges }) => Buffer.from(ranges.buffer, ranges.byteOffset, ranges.byteLength)),
  ])
}

function decodePageIndex<Table extends { ranges: Uint32Array }>(bytes: Buffer): PageIndex<Table> {
  let at = bytes.indexOf('\n') + 1
  const { tables, ...index } = JSON.parse(bytes.toString('utf8', 0, at))
  const readTable = (table: { ranges: number }) => {
    const ranges = new Uint32Array(table.ranges)
    at += bytes.copy(Buffer.from(ranges.buffer), 0, at)
    return { ...table, ranges }
  }
  return { ...index, tables: tables.map(readTable) }
}

/** Version 3 has the same conditions in the same order, but with sentences as their keys. */
function upgradeIndex(index: PageIndex): PageIndex {
  if (index.version !== 3) return index
  const tables = index.tables.map((table) => {
    const digests = Object.values(table.conditions)
    return { ...table, conditions: Object.fromEntries(CONDITIONS.map((code, at) => [code, digests[at]])) as Conditions }
  })
  return { ...index, version: PAGE_INDEX_VERSION, tables }
}

/**
 * Returns the page index of a chain, or undefined if its full backup has none. A table for which a delta has no patch
 * keeps its earlier entry, which stays valid because the rule for unchanged pages holds against any earlier snapshot.
 */
export function readPageIndex([full, ...deltas]: readonly Attachment[]): PageIndex<ChainTable> | undefined {
  if (!full?.bytes) return undefined
  const index = upgradeIndex(decodePageIndex<IndexedTable>(full.bytes))
  const findFullText = openTexts(full)
  const tables = new Map<number, ChainTable>()
  for (const table of index.tables) {
    const text = findFullText(table.id)
    tables.set(table.oid, { ...table, text, order: text?.block.start ?? 0 })
  }

  for (const delta of deltas) {
    const findText = openTexts(delta)
    for (const { oid, horizon, id, length, ranges: changes } of delta.bytes
      ? decodePageIndex<TablePatch>(delta.bytes).tables
      : []) {
      const table = tables.get(oid) as ChainTable
      const ranges = new Uint32Array(length * RANGE_FIELDS)
      ranges.set(table.ranges)
      for (let at = 0; at < changes.length; at += PATCH_FIELDS)
        ranges.set(changes.subarray(at + 1, at + PATCH_FIELDS), (changes[at] as number) * RANGE_FIELDS)
      Object.assign(table, { horizon, id, ranges, text: findText(id) })
    }
  }
  return { ...index, tables: [...tables.values()] }
}

/** Returns a function that finds the COPY text of a backup's archive entry by its dump ID. */
function openTexts({ artifacts }: Attachment): (id: number) => ChainTable['text'] {
  const { data = [], blocks = [] } = findSplitArchive({ artifacts: [...artifacts] }) ?? {}
  const texts = new Map(blocks.map((block) => [block.id, { data, block }]))
  return (id) => texts.get(id)
}
