/** Computes which rows differ between two dumps, as multisets, in bounded memory. */
import { hash } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { mkdir, open } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { errors } from '../../core/errors.ts'
import { readFreeBytes, requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { RowDigest, addRowDigests } from '../verify/row-digest.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { batchWholeLines } from './row-batches.ts'
import type { StoredRows, TableRange } from './stored-rows.ts'

/** COPY text of several tables. `parts` divides it in order, and each part has whole rows of one table. */
interface TableText {
  parts: { table: string; bytes: number }[]
  read(): AsyncIterable<Buffer>
}

/** Rows of one table in a local file. */
export interface RowFile extends ByteRange {
  table: string
  path: string
  digest: RowDigest
}

/** The rows to delete from one table, and the rows to insert. */
export interface TableDifference {
  deleted: RowFile[]
  inserted: RowFile[]
}

/** Up to this size, text from the repository is copied to the worker's disk. Larger text is read twice instead. */
const MAX_COPIED_BYTES = 1024 ** 3
/** The number of buckets is at most 2 to this power. They then take 32 MiB. */
const MAX_BUCKET_BITS = 23
const MAX_ROUNDS = 8
const BATCH_BYTES = 1024 ** 2

/**
 * Compares the given ranges of two dumps, and writes the differing rows to files in the new folder `dir`.
 *
 * Each row adds its hash to a bucket, or subtracts it. Rows whose bucket ends at zero exist on both sides. Further
 * rounds with other buckets remove the equal rows that have shared a bucket with a difference. The few that may remain
 * are deleted and inserted again.
 *
 * @returns The difference by table. A table without a difference may be missing.
 * @throws SPACE_SHORT if the worker's disk is too small.
 */
export async function diffRows(
  dumps: readonly Pick<StoredRows, 'read'>[],
  ranges: readonly TableRange[][],
  dir: string,
): Promise<Map<string, TableDifference>> {
  await mkdir(dir, { mode: 0o700 })
  let texts = dumps.map((dump, side) => selectText(dump, ranges[side] ?? []))
  let files: RowFile[][] = []

  for (let round = 0, bytes = countBytes(texts); round < MAX_ROUNDS; round += 1) {
    const sums = createBuckets(bytes)
    const scanBoth = (visit: (side: number) => RowVisitor, name?: string) =>
      runBoth(
        texts.map((text, side) => scanRows(text, { round, sums }, visit(side), name && join(dir, `${name}-${side}`))),
      )

    // Reading a range decrypts and decompresses its whole object, which should happen only once.
    const isCopied = round === 0 && bytes <= Math.min(MAX_COPIED_BYTES, (await readFreeBytes(dir)) / 4)
    const copies = await scanBoth(
      (side) => addToBuckets(sums, side === 0 ? 1 : -1, true),
      isCopied ? 'copy' : undefined,
    )
    if (isCopied) texts = copies.map(toText)

    files = await scanBoth(() => (bucket) => sums[bucket] !== 0, `round-${round % 2}`)
    texts = files.map(toText)
    if (countBytes(texts) === bytes) break
    bytes = countBytes(texts)
  }

  const [deleted, inserted] = files.map((side) => Map.groupBy(side, ({ table }) => table))
  const tables = new Set(files.flat().map(({ table }) => table))
  return new Map(
    Array.from(tables, (table) => [
      table,
      { deleted: deleted?.get(table) ?? [], inserted: inserted?.get(table) ?? [] },
    ]),
  )
}

const createBuckets = (bytes: number) =>
  new Int32Array(2 ** Math.min(MAX_BUCKET_BITS, Math.max(12, Math.ceil(Math.log2(bytes / 16)))))

const addToBuckets =
  (sums: Int32Array, sign: number, isWritten: boolean): RowVisitor =>
  (bucket, hash) => {
    sums[bucket] = (sums[bucket] as number) + sign * hash
    return isWritten
  }

/**
 * Runs one round of {@link diffRows} without files, for a caller that needs only one side of the difference. Reads
 * `other` once, and `text` twice.
 *
 * @returns The rows of `text` that `other` does not have equally often, and the few that share a bucket with a
 *   difference.
 */
export async function subtractRows(
  text: { bytes: number; read(): AsyncIterable<Buffer> },
  other: AsyncIterable<Buffer>,
): Promise<AsyncIterable<Buffer>> {
  const buckets = { sums: createBuckets(text.bytes), salt: 0x85ebca6b }
  const add = async (rows: AsyncIterable<Buffer>, sign: number) => {
    for await (const _ of visitRows(rows, buckets, addToBuckets(buckets.sums, sign, false)));
  }
  await runBoth([add(text.read(), 1), add(other, -1)])
  return (async function* () {
    yield* visitRows(text.read(), buckets, (bucket) => buckets.sums[bucket] !== 0)
  })()
}

/** The rows of a table according to a manifest. */
type TableDigest = { rows?: number; digest?: string } | undefined

/** Returns true if the difference, by default none, turns the first state of a table into the second. */
export function explainsChange(before: TableDigest, after: TableDigest, difference?: TableDifference): boolean {
  const add = ({ rows = 0, digest = '' } = {}, files: RowFile[] = []) => {
    const sum = digestRowFiles(files)
    return `${rows + sum.rows} ${addRowDigests(digest, sum.digest())}`
  }
  return add(before, difference?.inserted) === add(after, difference?.deleted)
}

/** Waits for all scans even if one fails, so that none writes to a folder that is being removed. */
async function runBoth<T>(scans: Promise<T>[]): Promise<T[]> {
  await Promise.allSettled(scans)
  return Promise.all(scans)
}

const countBytes = (texts: readonly TableText[]): number =>
  texts.flatMap(({ parts }) => parts).reduce((sum, { bytes }) => sum + bytes, 0)

function selectText(dump: Pick<StoredRows, 'read'>, ranges: readonly TableRange[]): TableText {
  const parts = Array.from(Map.groupBy(ranges, ({ id }) => id).values(), (group) => ({
    table: (group[0] as TableRange).table,
    bytes: group.reduce((sum, { start, end }) => sum + end - start, 0),
  }))
  return { parts, read: () => dump.read(ranges) }
}

const toText = (files: readonly RowFile[]): TableText => ({
  parts: files.map(({ table, start, end }) => ({ table, bytes: end - start })),
  read: () => readRowFiles(files),
})

/** Yields the COPY text of the files. */
export async function* readRowFiles(files: readonly Pick<RowFile, 'path' | 'start' | 'end'>[]): AsyncGenerator<Buffer> {
  for (const { path, start, end } of files)
    yield* createReadStream(path, { start, end: end - 1, highWaterMark: BATCH_BYTES })
}

/** Receives the bucket of a row and its hash, which is odd. Returns true if the row is to be written. */
type RowVisitor = (bucket: number, hash: number) => boolean

/** Passes each row to `visit`. With `path`, writes the selected rows to that file, and returns their places. */
async function scanRows(
  text: TableText,
  { round, sums }: { round: number; sums: Int32Array },
  visit: RowVisitor,
  path = '',
) {
  const chunks = text.read()[Symbol.asyncIterator]()
  const reader = new ByteReader({ [Symbol.asyncIterator]: () => chunks }, () =>
    errors.integrity('The dump ends in the middle of a table'),
  )
  const file = path ? await open(path, 'w', 0o600) : undefined
  const files: RowFile[] = []

  try {
    for (const { table, bytes } of text.parts) {
      // Equal rows of different tables must not cancel each other.
      const salt = hash('sha256', `${round} ${table}`, 'buffer').readInt32LE()
      const start = files.at(-1)?.end ?? 0
      const written = { table, path, start, end: start, digest: new RowDigest() }
      for await (const selected of visitRows(reader.stream(bytes), { sums, salt }, visit)) {
        if (!file) continue
        // The size of the difference is not known in advance, and the live server may use the same disk.
        await requireFreeSpace(dirname(path), 16 * selected.length, 'compare the rows of two backups')
        await file.writeFile(selected)
        written.digest.updateFrom(selected)
        written.end += selected.length
      }
      if (written.end > start) files.push(written)
    }
    for await (const _ of reader.rest());
    return files
  } finally {
    await Promise.all([chunks.return?.(), file?.close()])
  }
}

/** Passes each row of one table to `visit`, and yields the selected rows in batches. */
async function* visitRows(
  text: AsyncIterable<Buffer>,
  { sums, salt }: { sums: Int32Array; salt: number },
  visit: RowVisitor,
) {
  const shift = 32 - Math.log2(sums.length)
  const scanned = new RowDigest()
  for await (const batch of batchWholeLines(text, BATCH_BYTES)) {
    const selected = filterRows(batch, scanned, (one, two) =>
      visit((Math.imul(one ^ salt, 0x9e3779b1) + Math.imul(two, salt | 1)) >>> shift, one | 1),
    )
    noteProgress()
    // A reader that collects small results must not keep their whole batches in memory.
    if (selected.length > 0) yield selected.length < batch.length / 2 ? Buffer.from(selected) : selected
  }
}

/**
 * Moves the rows for which `isSelected` is true to the start of `batch`, and returns them. It gets both halves of each
 * row's hash.
 */
function filterRows(batch: Buffer, digest: RowDigest, isSelected: (one: number, two: number) => boolean): Buffer {
  const view = new DataView(batch.buffer, batch.byteOffset, batch.length)
  let length = 0
  for (let at = 0; at < batch.length; ) {
    const { rows, sumTwo } = digest
    const end = digest.updateRow(view, at, batch.length)
    if (digest.rows > rows && isSelected(digest.lastRowHash, (digest.sumTwo - sumTwo) | 0)) {
      if (length < at) batch.copyWithin(length, at, end)
      length += end - at
    }
    at = end
  }
  return batch.subarray(0, length)
}

/** Returns the count and the digest of the rows in the files. */
export function digestRowFiles(files: readonly RowFile[]): RowDigest {
  const sum = new RowDigest()
  for (const { digest } of files) sum.add(digest)
  return sum
}
