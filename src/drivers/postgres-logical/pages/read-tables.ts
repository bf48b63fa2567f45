/** Reads the large tables of a backup in one or more page sessions, each of which stores one stream. */
import { errors } from '../../../core/errors.ts'
import type { Artifact, DumpBlock } from '../../../core/records/schemas.ts'
import { BLOCK_TABLE_DATA, parseCopyTarget, type TocEntry } from '../../../postgres/backup/dump-toc.ts'
import type { Client } from '../../../postgres/connection/client.ts'
import type { Column } from '../../../postgres/dump/columns.ts'
import { getSplitSizes } from '../../../postgres/dump-config.ts'
import type { DumpStats } from '../../../postgres/dump/measure-archive.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import { DATA_ROLE } from '../../../postgres/dump/split-archive.ts'
import { attachBlocks } from '../../../postgres/dump/store-archive.ts'
import { quoteIdentifier } from '../../../postgres/sql/quote.ts'
import { runAllOrStop } from '../../../util/concurrency/parallel.ts'
import { createJobPool } from '../../../util/concurrency/semaphore.ts'
import { type PagedTable, requireSameConditions } from './conditions.ts'
import { openPageSession, type PageSession, type UseMonitor } from './page-session.ts'
import type { WrittenTable } from './table-writer.ts'

/** How a full backup or a delta reads a large table. */
export interface TableStrategy {
  /** Names the stream of a session. Both the sessions and the `dumpCount` pg_dump processes are numbered from 0. */
  namePart(session: number, dumpCount: number): string
  /** A session reads its tables in ascending order of this number. */
  getOrder?(table: PagedTable): number
  /** Called for all tables before any of them is written. */
  prepare?(session: PageSession, table: PagedTable): Promise<void>
  /** @param id - The dump ID of the table's rows. */
  write(session: PageSession, table: PagedTable, id: number): Promise<WrittenTable>
}

/** The tables of one page session. */
export interface SessionPlan {
  tables: PagedTable[]
  /** If true, the session takes over the job of the main pg_dump, and reads rows only after that has ended. */
  followsDump: boolean
}

/** The rows of some tables, as part of an archive. */
export interface StoredRows {
  artifacts: Artifact[]
  stats: Pick<DumpStats, 'tables' | 'entries' | 'bytes'>
}

interface ArchiveContext {
  /** The entry of each table's rows in the stored archive, by the table's OID. */
  entries: ReadonlyMap<number, TocEntry>
  /** Resolves when the main pg_dump has ended. */
  dumpEnded: Promise<unknown>
  /** The number of pg_dump processes. */
  dumpCount: number
}

export type TableReaders = ReturnType<typeof startTableReaders>

/**
 * Opens the sessions. Call `lock`, `checkColumns` and `store`, in this order. Abort the job's signal after any failure.
 *
 * @param monitor - A session outside the snapshot. It must stay open until `store` has settled.
 */
