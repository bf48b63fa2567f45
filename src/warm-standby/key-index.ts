/**
 * Maintains the key index of a warm standby: the length and the key of each row in the stored objects of its backup.
 *
 * A stored object can only be read as a whole. With the index, an update gets the old rows of a changed range from the
 * standby instead. Objects never change, so an entry stays valid for as long as the backups use its object. The index
 * is only a hint, because the digests in the manifests must confirm each difference.
 */
import { appendFile } from 'node:fs/promises'
import { createReadStream } from 'node:fs'
import { join } from 'node:path'
import { zstdCompressSync, zstdDecompressSync } from 'node:zlib'
import { errors, hasErrorCode } from '../core/errors.ts'
import { listStoredObjects } from '../core/records/schemas.ts'
import { findSplitArchive } from '../postgres/dump/split-archive.ts'
import { type StoredRows, type TableRange, openStoredRows } from '../postgres/dump/stored-rows.ts'
import { batchWholeLines } from '../postgres/dump/row-batches.ts'
import { type Client, queryColumn, queryRows } from '../postgres/connection/client.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import { noteProgress } from '../util/concurrency/watchdog.ts'
import { ByteReader } from '../util/process/byte-reader.ts'
import { encodeRowKeys, selectRowKeys } from './row-keys.ts'
import type { StandbyLoad } from './standby-load.ts'
import { KEY_INDEX, asAdmin } from './standby-record.ts'
import { findKeyPositions, groupSmallChanges, lookUpRows } from './standby-tables.ts'
import { createWorkTableTest } from '../postgres/backup/work-objects.ts'

/** Smaller objects and tables are cheap to read, and are not indexed. */
const MIN_INDEXED_BYTES = 1024 ** 2
/** The approximate amount of COPY text that one entry describes. */
const ENTRY_BYTES = 256 * 1024

/** A range of a table whose bytes are at `offset` in the stored object `key`. */
interface StoredRange extends TableRange {
  key: string
  offset: number
}

/** Divides ascending ranges by the places where their bytes are stored. */
async function locateRanges(dump: StoredRows, ranges: readonly TableRange[]): Promise<StoredRange[]> {
  const extents = await dump.listExtents(ranges)
  const located: StoredRange[] = []
  let next = 0
  for (const range of ranges)
    for (let extent = extents[next]; extent && extent.start < range.end; extent = extents[++next]) {
      const [start, end] = [Math.max(range.start, extent.start), Math.min(range.end, extent.end)]
      if (end > start)
        located.push({ ...range, start, end, key: extent.key, offset: extent.offset + start - extent.start })
      if (extent.end > range.end) break
    }
  return located
}

const withKeyIndex = <T>({ load }: StandbyLoad, use: (client: Client) => Promise<T>) =>
  asAdmin(load, async (client) => {
    await client.query(`create table if not exists ${KEY_INDEX} (object text collate "C", end_offset bigint,
      start_offset bigint not null, keys bytea not null, primary key (object, end_offset))`)
    return use(client)
  })

/**
 * Indexes the new objects of the recovery point of `opened`, and deletes the entries of objects that it does not use.
 * Stops at an object that cannot be read, because the standby is complete without the index.
 */
