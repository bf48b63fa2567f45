/**
 * Starts the indexes, the statistics and the comparison of a large table as soon as its rows are loaded. This work is
 * optional: if a part fails, the regular step repeats it later, and reports the reason.
 */
import { isLoadedDirectly, loadTargetName, type TocEntry } from '../backup/dump-toc.ts'
import { withDatabase } from '../connection/conninfo.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { listRecordedExtensions } from '../extensions.ts'
import { createJobPool, type JobPool } from '../../util/concurrency/semaphore.ts'
import { getSplitSizes } from '../dump-config.ts'
import { readDatabaseInfo } from '../dump/database-info.ts'
import { countRanges, measureTable } from '../dump/measure-restored.ts'
import { analyzeTable } from './analyze.ts'
import type { LoadScheduler } from './large-tables.ts'
import type { LoadJob } from './load-job.ts'

/** Entries that run a query or a trigger during a load, or that fetch rows. */
const ACTIVE_KINDS = ['MATERIALIZED VIEW', 'EVENT TRIGGER', 'SUBSCRIPTION']
/** Entries that may refer to a function, but do not call it during a load. */
const PASSIVE_KINDS = ['FUNCTION', 'PROCEDURE', 'TRIGGER', 'POLICY', 'COMMENT', 'ACL', 'SECURITY LABEL']

/** Returns true if a step of the load may run code that reads or changes the rows of another table. */
function canRunCode({ manifest }: LoadJob, entries: readonly TocEntry[]): boolean {
  const functions = new Set(entries.flatMap(({ kind, id }) => (kind === 'FUNCTION' ? id : [])))
  const callsFunction = ({ kind, needs }: TocEntry) =>
    !PASSIVE_KINDS.includes(kind) && needs.some((id) => functions.has(id))
  return (
    entries.some((entry) => ACTIVE_KINDS.includes(entry.kind) || callsFunction(entry)) ||
    listRecordedExtensions(manifest).some(({ beforeLoad, afterLoad }) => beforeLoad ?? afterLoad)
  )
}

/** The indexes and constraints to restore. `create` resolves to false if the server has rejected one. */
interface TableKeys {
  entries: readonly TocEntry[]
  create(load: LoadJob, entry: TocEntry): Promise<boolean>
}

/**
 * Runs `use` with the scheduler for the large tables of a load, and then waits for their comparisons.
 *
 * @param entries - All entries of the archive.
 */
export async function withTableFinisher<T>(
  given: LoadJob,
  entries: readonly TocEntry[],
  keys: TableKeys,
  use: (scheduler?: LoadScheduler) => Promise<T>,
): Promise<T> {
  // A pool may have no room for more sessions.
  if (given.jobs === 1 || given.tables || isBehindPooler(given.connection) || canRunCode(given, entries)) return use()

  const failed = new AbortController()
  const load = { ...given, signal: AbortSignal.any([given.signal, failed.signal]) }
  // Foreign keys must wait for all rows and indexes, and then leave most jobs idle. The comparisons fill that time.
  const run = createJobPool(load.jobs, load.signal)
  const runIndex: JobPool = (task) => run(task, 1)
  const runLast: JobPool = (task) => run(task, 2)

  const later = entries.filter(({ section }) => section === 'post-data')
  const laterIds = new Set(later.map(({ id }) => id))
  const tasks: Promise<unknown>[] = []

  async function finish(data: TocEntry, bytes: number): Promise<TocEntry[]> {
    const isOfTable = ({ needs }: TocEntry) => needs.some((id) => data.needs.includes(id))
    const own = keys.entries.filter((entry) => /^(INDEX|CONSTRAINT)$/.test(entry.kind) && isOfTable(entry))
    const ready = own.filter(({ needs }) => !needs.some((id) => laterIds.has(id)))

    // A constraint locks its table exclusively. Indexes can be built at the same time.
    const created: TocEntry[] = []
    const create = async (entry: TocEntry) => (await keys.create(load, entry).catch(() => false)) && created.push(entry)
    const { CONSTRAINT: constraints = [], INDEX: indexes = [] } = Object.groupBy(ready, ({ kind }) => kind)
    await runIndex(() => Array.fromAsync(constraints, create))
    await Promise.allSettled(indexes.map((entry) => runIndex(() => create(entry))))

    // ANALYZE also covers the expressions of indexes and extended statistics, so all of them must exist.
    const name = loadTargetName(data)
    const isComplete =
      created.length === own.length && !later.some((entry) => entry.kind === 'STATISTICS' && isOfTable(entry))
    if (isComplete && load.analyzedTables) await runIndex(() => analyzeTable(load, name)).catch(() => {})

    tasks.push(compareTable(load, name, bytes, runLast).catch(() => {}))
    return created
  }

  try {
    return await use({
      run,
      // A smaller table does not repay the start of its own programs.
      finish: async (data, bytes) =>
        bytes >= getSplitSizes(load.config).object && isLoadedDirectly(data) ? finish(data, bytes) : [],
      stop: () => failed.abort(),
    })
  } catch (error) {
    failed.abort()
    throw error
  } finally {
    await Promise.all(tasks)
  }
}

/** Adds a table to `load.matchedTables` if it has the rows of the backup. */
async function compareTable(load: LoadJob, name: string, bytes: number, run: JobPool): Promise<void> {
  const { manifest, matchedTables } = load
  const expected = manifest.content?.tables[name]
  if (!matchedTables || !expected) return

  const connection = withDatabase((load.login ?? load).connection, load.database)
  const info = await run(() => readDatabaseInfo(connection))
  const options = { ...load, connection, info, applicationName: 'holdfast verify' }
  const ranges = countRanges(load, bytes, manifest.sizeBytes)
  const { rows, digest } = await measureTable(options, { name, columns: expected.columns, ranges }, run)
  if (rows === expected.rows && digest === expected.digest) matchedTables.push(name)
}
