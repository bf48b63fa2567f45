/**
 * Reads several large tables at once, because one pg_dump uses only one core of the server.
 *
 * The main pg_dump locks all tables and dumps everything except the rows of some large tables. Each additional pg_dump
 * locks and reads a group of those tables, from the same snapshot. Their entries are added to the main table of
 * contents, so the result is a single archive.
 */
import { errors } from '../../../core/errors.ts'
import type { Client } from '../../../postgres/connection/client.ts'
import { addDataEntries, type TocEntry } from '../../../postgres/backup/dump-toc.ts'
import { addRowDigests } from '../../../postgres/verify/row-digest.ts'
import { listRelations } from '../../../postgres/backup/table-selection.ts'
import type { Command } from '../../../util/process/command.ts'
import { runAllOrStop } from '../../../util/concurrency/parallel.ts'
import type { ProgramOutput } from '../../../util/process/read-output.ts'
import type { ArchiveReader, DumpStats } from '../../../postgres/dump/measure-archive.ts'
import type { PagePlan } from '../pages/plan-pages.ts'
import {
  archiveCommand,
  createRelease,
  type DumpJob,
  listTableOids,
  rowsCommand,
  type RunningDump,
  selectStoreOptions,
  startArchiveDump,
} from '../../../postgres/dump/pg-dump.ts'
import { countAllowedReaders, MIN_PARALLEL_BYTES } from '../../../postgres/dump/parallel-limits.ts'
import { hasExactPattern, isSelected, type SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { type StoredArchive, storeArchive } from '../../../postgres/dump/store-archive.ts'
import { withoutLockQueue } from './table-locks.ts'

/** The tables whose rows one additional pg_dump reads. */
type TableGroup = SourceRelation[]

/**
 * Signals that a parallel dump failed before anything was stored, so that the backup can start over with one pg_dump.
 */
export class ParallelStartError extends Error {}

/**
 * Distributes the large tables, so that up to `config.jobs` processes read about the same amount. Returns one group per
 * additional process, and no group if the main pg_dump should read everything.
 *
 * @param monitor - A session outside a transaction, because reading a table's size briefly locks the table.
 */
export async function planTableGroups(
  monitor: Client,
  { config, info }: DumpJob,
  relations: SourceRelation[],
): Promise<TableGroup[]> {
  const { jobs, minParallelBytes = MIN_PARALLEL_BYTES } = config
  if (jobs === 1 || info.bytes < 2 * minParallelBytes) return []
  const selected = relations.filter(
    (table) => table.kind === 'r' && isSelected(table) && !(info.replica && table.isUnlogged),
  )
  const byOid = new Map(selected.map((table) => [table.oid, table]))
  const large: { table: SourceRelation; bytes: number }[] = []
  let otherBytes = 0
  for (const { oid, bytes } of await listRelations(monitor, {}, [...byOid.keys()])) {
    const table = byOid.get(oid)
    // An extension decides which rows of its tables are dumped. An inexact pattern could also exclude the value of a
    // sequence.
    if (table?.extension === null && hasExactPattern(table) && bytes >= minParallelBytes) large.push({ table, bytes })
    else otherBytes += bytes
  }
  const length = Math.min(
    await countAllowedReaders(monitor, jobs),
    large.length + (otherBytes >= minParallelBytes ? 1 : 0),
  )
  const processes = Array.from({ length }, (_, number) => ({
    bytes: number === 0 ? otherBytes : 0,
    tables: [] as TableGroup,
  }))
  // The tables are sorted by descending size.
  for (const { table, bytes } of large) {
    const idlest = processes.reduce((best, other) => (other.bytes < best.bytes ? other : best))
    idlest.bytes += bytes
    idlest.tables.push(table)
  }
  return processes.slice(1).map(({ tables }) => tables)
}

/**
 * Starts the pg_dump processes of the part `database`. Its `locked` rejects if a process has selected other tables than
 * planned, or if an additional process has to wait for a lock.
 */
export function startParallelDump(
  monitor: Client,
  job: DumpJob,
  groups: readonly TableGroup[],
  { recorder, skipper }: Partial<PagePlan> = {},
): RunningDump {
  const skipped = skipper?.relations ?? []
  const failed = new AbortController()
  const signal = AbortSignal.any([job.signal, failed.signal])
  const toPatterns = (tables: TableGroup) => tables.map(({ pattern }) => pattern)
  const excludeRows = [...(job.selection?.excludeRows ?? []), ...toPatterns([...groups.flat(), ...skipped])]
  const start = (buildCommand: () => Promise<Command>, number: number, after?: Promise<unknown>) => {
    const store = async (archive: ArchiveReader, output: ProgramOutput): Promise<StoredArchive> => {
      const { contents, ids } = await merged
      const stream = { number, mapId: (id: number) => ids[number]?.get(id) ?? id }
      const own = { contents, stream, recorder: recorder?.forArchive(archive, stream.mapId) }
      return storeArchive(archive, { ...selectStoreOptions(job, output), ...own })
    }
    return startArchiveDump({ ...job, signal }, buildCommand, store, after)
  }

  // The others start once the main process has all its locks. It may then wait for a migration without holding up a
  // second one.
  const main = start(() => archiveCommand(job, { ...job.selection, excludeRows }), 0)
  const dumps = [
    main,
    ...groups.map((tables, at) => start(() => rowsCommand(job, toPatterns(tables)), at + 1, main.archive)),
  ]
  const archives = dumps.map(({ archive }) => archive)
  const merged = Promise.all(archives).then((all) =>
    addDataEntries([...all.map(({ contents }) => contents), ...(skipper?.contents ?? [])]),
  )
  merged.catch(() => {})

  const skipping = createRelease()
  const release = async (shouldStore: boolean) =>
    void (await Promise.all([...dumps, skipping].map((dump) => dump.release(shouldStore))))
  const stop = () => {
    failed.abort()
    return release(false)
  }
  const tasks = dumps.map((dump) => () => dump.finished.then(({ artifacts, stats }) => ({ artifacts, stats: [stats] })))
  if (skipper)
    tasks.push(async () => {
      await skipping.released
      const ids = (await merged).ids.slice(dumps.length).flatMap((added) => [...added.values()])
      return skipper.store({ ...job, signal }, ids)
    })
  return {
    release,
    async locked() {
      await main.archive
      const all = await withoutLockQueue(monitor, job.applicationName, Promise.all(archives))
      return [
        ...new Set(all.flatMap(({ entries }, number) => requirePlannedTables(entries, [...groups, skipped], number))),
      ]
    },
    finished: runAllOrStop(tasks, stop).then((results) => ({
      artifacts: results.flatMap(({ artifacts }) => artifacts),
      stats: results.flatMap(({ stats }) => stats).reduce(addTableStats),
    })),
  }
}

/**
 * Returns the OIDs of the tables that a process dumps. Throws unless each table of a group is defined in the main
 * archive, and has its rows in the archive of that group only.
 *
 * @param number - 0 for the main process, and otherwise the position of its group, from 1.
 */
function requirePlannedTables(entries: readonly TocEntry[], groups: readonly TableGroup[], number: number): number[] {
  const withRows = new Set(listTableOids(entries, ['TABLE DATA']))
  const defined = new Set(listTableOids(entries, ['TABLE']))
  const group = groups[number - 1]
  const isAsPlanned = group
    ? withRows.size === group.length && group.every(({ oid }) => withRows.has(oid))
    : groups.flat().every(({ oid }) => defined.has(oid) && !withRows.has(oid))
  if (!isAsPlanned)
    throw errors.unexpected('the pg_dump processes of a parallel dump have selected other tables than planned')
  return listTableOids(entries)
}

/**
 * Adds the rows of an additional archive to the statistics of the main archive. Sequence values count only in the main
 * archive.
 */
function addTableStats(main: DumpStats, added: DumpStats): DumpStats {
  const tables = { ...main.tables }
  for (const [name, table] of Object.entries(added.tables)) {
    // Partitions that are loaded through their parent are counted under its name.
    const { rows = 0, digest = '0'.repeat(16) } = tables[name] ?? {}
    tables[name] = { ...table, rows: rows + table.rows, digest: addRowDigests(digest, table.digest) }
  }
  const entries = [...main.entries, ...added.entries.filter(({ kind }) => kind === 'TABLE DATA')]
  return { ...main, tables, entries, bytes: main.bytes + added.bytes }
}
