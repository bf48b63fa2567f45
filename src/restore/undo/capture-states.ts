/**
 * Dumps some tables just before a commit and just after it. The two dumps differ by exactly that transaction. They have
 * all definitions, but only the rows that a repair needs, so they are kept in a temporary repository.
 */
import { basename } from 'node:path'
import type { UndoCandidate } from '../../contract/undo.ts'
import type { ReplayPlan } from '../../contract/wal-recovery.ts'
import { errors, hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { CommitReplayRequest } from '../../driver-kit/capabilities.ts'
import { createMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { readTableFiles } from '../../postgres/backup/table-files.ts'
import { withDatabase } from '../../postgres/connection/conninfo.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import { withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { chooseRecoveryPoint, listChoiceWarnings } from '../choose-point.ts'
import { isOfCluster } from '../history/recovery-history.ts'
import { openSourceRepositories } from '../source-repositories.ts'
import { listReferencingTables } from '../tables/related-tables.ts'
import { findTable } from '../tables/table-info.ts'
import { dumpDatabase, openPoint, type ReplayJob, type StoredPoint, withBaseBackup } from '../wal/dump-from-wal.ts'
import { openTemporaryRepository } from '../wal/temporary-repository.ts'
import type { WalTransaction } from './read-transactions.ts'
import type { MistakeSearch } from './search-wal.ts'
import { listRenames, renameTables, type TableRename } from './renamed-tables.ts'
import { listTableParts } from './searched-tables.ts'
import { type ChangedTable, hasHiddenUpdates, saveUpdatedRows } from './updated-rows.ts'
import { listUnsafeExtensionTables } from '../wal/extension-tables.ts'
import { formatShortList } from '../../core/format.ts'

/** The states around one commit. Table names are normalized by `unquoteKeywords`. */
export interface CommitStates {
  /** The IDs of the two dumps. */
  before: string
  after: string
  /** The requested names that matched no logged table before the commit. */
  unknown: string[]
  /** The tables that refer to the requested ones. A table that the transaction has not changed is dumped empty. */
  related: string[]
  /** The further tables in which it deleted or updated rows. */
  others: string[]
  /** The names of the files of `saveUpdatedRows`, by table. */
  updatedRows: Record<string, string>
  warnings: Warning[]
}

/** The tables and the commit to capture. `into` is the directory of an empty temporary repository. */
interface CaptureRequest {
  found: MistakeSearch
  candidate: UndoCandidate
  tables: readonly string[]
  withRelated: boolean
  into: string
}

const PARTIAL_WARNING =
  'The transaction may have begun before the searched WAL. If it changed keys, or updated a table without a key, such rows can come back as duplicates'

/** Replays the server in `job.dir`, dumps both states, and removes the server. */
export async function captureStates(job: ReplayJob, request: CaptureRequest): Promise<CommitStates> {
  const { history, window, database: oid, repository } = request.found
  const { source, walSource = '', bases, points } = history
  const { lsn, time } = request.candidate
  const { timeline } = window
  const among = bases.flatMap((base) => (isOfCluster(base, window.systemId) ? base.id : []))
  const chosen = await chooseRecoveryPoint(openSourceRepositories(job, walSource, { host: job.host, repository }), {
    target: { lsn, timeline },
    among,
  })
  const base = { source: walSource, id: chosen.id, repository: chosen.repository ?? repository }
  const dumpId = findNewestPoint(points)?.id
  const dump =
    dumpId === undefined
      ? undefined
      : await openPoint(job, { source, id: dumpId, repository }).catch(ignoreErrorCodes('NOT_FOUND'))
  const plan = {
    source,
    oid,
    base,
    timeline,
    time,
    stopTime: time,
    dumpId: repository === undefined ? dumpId : undefined,
  }

  return withBaseBackup(job, base, async (stored, driver) => {
    const replay = async (onlyDatabase: CommitReplayRequest['onlyDatabase']) => {
      const { signal, onProgress, dir } = job
      await createMarkedDir(dir)
      await job.onCreated?.()
      const { states, ...readers } = await createStateReaders(job, request, plan, stored)
      const commit = { ...stored, ...readers, signal, onProgress, dir, lsn, timeline, onlyDatabase }
      await driver.pointInTime?.replayCommit?.(commit).finally(() => driver.destroy({ dir }))
      return {
        ...states,
        warnings: [
          ...states.warnings,
          ...listChoiceWarnings(chosen),
          ...toWarnings('not-checked', request.candidate.isPartial && PARTIAL_WARNING),
        ],
      }
    }

    // Without the other databases, a replay fails if `full_page_writes` was off, or if one was cloned during the backup.
    const bytes = dump ? readRecordedSource(dump.manifest).database.bytes : stored.manifest.sizeBytes
    return replay({ oid, bytes }).catch((error: unknown) => {
      if (job.signal.aborted || !hasErrorCode(error, 'INTEGRITY', 'PROCESS_FAILED', 'SOURCE_UNREACHABLE')) throw error
      return replay(undefined)
    })
  })
}

const HAS_LOCKS_SQL = `select exists (select from pg_locks l where l.database = $1 and l.mode = 'AccessExclusiveLock')`

/** Returns the callbacks of a replay, which fill in `states`. */
async function createStateReaders(job: ReplayJob, request: CaptureRequest, plan: ReplayPlan, base: StoredPoint) {
  const { found, candidate, into: dir } = request
  const transaction = (await found.listTransactions(candidate)).at(-1) as WalTransaction
  const repository = await openTemporaryRepository(dir)
  const states: CommitStates = {
    before: '',
    after: '',
    unknown: [],
    related: [],
    others: [],
    updatedRows: {},
    warnings: [],
  }
  let name = ''
  let dumped: string[] = []
  let renames: TableRename[] = []

  const withSession = <T>(server: string, use: (client: Client) => Promise<T>) =>
    withRestoredSession(withDatabase(server, name), job.signal, use)
  const dump = async (connection: string) => {
    const rowsOf = listTableParts(await withSession(connection, readTableFiles), dumped).map(({ oid }) => oid)
    const server = { connection, base, endsAtDrop: false }
    const saved = await repository.save({ source: plan.source, driver: 'postgres-logical' }, job, (id, sink) =>
      dumpDatabase(job, server, { ...plan, name }, { id, sink, attempt: 1, rowsOf }),
    )
    return saved.manifest
  }

  const readBefore: CommitReplayRequest['readBefore'] = async (paused, promoteCopy) => {
    const ask = <T>(sql: string) =>
      withRestoredSession(paused, job.signal, (restored) => queryValue<T>(restored, sql, plan.oid))
    name = await ask<string>('select d.datname::text from pg_database d where d.oid = $1')
    if (!name)
      throw errors.notFound(`The server had no database ${plan.source} at ${plan.time}`, { object: plan.source })

    // pg_dump would wait for ever for a table that DDL has locked, and a paused instance cannot change the catalog.
    let copy = (await ask<boolean>(HAS_LOCKS_SQL)) ? await promoteCopy() : undefined
    const files = await withSession(copy ?? paused, readTableFiles)
    renames = listRenames(files, found.liveTables, request.tables, (file) => hasChangedFile(transaction, file))
    const unsafe = await withSession(copy ?? paused, listUnsafeExtensionTables)
    if (renames.length + unsafe.length > 0) copy ??= await promoteCopy()
    if (copy) await withSession(copy, (client) => renameTables(client, renames))

    const { needed, related, ...names } = await withSession(copy ?? paused, (client) =>
      selectTables(client, request, transaction),
    )
    dumped = needed.map(({ table }) => table.name)
    states.warnings = await withSession(copy ?? paused, (client) => warnOfUnloggedParts(client, plan.source, needed))
    for (const changed of needed.filter((table) => hasHiddenUpdates(transaction, table))) {
      copy ??= await promoteCopy()
      // Only a truncation loses the rows of the file that it removes.
      const isEmptied = candidate.ddl === 'truncated' || candidate.ddl === 'dropped'
      const search = {
        reader: found.reader,
        transaction: isEmptied ? transaction : { ...transaction, removed: [] },
        dir,
      }
      const path = await withSession(copy, (client) => saveUpdatedRows(client, search, changed))
      states.updatedRows[unquoteKeywords(changed.table.name)] = basename(path)
    }

    // The settings of the source may exclude a table.
    const { id, content } = await dump(copy ?? paused)
    const described = { ...content?.columns, ...content?.tables, ...content?.partitionParents }
    const defined = new Set(Object.keys(described).map(unquoteKeywords))
    Object.assign(states, names, {
      before: id,
      related: related.filter((table) => defined.has(unquoteKeywords(table))),
    })
  }
  const readAfter = async (connection: string) => {
    await withSession(connection, (client) => renameTables(client, renames))
    states.after = (await dump(connection)).id
  }
  return { states, readBefore, readAfter }
}

/** Returns a warning if some of the tables have unlogged partitions or children, which are empty after a replay. */
async function warnOfUnloggedParts(before: Client, source: string, tables: readonly ChangedTable[]) {
  const sql = `select oid::regclass::text from pg_class where oid = any($1::regclass[]) and relpersistence = 'u' order by 1`
  const parts = await queryColumn(
    before,
    sql,
    tables.flatMap(({ table }) => table.tree),
  )
  const message = `The WAL has no rows of unlogged tables, so no row of ${formatShortList(parts)} comes back. To get them, restore the table from a dump of before the mistake: holdfast point list ${source}`
  return toWarnings('not-restored', parts.length > 0 ? message : undefined)
}

const hasChangedFile = ({ files, removed }: WalTransaction, file: number): boolean =>
  files.has(file) || removed.some((old) => old.file === file)

/** Finds the tables whose rows are needed: the requested tables, and changed tables that refer to them. */
async function selectTables(before: Client, { tables, withRelated }: CaptureRequest, transaction: WalTransaction) {
  const files = await readTableFiles(before)
  const isChanged = (file: number) => hasChangedFile(transaction, file)
  const describe = async (typed: string): Promise<ChangedTable | undefined> => {
    const table = await findTable(before, typed)
    if (!table || !files[table.name]) return undefined
    return { table, oids: new Map(listTableParts(files, [table.name]).map(({ file, oid }) => [file, oid])) }
  }

  const requested = await Array.fromAsync(tables, describe)
  const referring = withRelated ? await listReferencingTables(before, tables) : []
  const related = (await Array.fromAsync(referring, describe)).filter((table) => table !== undefined)
  const needed = [
    ...requested.filter((table) => table !== undefined),
    ...related.filter(({ oids }) => transaction.isPartial || [...oids.keys()].some(isChanged)),
  ]
  return {
    needed,
    unknown: tables.filter((_, index) => !requested[index]),
    related: related.map(({ table }) => table.name),
    others: Object.entries(files).flatMap(([name, [, file]]) =>
      isChanged(file) && !needed.some(({ oids }) => oids.has(file)) ? name : [],
    ),
  }
}
