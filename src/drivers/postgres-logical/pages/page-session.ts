/**
 * Reads large tables in the backup's snapshot, without harm to the application.
 *
 * Unlike the COPY of pg_dump, a query is planned. The planner locks the table's indexes, and evaluates their
 * expressions. This session therefore never waits for a lock, abandons a query if another session waits for one of
 * those index locks, and checks for user-defined code before each query.
 */
import { on } from 'node:events'
import { MessageChannel, Worker } from 'node:worker_threads'
import { errors, HoldfastError } from '../../../core/errors.ts'
import { recoveryConflictError } from '../../../postgres/backup/snapshot-readers.ts'
import {
  type Client,
  describeConnection,
  formatConnection,
  parseConnection,
  prepareThreadConnection,
  queryColumn,
} from '../../../postgres/connection/client.ts'
import { DUMP_TEXT_SETTINGS, type DumpJob, isWorthThreads, listDumpSettings } from '../../../postgres/dump/pg-dump.ts'
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { isSafeToQuery } from '../../../postgres/privileges/user-code.ts'
import { quoteLiteral } from '../../../postgres/sql/quote.ts'
import { receiveChunks } from '../../../repository/delta/chunk-port.ts'
import type { ChunkWriter } from '../../../repository/delta/chunk-writer.ts'
import { watchWhile } from '../../../util/concurrency/wait.ts'
import { asPolling, noteProgress, watchRequest } from '../../../util/concurrency/watchdog.ts'
import { translateReadError } from '../dump/pg-dump-errors.ts'
import { lockWithoutWaiting } from '../dump/table-locks.ts'
import {
  type CopyStatement,
  type ReaderCommands,
  type ReaderFailure,
  type ReaderMessage,
  type ReaderRequest,
  serveTableReader,
} from './table-reader.ts'
import type { TableLayout, WrittenTable } from './table-writer.ts'

/** The reason for reading a table whole if the planner could run its owner's code. */
export const USER_CODE_REASON = 'a query could run user-defined code'

/**
 * Signals that a query was refused or has failed. The session remains usable, and the message is the reason for reading
 * the table whole.
 */
export class PageQueryError extends Error {}

/**
 * A SELECT on one table. Only a sequential scan has a buffer ring; a scan of TID ranges evicts one cached page for each
 * page that it reads.
 */
export interface PageQuery {
  sql: string
  scan: 'sequential' | 'ranges'
}

/** A table, and the columns that pg_dump would read, quoted for SQL. */
export interface TableColumns {
  relation: SourceRelation
  columns: readonly string[]
}

/** Runs `use` with a session outside the snapshot, which several page sessions share. */
export type UseMonitor = <T>(use: (monitor: Client) => Promise<T>) => Promise<T>

const PLANNER_SETTINGS = {
  // One process reads the table itself, in physical order.
  ...{ synchronize_seqscans: 'off', max_parallel_workers_per_gather: '0', enable_memoize: 'off', jit: 'off' },
  ...{ enable_indexscan: 'off', enable_indexonlyscan: 'off', enable_bitmapscan: 'off', enable_tidscan: 'on' },
  // The groups of a scan fit in memory, so the server writes no temporary files. See `MAX_TABLE_RANGES`.
  ...{ enable_sort: 'off', enable_hashagg: 'on', work_mem: '128MB', hash_mem_multiplier: '1' },
}

/** Like pg_dump, the session refuses to read a view or a foreign table, if the server has this setting. */
const TABLES_ONLY_SQL = `select set_config(name, 'view, foreign-table', true) from pg_settings where name = 'restrict_nonsystem_relation_kind'`

const SESSION_FACTS_SQL = `select pg_backend_pid(), pg_snapshot_xmin(pg_current_snapshot())::text,
  (select setting::int from pg_settings where name = 'shared_buffers')`

/** Cancels the query of the session `$1` if another session waits for one of its index locks. */
const YIELD_INDEXES_SQL = `select pg_cancel_backend($1) where exists (select from pg_locks l join pg_index i on i.indexrelid = l.relation
  where not l.granted and i.indrelid = $2 and $1 = any(pg_blocking_pids(l.pid)))`
const YIELD_INTERVAL_MS = 250

const LOCK_NOT_AVAILABLE = '55P03'
/** A standby has cancelled the query to replay WAL. */
const RECOVERY_CONFLICT = '40001'

export type PageSession = Awaited<ReturnType<typeof openPageSession>>

/**
 * Opens the session, which has no locks yet. It ends with `close`, or when the job's signal is aborted.
 *
 * @param useMonitor - The planner uses the current catalog, which the snapshot does not show.
 */