export async function updateKeyIndex(opened: StandbyLoad, artifacts: ArtifactSource): Promise<void> {
  const { manifest, onProgress } = opened.load
  const objects = listStoredObjects({ artifacts: findSplitArchive(manifest)?.data ?? [] }).flatMap(
    ({ key, storedBytes }) => (storedBytes >= MIN_INDEXED_BYTES ? key : []),
  )

  await withKeyIndex(opened, async (client) => {
    // An empty entry at offset 0 marks an object as indexed, even if it has no table with a key.
    await client.query(`delete from ${KEY_INDEX} where object <> all ($1)`, [objects])
    const indexed = new Set(await queryColumn(client, `select object from ${KEY_INDEX} where end_offset = 0`))
    const missing = objects.filter((key) => !indexed.has(key))
    if (missing.length === 0) return

    onProgress({ phase: 'index the keys' })
    const dump = await openStoredRows({ manifest, artifacts }, opened.plan.entries)
    const isWorkTable = createWorkTableTest(manifest)
    const large = dump.blocks.filter(({ table, start, end }) => end - start >= MIN_INDEXED_BYTES && !isWorkTable(table))
    const positions = await findKeyPositions(opened, new Set(large.map(({ table }) => table)))
    const keyed = large.filter(({ table }) => positions.has(table))
    const ranges = Map.groupBy(await locateRanges(dump, keyed), ({ key }) => key)

    for (const key of missing) {
      const sql = `insert into ${KEY_INDEX} values ($1, $2, $3, $4) on conflict do nothing`
      await client.query('begin')
      for await (const { table, offset, text } of readBatches(dump, ranges.get(key) ?? [])) {
        const keys = zstdCompressSync(encodeRowKeys(text, positions.get(table) ?? []))
        await client.query(sql, [key, offset + text.length, offset, keys])
        noteProgress()
      }
      await client.query(sql, [key, 0, 0, ''])
      await client.query('commit')
    }
  }).catch((error: unknown) => {
    if (!hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND', 'KEY_WRONG', 'POINT_ARCHIVED')) throw error
  })
}

/** Yields the text of the ranges in batches of whole rows, each with its offset in the stored object. */
async function* readBatches(dump: StoredRows, ranges: readonly StoredRange[]) {
  const chunks = dump.read(ranges)[Symbol.asyncIterator]()
  const reader = new ByteReader({ [Symbol.asyncIterator]: () => chunks }, () =>
    errors.integrity('The dump ends in the middle of a table'),
  )
  try {
    for (let { table, start, end, offset } of ranges)
      for await (const text of batchWholeLines(reader.stream(end - start), ENTRY_BYTES)) {
        if (text.length > 0) yield { table, offset, text }
        offset += text.length
      }
    for await (const _ of reader.rest());
  } finally {
    await chunks.return?.()
  }
}

/** Returns the keys of the rows in a range as COPY text, or undefined if the index does not cover the range. */
async function readKeys(client: Client, { key, offset, start, end }: StoredRange): Promise<Buffer | undefined> {
  const sql = `select start_offset::float8 as start, keys from ${KEY_INDEX}
    where object = $1 and end_offset > $2 order by end_offset limit 1`
  const limit = offset + end - start
  const parts: Buffer[] = []
  for (let at = offset; at < limit; ) {
    const [entry] = await queryRows<{ start: number; keys: Buffer }>(client, sql, key, at)
    if (!entry) return undefined
    const { keys, bytes } = selectRowKeys(zstdDecompressSync(entry.keys), at - entry.start, limit - entry.start)
    if (bytes === 0) return undefined
    parts.push(keys)
    at += bytes
    noteProgress()
  }
  return Buffer.concat(parts)
}

/**
 * Reads the rows in `ranges` of the standby's current backup: from the standby if the index has their keys, and
 * otherwise from the repository. Changes no rows.
 *
 * @returns Those rows and their tables. A table is left out if it has too many changes or no indexed range.
 */
export async function readIndexedRows(opened: StandbyLoad, dump: StoredRows, ranges: readonly TableRange[]) {
  const small = groupSmallChanges(dump, ranges)
  const wanted = ranges.filter(({ table }) => small.has(table))
  const keyFiles = new Map<string, string>()
  const unindexed: TableRange[] = []
  if (wanted.length > 0)
    await withKeyIndex(opened, async (client) => {
      for (const range of await locateRanges(dump, wanted)) {
        const keys = await readKeys(client, range)
        if (!keys) {
          unindexed.push(range)
          continue
        }
        const path = keyFiles.get(range.table) ?? join(opened.load.dir, `indexed-keys-${keyFiles.size}`)
        keyFiles.set(range.table, path)
        await appendFile(path, keys, { mode: 0o600 })
      }
    })

  const found = await lookUpRows(opened, [...keyFiles.keys()], 'keys', (table) =>
    createReadStream(keyFiles.get(table) as string),
  )
  const stored = unindexed.filter(({ table }) => found.tables.has(table))
  return {
    tables: found.tables,
    blocks: [...found.blocks, ...stored],
    async *read() {
      yield* found.read()
      yield* dump.read(stored)
    },
  }
}
