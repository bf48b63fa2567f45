/**
 * Loads the large tables of a dump while they download. Their rows go from the repository to COPY, without a local
 * file.
 */
import { pipeline } from 'node:stream/promises'
import { from as copyFrom } from 'pg-copy-streams'
import { errors, HoldfastError } from '../../../core/errors.ts'
import { type Client, closeSession, connect } from '../../../postgres/connection/client.ts'
import {
  hasInserts,
  isLoadedDirectly,
  loadTargetName,
  parseCopyTarget,
  type TocEntry,
} from '../../../postgres/backup/dump-toc.ts'
import { runAllOrStop } from '../../../util/concurrency/parallel.ts'
import { createJobPool, type JobPool } from '../../../util/concurrency/semaphore.ts'
import { reclaimBuffers } from '../../../util/process/reclaim-buffers.ts'
import { readRanges } from '../../../repository/delta/segments.ts'
import { getSplitSizes } from '../config.ts'
import { findSplitArchive } from '../dump/split-archive.ts'
import type { LoadJob } from './load-job.ts'
import { NO_EVENT_TRIGGERS } from '../../../postgres/connection/session-settings.ts'

interface LargeTable {
  entry: TocEntry
  /** The size of the table's COPY text. */
  bytes: number
  read(): AsyncIterable<Buffer>
}

/** Shares the jobs of a load between its tables and the work that follows each. */
export interface LoadScheduler {
  run: JobPool
  /** Receives a loaded table and the size of its COPY text. Returns the further entries that it has restored. */
  finish?(data: TocEntry, bytes: number): Promise<TocEntry[]>
  /** Cancels the waiting tasks, and the work of `finish`. */
  stop?(): void
}

export interface LoadSetup {
  encodingSql: string
  hasKeys?: boolean
  scheduler?: LoadScheduler
}

/** Returns the large tables among the entries of a pg_dump archive, largest first. */
function selectLargeTables({ manifest, artifacts, config }: LoadJob, entries: readonly TocEntry[]): LargeTable[] {
  const { data = [], blocks = [] } = findSplitArchive(manifest) ?? {}
  const tables = new Map(
    entries.filter((entry) => entry.kind === 'TABLE DATA' && !hasInserts(entry)).map((entry) => [entry.id, entry]),
  )
  return blocks
    .filter(({ length }) => length >= getSplitSizes(config).own)
    .flatMap((block) => {
      const entry = tables.get(block.id)
      return entry ? [{ entry, bytes: block.length, read: () => readRanges(artifacts, data, [block]) }] : []
    })
    .sort((a, b) => b.bytes - a.bytes)
}

/**
 * Loads the large tables among the entries, with at most `load.jobs` sessions at a time.
 *
 * @param setup - `encodingSql` is the archive's statement that sets the client encoding. `hasKeys` must be true if
 *   foreign keys exist already. They are then not checked, which needs a superuser.
 * @returns The entries that were restored. The other tables are still empty, and a later pg_restore run retries them and
 *   reports the reason.
 * @throws INTEGRITY or a store error if a download fails.
 */
export async function loadLargeTables(
  load: LoadJob,
  entries: readonly TocEntry[],
  setup: LoadSetup,
): Promise<Set<TocEntry>> {
  const tables = selectLargeTables(load, entries)
  const failed = new AbortController()
  const signal = AbortSignal.any([load.signal, failed.signal])
  const { scheduler = { run: createJobPool(load.jobs, signal) } } = setup
  const loadWith = (table: LargeTable, sessions: number) => loadTable({ ...load, signal }, table, sessions, setup)

  // A table with much more than one job's share of the data is spread over all sessions, which would otherwise be idle.
  const share = tables.reduce((sum, { bytes }) => sum + bytes, 0) / load.jobs
  const spread = new Map<LargeTable, boolean>()
  for (const table of tables.filter(({ bytes }) => bytes > Math.max(getSplitSizes(load.config).object, 1.25 * share)))
    spread.set(table, await loadWith(table, load.jobs))

  const tasks = tables.map((table) => async () => {
    const isLoaded = spread.get(table) ?? (await scheduler.run(() => loadWith(table, 1)))
    return isLoaded ? [table.entry, ...((await scheduler.finish?.(table.entry, table.bytes)) ?? [])] : []
  })
  const restored = await runAllOrStop(tasks, async () => {
    failed.abort()
    scheduler.stop?.()
  })
  return new Set(restored.flat())
}