export function startTableReaders(
  monitor: Client,
  job: DumpJob,
  plans: readonly SessionPlan[],
  strategy: TableStrategy,
) {
  const failed = new AbortController()
  const signal = AbortSignal.any([job.signal, failed.signal])
  const runAll = <T>(tasks: (() => Promise<T>)[]) => runAllOrStop(tasks, async () => failed.abort())
  const monitorPool = createJobPool(1, signal)
  const useMonitor: UseMonitor = (use) => monitorPool(() => use(monitor))

  const { getOrder = () => 0 } = strategy
  const ordered = plans.map((plan) => ({ ...plan, tables: plan.tables.toSorted((a, b) => getOrder(a) - getOrder(b)) }))
  const allTables = ordered.flatMap(({ tables }) => tables)
  const open = async (plan: SessionPlan) => ({
    ...plan,
    session: await openPageSession(useMonitor, { ...job, signal }),
  })
  const opened = runAll(ordered.map((plan) => () => open(plan)))
  opened.catch(() => {})
  const rowTypes = new Map<PagedTable, string[]>()

  return {
    /** The tables in the order of their streams. */
    tables: allTables,
    opened,

    /**
     * Locks the tables and sets their sizes. Call it after pg_dump has its locks.
     *
     * @throws SchemaChangedError if a lock is not available at once, or if a table has changed.
     */
    async lock(): Promise<void> {
      for (const { session, tables } of await opened) {
        const locked = await session.lock(tables.map(({ relation }) => relation))
        for (const [at, { pages, fields }] of locked.entries()) {
          const table = tables[at] as PagedTable
          table.pages = pages
          rowTypes.set(table, fields)
        }
      }
      await requireSameConditions(monitor, job, allTables)
    },

    /** @param columns - The columns of all dumped tables in the snapshot. */
    checkColumns(columns: readonly Column[]): void {
      const byTable = Map.groupBy(columns, ({ table }) => table)
      for (const [table, fields] of rowTypes) requireAllColumns(table, fields, byTable.get(table.relation.name) ?? [])
    },

    /** Stores the rows, and closes each session as soon as it has read its tables. */
    async store({ entries, dumpEnded, dumpCount }: ArchiveContext): Promise<StoredRows[]> {
      const sessions = await opened
      await runAll(
        sessions.map(({ session, tables }) => async () => {
          for (const table of tables) await strategy.prepare?.(session, table)
        }),
      )
      return runAll(
        sessions.map(({ session, tables, followsDump }, at) => async () => {
          if (followsDump) await dumpEnded
          const part = strategy.namePart(at, dumpCount)
          return storeStream(job, session, { part, tables, entries, write: strategy.write })
        }),
      )
    },
  }
}

/**
 * Throws unless the columns to read are the fields of the table's row type, without the generated columns. No
 * verification could notice a forgotten column, because the digest of the rows would lack it too.
 */
function requireAllColumns(
  { relation, columns }: PagedTable,
  fields: readonly string[],
  snapshot: readonly Column[],
): void {
  const quote = (name: string) => (name.startsWith('"') ? name : `"${name}"`)
  const generated = new Set(snapshot.filter(({ generated }) => generated).map(({ name }) => quote(name)))
  const expected = fields.map(quoteIdentifier).filter((name) => !generated.has(name))
  if (columns.map(quote).join() !== expected.join())
    throw errors.unexpected(
      `the columns to read from ${relation.name} are (${columns}), but the table has (${expected})`,
      {
        object: relation.name,
      },
    )
}

interface StreamPlan
  extends Pick<TableStrategy, 'write'>,
    Pick<SessionPlan, 'tables'>,
    Pick<ArchiveContext, 'entries'> {
  part: string
}

/** Stores the tables of one session one after the other, and closes the session. */
async function storeStream(
  { sink, config }: DumpJob,
  session: PageSession,
  { part, tables, entries, write }: StreamPlan,
): Promise<StoredRows> {
  const writer = sink.openChunked({ part, role: DATA_ROLE, required: true, segmentBytes: getSplitSizes(config).object })
  const ownEntries = tables.map(({ relation }) => entries.get(relation.oid) as TocEntry)
  const blocks: DumpBlock[] = []
  const measured: DumpStats['tables'] = {}
  try {
    await session.openOutput(writer)
    for (const [at, { id, copy }] of ownEntries.entries()) {
      const start = writer.position
      const { rows, digest } = await write(session, tables[at] as PagedTable, id)
      const { name, columns } = parseCopyTarget(copy)
      blocks.push([id, BLOCK_TABLE_DATA, writer.position - start])
      measured[name] = { rows, digest, columns }
    }
    await session.close()
  } catch (error) {
    await writer.abort(error)
    throw error
  }
  const artifacts = attachBlocks(await writer.end(), blocks)
  return { artifacts, stats: { tables: measured, entries: ownEntries, bytes: writer.position } }
}