export async function openPageSession(useMonitor: UseMonitor, job: DumpJob) {
  const { connection, applicationName, snapshot = '', config, info } = job
  const reader = startReader(job)
  const { call } = reader
  const named = formatConnection(parseConnection(connection), { application_name: applicationName })
  await call('open', await prepareThreadConnection(named), snapshot)

  const settings = Object.entries({ ...listDumpSettings(info), ...DUMP_TEXT_SETTINGS, ...PLANNER_SETTINGS })
  const setup = [...settings.map(([name, value]) => `set local ${name} = '${value}'`), TABLES_ONLY_SQL]
  const results = await call('query', [...setup, SESSION_FACTS_SQL].join('; '))
  const [pid, horizon, cachePages] = (results.at(-1)?.rows[0] ?? []) as [number, string, number]
  const toCopy = (source: string) => `copy ${source} to stdout (encoding ${quoteLiteral(info.encoding)})`

  /**
   * After a savepoint, a standby resolves a conflict by ending the session. It cannot say so while the session is waiting
   * to send rows.
   */
  async function explainFailure(error: ReaderError, { name }: SourceRelation): Promise<Error> {
    const isServerUp = () => useMonitor((monitor) => monitor.query('select')).then(Boolean, () => false)
    if (!info.replica || error.code !== undefined || !(await isServerUp()))
      return translateReadError(error, name, connection)
    return recoveryConflictError(
      connection,
      `the standby has closed the session for ${name}, probably to replay WAL`,
      error,
    )
  }

  /** @throws PageQueryError if the query could run user-defined code, or if the server reports an error. */
  async function runQuery<T>(
    relation: SourceRelation,
    { sql, scan }: PageQuery,
    run: (statement: CopyStatement) => Promise<T>,
  ): Promise<T> {
    if (!(await useMonitor((monitor) => isSafeToQuery(monitor, relation.oid))))
      throw new PageQueryError(USER_CODE_REASON)

    let hasYielded = false
    const yieldIndexes = async () => {
      const cancel = (monitor: Client) => queryColumn(monitor, YIELD_INDEXES_SQL, pid, relation.oid)
      if ((await asPolling(() => useMonitor(cancel))).length === 0) return
      hasYielded = true
      reader.giveWay()
    }
    const statement = { text: toCopy(`(${sql})`), settings: `set local enable_seqscan = ${scan === 'sequential'}` }
    return watchWhile(run(statement), YIELD_INTERVAL_MS, yieldIndexes).catch(async (error: unknown) => {
      if (!(error instanceof ReaderError)) throw error
      if (!error.isRolledBack || error.code === RECOVERY_CONFLICT) throw await explainFailure(error, relation)
      const isIndexLocked = hasYielded || error.code === LOCK_NOT_AVAILABLE
      throw new PageQueryError(
        isIndexLocked ? 'another session needed one of its indexes' : `a query failed: ${error.message}`,
      )
    })
  }

  /** Reads all rows in the same way as pg_dump, without planning. */
  async function copyTable({ relation, columns }: TableColumns): Promise<void> {
    // Long values need the lock of the TOAST index, for which pg_dump would wait too.
    const settings = `set local lock_timeout = ${config.lockWaitMs ?? 60_000}`
    await call('writeCopied', { text: toCopy(`${relation.name} (${columns})`), settings }).catch(
      async (error: unknown) => {
        throw error instanceof ReaderError ? await explainFailure(error, relation) : error
      },
    )
  }

  return {
    /** The oldest transaction that is still running for the snapshot, as an `xid8`. */
    horizon,
    /** The size of the server's buffer cache, in pages. */
    cachePages,
    lock: (tables: readonly SourceRelation[]) => lockTables(call, tables),
    /** Returns a short output in ASCII. Like `digestRows`, it throws `PageQueryError` if the query is refused or fails. */
    readText: (relation: SourceRelation, query: PageQuery) =>
      runQuery(relation, query, (statement) => call('readText', statement)),
    digestRows: (relation: SourceRelation, query: PageQuery) =>
      runQuery(relation, query, (statement) => call('digestRows', statement)),
    /** Makes `writeTable` write to `writer`. */
    openOutput: reader.openOutput,

    /**
     * Writes the COPY text of a locked table.
     *
     * @param queries - Queries of `selectRows`; none if no page has to be read. If they are undefined, refused or fail,
     *   the table is read with COPY. `failure` then has the reason.
     */
    async writeTable(
      table: TableColumns,
      layout: TableLayout,
      queries: readonly PageQuery[] | undefined,
    ): Promise<WrittenTable & { failure?: string }> {
      await call('beginTable', layout)
      let failure: string | undefined
      try {
        for (const query of queries ?? [])
          await runQuery(table.relation, query, (statement) => call('writeSelected', statement))
      } catch (error) {
        if (!(error instanceof PageQueryError)) throw error
        failure = error.message
      }
      if (!queries || failure !== undefined) await copyTable(table)
      return { ...(await call('endTable')), failure }
    },
    close: () => call('close').finally(reader.stop),
  }
}