/** Loads one table through parallel COPY sessions, which commit only after the last object's digest has matched. */
async function loadTable(
  load: LoadJob,
  { entry, ...text }: LargeTable,
  sessionCount: number,
  { encodingSql, hasKeys }: LoadSetup,
): Promise<boolean> {
  // With FREEZE, later index builds and VACUUM do not rewrite every page. It requires a TRUNCATE in the same
  // transaction.
  const freezes = sessionCount === 1 && isLoadedDirectly(entry) && !hasKeys
  const begin = `${encodingSql} ${hasKeys ? NO_EVENT_TRIGGERS : ''}; set xmloption = content; begin read write; ${freezes ? `truncate only ${loadTargetName(entry)}` : ''}`
  const copy = freezes ? entry.copy.replace(/;\n$/, ' (FREEZE)') : entry.copy
  const filtered = isLoadedDirectly(entry) && (await load.filterRows?.({ ...parseCopyTarget(entry.copy), ...text }))
  const batches = filtered ? batchWholeLines(filtered, BATCH_BYTES) : readRowBatches(text.read())
  const failed = new AbortController()
  const sessions: Client[] = []
  const fill = (client: Client) => async () => {
    await client.query(begin)
    // The iterator has no `return` method, so a session that ends does not close the generator that all sessions share.
    await pipeline({ [Symbol.asyncIterator]: () => ({ next: () => batches.next() }) }, client.query(copyFrom(copy)))
  }
  try {
    const options = { database: load.database, signal: AbortSignal.any([load.signal, failed.signal]) }
    while (sessions.length < sessionCount) sessions.push(await connect((load.login ?? load).connection, options))
    const isFilled = await runAllOrStop(sessions.map(fill), async () => failed.abort()).then(
      () => true,
      (error: unknown) => (error instanceof HoldfastError || load.signal.aborted ? Promise.reject(error) : false),
    )
    if (isFilled) for (const client of sessions) await client.query('commit')
    return isFilled
  } finally {
    await Promise.all([batches.return(undefined).catch(() => {}), ...sessions.map(closeSession)])
  }
}

const BATCH_BYTES = 256 * 1024
const NEWLINE = 10
const END_OF_DATA = '\\.\n'

/**
 * Yields batches of whole rows from the COPY text of a table, without the end-of-data marker. Reads the stream to its
 * end, because a download checks its digest there.
 *
 * @throws INTEGRITY if the text has no end-of-data marker.
 */
export async function* readRowBatches(text: AsyncIterable<Buffer>, batchBytes = BATCH_BYTES): AsyncGenerator<Buffer> {
  let hasEnded = false
  for await (const lines of batchWholeLines(text, batchBytes)) {
    if (hasEnded) continue
    let end = lines.indexOf(END_OF_DATA)
    while (end > 0 && lines[end - 1] !== NEWLINE) end = lines.indexOf(END_OF_DATA, end + 1)
    hasEnded = end >= 0
    yield hasEnded ? lines.subarray(0, end) : lines
  }
  if (!hasEnded) throw errors.integrity('The dump ends in the middle of table data')
}

/** Yields batches of at least `batchBytes` that end with a newline, and finally the rest. */
export async function* batchWholeLines(stream: AsyncIterable<Buffer>, batchBytes: number): AsyncGenerator<Buffer> {
  let chunks: Buffer[] = []
  let bytes = 0
  for await (const chunk of stream) {
    bytes += chunk.length
    const end = bytes < batchBytes ? 0 : chunk.lastIndexOf(NEWLINE) + 1
    if (end > 0) {
      reclaimBuffers(bytes)
      yield Buffer.concat([...chunks, chunk.subarray(0, end)])
      chunks = []
      bytes = 0
    }
    chunks.push(chunk.subarray(end))
  }
  yield Buffer.concat(chunks)
}
