/** Speeds up the load of large tables, with COPY FREEZE or by spreading one table over several sessions. */
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import pg from 'pg'
import { from as copyFrom } from 'pg-copy-streams'
import type { Artifact } from '../../../core/records.ts'
import { type Client, closeSession, connect } from '../../../postgres/client.ts'
import { isLoadedDirectly, NUMBER_BYTES, parseCopyTarget, qualifiedEntryName, type TocEntry } from '../../../postgres/dump-toc.ts'
import { startChain } from '../../../process/pipeline.ts'
import { runAllOrStop } from '../../../process/concurrency.ts'
import { sizesByEntry } from '../dump/split-and-reuse-tables.ts'
import type { LoadJob, LocalArchive } from './load-job.ts'

/**
 * Returns the pg_dump table-of-contents entries of the large tables. The backup packs small tables together into one repository object, so
 * a table that has an object to itself counts as large.
 */
export function selectLargeTables(entries: readonly TocEntry[], data: readonly Artifact[]): TocEntry[] {
  const unsharedIds = new Set(data.map(({ blocks = [] }) => (blocks.length === 1 ? blocks[0]?.id : undefined)))
  // Skip extension tables, which already have rows and unique indexes. They must not be truncated, and parallel sessions could deadlock on
  // them.
  const created = new Set(entries.filter(({ kind }) => kind === 'TABLE').map(qualifiedEntryName))
  return entries.filter((entry) => unsharedIds.has(entry.id) && created.has(qualifiedEntryName(entry)))
}

/**
 * Returns the tables that should be loaded through several sessions. A table qualifies if it spans several repository objects and is larger
 * than 1.25 × (total data size / `jobs`). pg_restore would load such a table in one session while its other jobs are idle.
 */
export function selectTablesToSplit(entries: readonly TocEntry[], data: readonly Artifact[], jobs: number): TocEntry[] {
  const objects = sizesByEntry(data)
  const entryBytes = ({ id }: TocEntry) => (objects.get(id) ?? []).reduce((sum, bytes) => sum + bytes, 0)
  const share = entries.reduce((sum, entry) => sum + entryBytes(entry), 0) / jobs
  return selectLargeTables(entries, data).filter((entry) => (objects.get(entry.id)?.length ?? 0) > 1 && entryBytes(entry) > 1.25 * share)
}

/**
 * Loads one table through `jobs` parallel COPY sessions. Returns false if the server rejected a row. The table is then still empty, and the
 * later pg_restore run reports the reason.
 */
export async function loadTableInParallel(load: LoadJob, archive: LocalArchive, entry: TocEntry): Promise<boolean> {
  const { signal } = load
  const list = join(load.dir, `large-${entry.id}`)
  await writeFile(list, `${entry.id};\n`)
  const args = ['--file=-', `--use-list=${list}`, archive.tocFile]
  const script = startChain([{ program: join(load.binDir, 'pg_restore'), args }], { signal })
  const batches = readRowBatches(script.stdout)
  const encoding = archive.entries.find(({ kind }) => kind === 'ENCODING')?.sql ?? ''
  const failed = new AbortController()
  const sessions: Client[] = []
  const fill = (client: Client) => async () => {
    // The iterator has no `return` method, so a session that ends does not close the generator that all sessions share.
    await pipeline({ [Symbol.asyncIterator]: () => ({ next: () => batches.next() }) }, client.query(copyFrom(entry.copy)))
  }
  try {
    const options = { database: load.database, signal: AbortSignal.any([signal, failed.signal]) }
    while (sessions.length < load.jobs) sessions.push(await connect(load.connection, options))
    for (const client of sessions) await client.query(`${encoding} set xmloption = content; begin read write`)
    const isFilled = await runAllOrStop(sessions.map(fill), async () => failed.abort()).then(
      () => true,
      (error: unknown) => (error instanceof pg.DatabaseError ? false : Promise.reject(error)),
    )
    if (isFilled) for (const client of sessions) await client.query('commit')
    return isFilled
  } finally {
    await Promise.all([script.stop(), ...sessions.map(closeSession)])
  }
}