type CommandResult<Name extends keyof ReaderCommands> = Awaited<ReturnType<ReaderCommands[Name]>>
type CallReader = ReturnType<typeof startReader>['call']

/**
 * Locks the tables. Call it after pg_dump has its locks, so that pg_dump never queues behind a statement that waits for
 * this session.
 *
 * @returns For each table, its number of pages, and the fields of its row type as the server expands them.
 * @throws SchemaChangedError if another session has or awaits a conflicting lock.
 */
async function lockTables(call: CallReader, tables: readonly SourceRelation[]) {
  const names = tables.map(({ name }) => name)
  await lockWithoutWaiting({ query: (text) => call('query', text) }, names)

  // Every later statement is rolled back to the savepoint, which keeps only the locks of the tables.
  const sizesSql = `select (pg_relation_size(t.oid) / current_setting('block_size')::int)::float8
    from unnest('{${tables.map(({ oid }) => oid)}}'::oid[]) with ordinality t (oid, at) order by t.at`
  const statements = [sizesSql, ...names.map((name) => `select (null::${name}).* limit 0`), 'savepoint pages']
  const [sizes, ...types] = await call('query', statements.join('; '))
  return tables.map((_, at) => ({ pages: sizes?.rows[at]?.[0] as number, fields: types[at]?.names ?? [] }))
}

/** An error of the server or of the connection. */
class ReaderError extends Error {
  readonly code: string | undefined
  readonly isRolledBack: boolean

  constructor({ message, code, isRolledBack }: ReaderFailure) {
    super(message)
    this.code = code
    this.isRolledBack = isRolledBack
  }
}

const PROGRAM = new URL('./table-reader-program.ts', import.meta.url)

/** Starts a `TableReader`, in a thread if the database is large. */
function startReader(job: DumpJob) {
  const { signal } = job
  signal.throwIfAborted()
  const { port1: port, port2: readerPort } = new MessageChannel()
  const messages = on(port, 'message', { close: ['close'] }) as AsyncIterator<[ReaderMessage]>
  const send = (request: ReaderRequest) => port.postMessage(request)
  let writer: ChunkWriter
  let crash: unknown

  const thread = isWorthThreads(job)
    ? new Worker(PROGRAM, { workerData: readerPort, transferList: [readerPort], execArgv: [] })
    : void serveTableReader(readerPort)
  thread?.on('error', (error) => {
    crash = error
  })
  const stop = async () => {
    signal.removeEventListener('abort', stop)
    port.close()
    await thread?.terminate()
  }
  signal.addEventListener('abort', stop)

  /** Runs a command, and meanwhile passes its chunks to the writer. */
  async function run<Name extends keyof ReaderCommands>(
    name: Name,
    ...args: Parameters<ReaderCommands[Name]>
  ): Promise<CommandResult<Name>> {
    send({ kind: 'call', name, args })
    for (let next = await messages.next(); !next.done && !signal.aborted; next = await messages.next()) {
      const [message] = next.value
      noteProgress()
      if (message.kind === 'chunks') await receiveChunks(writer, message, port)
      if (message.kind === 'result') return message.value as CommandResult<Name>
      if (message.kind !== 'failure') continue
      const { failure } = message
      throw failure.holdfast
        ? new HoldfastError(failure.holdfast.code, failure.message, failure.holdfast)
        : new ReaderError(failure)
    }
    if (signal.aborted) throw errors.cancelled('Reading the large tables was cancelled', { cause: signal.reason })
    throw errors.processFailed('The thread that reads the large tables has ended early', {
      object: 'COPY',
      cause: crash,
    })
  }

  const label = `the reader of the large tables of ${describeConnection(job.connection)}`
  const call: typeof run = (name, ...args) => watchRequest({ label }, run(name, ...args))

  return {
    call,
    stop,
    giveWay: () => send({ kind: 'give-way' }),
    openOutput(output: ChunkWriter): Promise<void> {
      writer = output
      // The main thread must not be busy with compression.
      return call('openOutput', { ...output.settings, ...(!thread && { compressionLevel: undefined }) })
    },
  }
}
