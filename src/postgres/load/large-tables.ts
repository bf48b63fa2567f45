/**
 * Loads the large tables of a dump while they download. Their rows go from the repository to COPY, without a local
 * file.
 */
import { connect, withDatabase } from '../connection/client.ts'
import { hasInserts, isLoadedDirectly, loadTargetName, parseCopyTarget, type TocEntry } from '../backup/dump-toc.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import { createJobPool, type JobPool } from '../../util/concurrency/semaphore.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import { getSplitSizes } from '../dump-config.ts'
import { findSplitArchive } from '../dump/split-archive.ts'
import { batchWholeLines, readRowBatches } from '../dump/row-batches.ts'
import { type CopyTask, type CopyThreads, createCopyThreads } from './copy-in-thread.ts'
import { copyRows } from './copy-rows.ts'
import type { LoadJob } from './load-job.ts'
import { NO_EVENT_TRIGGERS } from '../connection/session-settings.ts'

interface LargeTable extends Pick<CopyTask, 'segments' | 'range'> {
  entry: TocEntry
  /** The size of the table's COPY text. */
  bytes: number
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
function selectLargeTables({ manifest, config }: LoadJob, entries: readonly TocEntry[]): LargeTable[] {
  const { data = [], blocks = [] } = findSplitArchive(manifest) ?? {}
  const tables = new Map(
    entries.filter((entry) => entry.kind === 'TABLE DATA' && !hasInserts(entry)).map((entry) => [entry.id, entry]),
  )
  return blocks
    .filter(({ length }) => length >= getSplitSizes(config).own)
    .flatMap((block) => {
      const entry = tables.get(block.id)
      return entry ? [{ entry, bytes: block.length, segments: data, range: block }] : []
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

  // A small dump does not repay the start of a thread.
  const totalBytes = tables.reduce((sum, { bytes }) => sum + bytes, 0)
  const objectBytes = getSplitSizes(load.config).object
  const threads = totalBytes >= 2 * objectBytes ? createCopyThreads() : undefined
  const loadWith = (table: LargeTable, sessions: number) =>
    loadTable({ ...load, signal }, table, sessions, { ...setup, threads })

  try {
    // A table with much more than one job's share of the data is spread over all sessions, which would otherwise be
    // idle.
    const spread = new Map<LargeTable, boolean>()
    for (const table of tables.filter(({ bytes }) => bytes > Math.max(objectBytes, (1.25 * totalBytes) / load.jobs)))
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
  } finally {
    await threads?.close()
  }
}

/** Returns false if the server has rejected the rows. Without `threads`, they pass through this thread. */
async function loadTable(
  load: LoadJob,
  { entry, ...text }: LargeTable,
  sessionCount: number,
  { encodingSql, hasKeys, threads }: LoadSetup & { threads: CopyThreads | undefined },
): Promise<boolean> {
  // With FREEZE, later index builds and VACUUM do not rewrite every page. It requires a TRUNCATE in the same
  // transaction.
  const freezes = sessionCount === 1 && isLoadedDirectly(entry) && !hasKeys
  const begin = `${encodingSql} ${hasKeys ? NO_EVENT_TRIGGERS : ''}; set xmloption = content; begin read write; ${freezes ? `truncate only ${loadTargetName(entry)}` : ''}`
  const plan = { begin, copy: freezes ? entry.copy.replace(/;\n$/, ' (FREEZE)') : entry.copy, sessionCount }
  const connection = withDatabase((load.login ?? load).connection, load.database)

  const { segments, range } = text
  const read = () => readRanges(load.artifacts, segments, [range])
  const table = isLoadedDirectly(entry) && { ...parseCopyTarget(entry.copy), bytes: text.bytes, read }
  const filtered = table && (await load.filterRows?.(table))
  if (threads && !filtered) return threads.copy({ ...plan, connection, segments, range }, load)
  const batches = filtered ? batchWholeLines(filtered) : readRowBatches(read())
  return copyRows(plan, batches, { signal: load.signal, connect: (signal) => connect(connection, { signal }) })
}