const BATCH_BYTES = 256 * 1024
const NEWLINE = 10
const BEGIN = ' FROM stdin;\n'
const END = '\\.\n'

/** Yields batches of whole rows from the single COPY in a pg_restore script. Throws if the script ends before the end-of-data marker. */
export async function* readRowBatches(script: AsyncIterable<Buffer>, batchBytes = BATCH_BYTES): AsyncGenerator<Buffer> {
  let hasBegun = false
  for await (let lines of batchWholeLines(script, batchBytes)) {
    if (!hasBegun) {
      hasBegun = lines.includes(BEGIN)
      if (!hasBegun) continue
      lines = lines.subarray(lines.indexOf(BEGIN) + BEGIN.length)
    }
    let end = lines.indexOf(END)
    while (end > 0 && lines[end - 1] !== NEWLINE) end = lines.indexOf(END, end + 1)
    yield end < 0 ? lines : lines.subarray(0, end)
    if (end >= 0) return
  }
  throw new Error('the output of pg_restore ended in the middle of table data')
}

async function* batchWholeLines(stream: AsyncIterable<Buffer>, batchBytes: number): AsyncGenerator<Buffer> {
  let chunks: Buffer[] = []
  let bytes = 0
  for await (const chunk of stream) {
    bytes += chunk.length
    const end = bytes < batchBytes ? 0 : chunk.lastIndexOf(NEWLINE) + 1
    if (end > 0) {
      yield Buffer.concat([...chunks, chunk.subarray(0, end)])
      chunks = []
      bytes = 0
    }
    chunks.push(chunk.subarray(end))
  }
  yield Buffer.concat(chunks)
}

/**
 * Bytes to reserve per table for rewriting its COPY statement to `TRUNCATE …; COPY … (FREEZE)`. Covers the added keywords and the longest
 * possible quoted schema and table name.
 */
export const FREEZE_BYTES = 300

/**
 * Runs `restore` while the archive is temporarily patched to truncate the given tables and load them with COPY FREEZE. No foreign key may
 * refer to these tables yet.
 *
 * FREEZE saves I/O, because later index builds and VACUUM do not have to rewrite every page. pg_restore has no FREEZE option, so this
 * function edits the COPY statements that are stored in the archive.
 */
export async function withFreeze<T>({ path, tocBytes }: LocalArchive, tables: readonly TocEntry[], restore: () => Promise<T>): Promise<T> {
  if (tocBytes === undefined || tables.length === 0) return restore()
  const head = await buffer(createReadStream(path, { end: tocBytes - 1 }))
  await writeFile(path, addFreezeToToc(head, tables), { flag: 'r+' })
  return restore().finally(() => writeFile(path, head, { flag: 'r+' }))
}

function addFreezeToToc(head: Buffer, tables: readonly TocEntry[]): Buffer {
  const parts: Buffer[] = []
  let from = 0
  for (const { copy } of tables.filter(isLoadedDirectly)) {
    const plain = encodeArchiveString(copy)
    const at = head.indexOf(plain, from)
    // Not found if the table name is not valid UTF-8.
    if (at < 0) continue
    // FREEZE requires the TRUNCATE in the same transaction, so both are sent as one query.
    const frozen = `TRUNCATE ONLY ${parseCopyTarget(copy).name}; ${copy.replace(/;\n$/, ' (FREEZE);\n')}`
    parts.push(head.subarray(from, at), encodeArchiveString(frozen))
    from = at + plain.length
  }
  return Buffer.concat([...parts, head.subarray(from)])
}

/** Encodes a string in the archive format, with a length prefix. */
function encodeArchiveString(text: string): Buffer {
  const length = Buffer.alloc(NUMBER_BYTES)
  length.writeUInt32LE(Buffer.byteLength(text), 1)
  return Buffer.concat([length, Buffer.from(text)])
}
