/**
 * Reads several large tables at once, because one pg_dump uses only one core of the server.
 *
 * The main pg_dump locks all tables and dumps everything except the rows of some large tables. Each page session and
 * each additional pg_dump locks and reads a group of those tables, from the same snapshot. Their entries are added to
 * the main table of contents, so the result is a single archive.
 */
import { errors } from '../../../core/errors.ts'
import type { Client } from '../../../postgres/connection/client.ts'
import { isBehindPooler } from '../../../postgres/connection/poolers.ts'
import { addDataEntries, createDataEntries, parseContents, type TocEntry } from '../../../postgres/backup/dump-toc.ts'
import { addRowDigests } from '../../../postgres/verify/row-digest.ts'
import { listRelations } from '../../../postgres/backup/table-selection.ts'
import type { Command } from '../../../util/process/command.ts'
import { runAllOrStop } from '../../../util/concurrency/parallel.ts'
import type { ProgramOutput } from '../../../util/process/read-output.ts'
import type { ArchiveReader } from '../../../postgres/dump/measure-archive.ts'
import type { PagedTable } from '../pages/conditions.ts'
import type { PagePlan } from '../pages/plan-pages.ts'
import { type SessionPlan, startTableReaders, type StoredRows, type TableReaders } from '../pages/read-tables.ts'
import {
  archiveCommand,
  createRelease,
  type DumpJob,
  isWorthThreads,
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

/** The tables whose rows the main pg_dump does not read. */
export interface TableDivision {
  groups: TableGroup[]
  sessions: SessionPlan[]
}

/** If there are page sessions, call `checkColumns` between `locked` and `release`. */
export type ParallelDump = RunningDump & Partial<Pick<TableReaders, 'checkColumns'>>

/** A large table. It has `paged` if a page session reads it. */
interface DividedTable {
  relation: SourceRelation
  bytes: number
  paged?: PagedTable
}

/**
 * Signals that a parallel dump failed before anything was stored, so that the backup can start over with one pg_dump.
 */
export class ParallelStartError extends Error {}

/**
 * Divides the large tables between up to `config.jobs` jobs, which read about the same amount. The first job is the main
 * pg_dump, followed by a page session. Every other job is either a pg_dump or a page session, so it has one connection.
 *
 * @param monitor - A session outside a transaction, because reading a table's size briefly locks the table.
 * @param paged - The tables that page sessions must read.
 */
export async function divideTables(
  monitor: Client,
  job: DumpJob,
  relations: readonly SourceRelation[],
  paged: readonly PagedTable[] = [],
): Promise<TableDivision> {
  // The free connections of a pool are unknown.
  const { jobs, minParallelBytes = MIN_PARALLEL_BYTES } = job.config
  if (jobs === 1 || !isWorthThreads(job) || isBehindPooler(job.connection))
    return { groups: [], sessions: paged.length > 0 ? [{ tables: [...paged], followsDump: true }] : [] }

  // Each job must have enough rows to repay its start.
  const { large, otherBytes } = await listDumpedTables(monitor, job, relations, paged)
  const pagedJobs = Math.floor(
    paged.reduce((sum, { bytes }) => sum + Math.min(bytes, minParallelBytes), 0) / minParallelBytes,
  )
  const usefulJobs = large.length + pagedJobs + (otherBytes >= minParallelBytes ? 1 : 0)
  const length = Math.max(1, Math.min(await countAllowedReaders(monitor, jobs), usefulJobs))
  const plans = Array.from({ length }, (_, number) => ({
    bytes: number === 0 ? otherBytes : 0,
    tables: [] as DividedTable[],
  }))

  // Each table, from the largest down, goes to the job with the least to read.
  const tables = [...large, ...paged.map((table) => ({ ...table, paged: table }))]
  for (const table of tables.sort((a, b) => b.bytes - a.bytes) as DividedTable[]) {
    const idlest = plans
      .filter(({ tables: [first = table] }, number) => number === 0 || !first.paged === !table.paged)
      .reduce((best, other) => (other.bytes < best.bytes ? other : best))
    idlest.bytes += table.bytes
    idlest.tables.push(table)
  }

  const groups = plans.slice(1).map(({ tables }) => tables.flatMap(({ relation, paged }) => (paged ? [] : relation)))
  const sessions = plans.map(({ tables }, number) => ({
    tables: tables.flatMap(({ paged }) => paged ?? []),
    followsDump: number === 0,
  }))
  return {
    groups: groups.filter(({ length }) => length > 0),
    sessions: sessions.filter(({ tables }) => tables.length > 0),
  }
}

/** Returns the tables that an additional pg_dump may read, and the size of all other tables that pg_dump reads. */
async function listDumpedTables(
  monitor: Client,
  { config: { minParallelBytes = MIN_PARALLEL_BYTES }, info }: DumpJob,
  relations: readonly SourceRelation[],
  paged: readonly PagedTable[],
) {
  const selected = relations.filter(
    (table) => table.kind === 'r' && isSelected(table) && !(info.replica && table.isUnlogged),
  )
  const byOid = new Map(selected.map((table) => [table.oid, table]))
  for (const { relation } of paged) byOid.delete(relation.oid)

  const large: DividedTable[] = []
  let otherBytes = 0
  for (const { oid, bytes } of await listRelations(monitor, {}, [...byOid.keys()])) {
    const relation = byOid.get(oid)
    // An extension decides which rows of its tables are dumped. An inexact pattern could also exclude the value of a
    // sequence.
    if (relation?.extension === null && hasExactPattern(relation) && bytes >= minParallelBytes)
      large.push({ relation, bytes })
    else otherBytes += bytes
  }
  return { large, otherBytes }
}

/**
 * Starts the pg_dump processes and the page sessions of the part `database`. Its `locked` rejects if a process has
 * selected other tables than planned, or if any session but the first has to wait for a lock.
 *
 * @param monitor - If there are page sessions, it must stay open until `finished` has settled.
 */
export function startParallelDump(
  monitor: Client,
  given: DumpJob,
  { groups, sessions }: TableDivision,
  { reading }: PagePlan,
): ParallelDump {
  const failed = new AbortController()
  const job = { ...given, signal: AbortSignal.any([given.signal, failed.signal]) }
  const readers = reading && startTableReaders(monitor, job, sessions, reading.strategy)
  const paged = readers?.tables.map(({ relation }) => relation) ?? []

  const toPatterns = (tables: TableGroup) => tables.map(({ pattern }) => pattern)
  const excludeRows = [...(job.selection?.excludeRows ?? []), ...toPatterns([...groups.flat(), ...paged])]
  const start = (buildCommand: () => Promise<Command>, number: number, after?: Promise<unknown>) => {
    const store = async (archive: ArchiveReader, output: ProgramOutput): Promise<StoredArchive> => {
      const { contents, ids } = await merged
      const stream = { number, mapId: (id: number) => ids[number]?.get(id) ?? id }
      return storeArchive(archive, { ...selectStoreOptions(job, output), contents, stream })
    }
    return startArchiveDump(job, buildCommand, store, after)
  }

  // A thread tests the mode of a pooler with a second connection, which the pool may lack once pg_dump runs.
  const isPooled = isBehindPooler(job.connection)
  const main = start(
    () => archiveCommand(job, { ...job.selection, excludeRows }),
    0,
    isPooled ? readers?.opened : undefined,
  )

  // The others start once the main process has all its locks. It may then wait for a migration without holding up a
  // second one.
  const dumps = [
    main,
    ...groups.map((tables, at) => start(() => rowsCommand(job, toPatterns(tables)), at + 1, main.archive)),
  ]
  const archives = dumps.map(({ archive }) => archive)
  const merged = Promise.all(archives).then((all) => mergeContents(all, readers?.tables ?? []))
  merged.catch(() => {})

  const pagedRelease = createRelease()
  const release = async (shouldStore: boolean) =>
    void (await Promise.all([...dumps, pagedRelease].map((dump) => dump.release(shouldStore))))
  const stop = () => {
    failed.abort()
    return release(false)
  }
  const storePaged = async (): Promise<StoredRows[]> => {
    await pagedRelease.released
    const { pagedEntries: entries } = await merged
    return readers?.store({ entries, dumpEnded: main.ended, dumpCount: dumps.length }) ?? []
  }
  const tasks = [() => main.finished, storePaged, ...dumps.slice(1).map((dump) => () => dump.finished)] as const

  return {
    release,
    async locked() {
      await main.archive
      const all = await withoutLockQueue(monitor, job.applicationName, Promise.all(archives))
      const tables = all.flatMap(({ entries }, number) => requirePlannedTables(entries, [...groups, paged], number))
      await readers?.lock()
      return [...new Set(tables)]
    },
    checkColumns: readers?.checkColumns,
    // The streams must have the order of the table of contents.
    finished: runAllOrStop(tasks, stop).then(([first, pagedRows, ...others]) =>
      [...others, ...pagedRows].reduce(addRows, first),
    ),
  }
}

/**
 * Returns the table of contents of the whole backup. `ids` is as in `addDataEntries`, and `pagedEntries` has the entry
 * for the rows of each table in `paged`, by the table's OID.
 */
function mergeContents(archives: readonly ArchiveReader[], paged: readonly PagedTable[]) {
  const all = archives.map(({ contents }) => contents)
  const tables = paged.map(({ relation, columns }) => ({ oid: relation.oid, columns }))
  const added = createDataEntries(all[0] as Buffer, tables)
  const { contents, ids } = addDataEntries([...all, added])
  const entries = parseContents(added).map((entry) => ({ ...entry, id: ids.at(-1)?.get(entry.id) as number }))
  return { contents, ids, pagedEntries: new Map(entries.map((entry) => [entry.oid, entry])) }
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

/** Adds the rows of another stream to the main archive. Sequence values count only in the main archive. */
function addRows({ artifacts, stats: main }: StoredArchive, { stats: added, ...stream }: StoredRows): StoredArchive {
  const tables = { ...main.tables }
  for (const [name, table] of Object.entries(added.tables)) {
    // Partitions that are loaded through their parent are counted under its name.
    const { rows = 0, digest = '0'.repeat(16) } = tables[name] ?? {}
    tables[name] = { ...table, rows: rows + table.rows, digest: addRowDigests(digest, table.digest) }
  }
  const entries = [...main.entries, ...added.entries.filter(({ kind }) => kind === 'TABLE DATA')]
  return {
    artifacts: [...artifacts, ...stream.artifacts],
    stats: { ...main, tables, entries, bytes: main.bytes + added.bytes },
  }
}
