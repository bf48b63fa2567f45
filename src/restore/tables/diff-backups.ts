/**
 * Compares a table in a dump with a later dump or with the live table, as streams of COPY text. Only the differing rows
 * are loaded. The warm standby uses the same comparison.
 */
import { mkdir, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { to as copyTo } from 'pg-copy-streams'
import { HoldfastError, hasErrorCode } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { splitNames, unquoteKeywords } from '../../core/sql-lexer.ts'
import type { RowFilter } from '../../driver-kit/job.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import {
  listUnsharedRanges,
  openStoredRows,
  type ReadablePoint,
  type TableRange,
} from '../../postgres/dump/stored-rows.ts'
import { readEntries } from '../../postgres/load/plan-load.ts'
import { parseCopyTarget } from '../../postgres/backup/dump-toc.ts'
import { LARGE_OBJECT_COLUMNS_SQL } from '../../postgres/restore/column-types.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { generateTempName, withLiveSession } from '../../postgres/restore/restore-sessions.ts'
import { copyIntoRestored } from '../../postgres/restore/write-restored.ts'
import { quoteLiteral } from '../../postgres/sql/quote.ts'
import { quoteWords } from '../../postgres/sql/sql-text.ts'
import {
  diffRows,
  explainsChange,
  type RowFile,
  readRowFiles,
  subtractRows,
  type TableDifference,
} from '../../postgres/dump/diff-rows.ts'
import { hasInheritance } from './choose-strategy.ts'
import { analyzeTempTable, createTempTable, saveRows } from './row-files.ts'
import type { TableRestoreScope } from './select-rows.ts'
import { findTable, type TableInfo } from './table-info.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'

type LiveAccess = Pick<TableRestoreScope, 'live' | 'signal'>

const formatCopyOptions = (manifest: Manifest): string =>
  `(encoding ${quoteLiteral(readRecordedSource(manifest).database.encoding)})`

/** Another server may have keywords that the source's version did not quote. */
export const quoteNames = (sql: string): string => quoteWords(sql, () => true)

/** Runs `use` with a session on the live database that prints rows as pg_dump does. */
const withDumpSession = async <T>({ live, signal }: LiveAccess, use: (client: Client) => Promise<T>): Promise<T> =>
  withLiveSession(await live(), signal, (client) => client.query('reset lc_monetary').then(() => use(client)))

/**
 * Creates a filter that leaves out the rows that the live tables have with the same values. A table keeps all rows if
 * its live table cannot be read, or cannot take the missing rows.
 *
 * @param tables - The names of the restored tables. `allowsNoKey` is as for `planTableRestore`. With
 *   `hasCondition`, a table that refers to large objects keeps all rows, because the condition also selects its objects.
 */
export function createLiveRowFilter(
  access: LiveAccess,
  manifest: Manifest,
  tables: readonly { name: string; allowsNoKey: boolean; hasCondition?: boolean }[],
): RowFilter {
  const listMergeable = async (client: Client) => {
    const members = await Array.fromAsync(tables, async ({ name, allowsNoKey, hasCondition }) => {
      const table = await findTable(client, name)
      if (table && hasCondition && (await queryColumn(client, LARGE_OBJECT_COLUMNS_SQL, [table.name])).length > 0)
        return []
      const isFit = table?.rules.length === 0 && (table.keys.length > 0 || (allowsNoKey && !hasInheritance(table)))
      return isFit ? table.tree.map(unquoteKeywords) : []
    })
    return members.flat()
  }
  let mergeable: Promise<string[]> | undefined

  return async ({ name, columns, ...text }) => {
    // An unreachable server is tried only once.
    mergeable ??= withDumpSession(access, listMergeable).catch(() => [])
    if (!(await mergeable).includes(unquoteKeywords(name))) return undefined
    const sql = `copy ${quoteNames(`${name} (${columns})`)} to stdout ${formatCopyOptions(manifest)}`
    return withDumpSession(access, (client) => subtractRows(text, client.query(copyTo(sql)))).catch(
      (error: unknown) => {
        const isOfRepository = error instanceof HoldfastError && !hasErrorCode(error, 'SOURCE_UNREACHABLE')
        if (isOfRepository || access.signal.aborted) throw error
        return undefined
      },
    )
  }
}

/**
 * Opens the rows of a dump. Returns a function that selects those of a table and its parts (`TableInfo.tree`), including
 * the rows of partitions that no longer exist.
 */
export async function openDumpedTables(point: ReadablePoint) {
  const entries = await readEntries(point)
  const stored = await openStoredRows(point, entries)
  const { partitionParents = {}, tables = {} } = point.manifest.content ?? {}
  const targets = entries.flatMap(({ kind, copy }) => (kind === 'TABLE DATA' ? parseCopyTarget(copy) : []))

  return (tree: readonly string[]) => {
    const members = new Set(tree.map(unquoteKeywords))
    const isMember = (name?: string): boolean =>
      name !== undefined && (members.has(unquoteKeywords(name)) || isMember(partitionParents[name]))
    const columns = new Map(targets.flatMap(({ name, columns }) => (isMember(name) ? [[name, columns]] : [])))
    const blocks = stored.blocks.filter(({ table }) => columns.has(table))
    return { ...stored, blocks, columns, digests: tables, format: formatCopyOptions(point.manifest) }
  }
}

/** The rows of one table in a dump. `columns` has the column list of each part, and `format` the options of COPY. */
export type DumpedTable = ReturnType<Awaited<ReturnType<typeof openDumpedTables>>>

/** Copies a live table to files, in one snapshot, because the comparison reads it twice. */
const dumpLiveTable = (access: LiveAccess, { name }: TableInfo, format: string, dir: string) =>
  withDumpSession(access, async (live) => {
    await live.query('begin isolation level repeatable read read only')
    const { tree = [], columns = [] } = (await findTable(live, name)) ?? {}
    const list = columns.flatMap((column) => (column.isGenerated ? [] : column.name)).join(', ')
    const sql = `select oid::regclass::text from pg_class where oid = any($1::regclass[]) and relkind = 'r'`
    const blocks: (TableRange & { path: string })[] = []
    for (const [id, table] of (await queryColumn(live, sql, tree)).entries()) {
      const path = await saveRows(live, `${table} (${list})`, dir, format)
      const { size } = await stat(path)
      if (size > 0) blocks.push({ table, id, path, start: 0, end: size })
    }
    return { blocks, format, columns: new Map(tree.map((table) => [table, list])), read: () => readRowFiles(blocks) }
  })

const NO_ROWS = { rows: 0, digest: '0'.repeat(16) }

/** Compares only the ranges that two dumps do not share, unless the digests show that a range began inside a row. */
async function diffDumps(dumps: [DumpedTable, DumpedTable], dir: string) {
  const [before, after] = dumps
  const tables = new Set([...before.columns.keys(), ...after.columns.keys()])
  const explains = (table: string, difference?: TableDifference) =>
    dumps.every(({ columns, digests }) => !columns.has(table) || digests[table]?.digest) &&
    explainsChange(before.digests[table] ?? NO_ROWS, after.digests[table] ?? NO_ROWS, difference)
  for (const table of tables) if (explains(table)) tables.delete(table)
  const found = await diffRows(dumps, await listUnsharedRanges(dumps, tables), join(dir, 'ranges'))
  const isExplained = (table: string) => explains(table, found.get(table))
  return [...tables].every(isExplained) ? found : diffRows(dumps, [before.blocks, after.blocks], join(dir, 'tables'))
}

/** Loads rows into a temporary table that has the columns of their dump, with the types of `table`. */
async function loadDifference(
  restored: Client,
  table: TableInfo,
  { columns, format }: Pick<DumpedTable, 'columns' | 'format'>,
  files: readonly RowFile[],
): Promise<string> {
  const dumped = new Set([...columns.values()].flatMap(splitNames).map(unquoteKeywords))
  const name = await createTempTable(restored, `(like ${table.name} including generated)`)

  // A column that the dump lacks is dropped, so that it cannot be mistaken for null values.
  const alter = (action: string) => restored.query(`alter table ${name} ${action}`)
  for (const column of table.columns.filter(({ isGenerated }) => !isGenerated))
    if (dumped.delete(unquoteKeywords(column.name))) await alter(`alter ${column.name} drop not null`)
    else if (columns.size > 0) await alter(`drop ${column.name} cascade`)
  for (const column of dumped) await alter(`add ${quoteNames(column)} text`)

  await restored.query('reset lc_monetary')
  for (const file of files) {
    const names = splitNames(quoteNames(columns.get(file.table) ?? ''))
    const text = readRowFiles([file])
    await copyIntoRestored(restored, { table: name, ownerOf: table.name, columns: names, format, text })
  }
  await restored.query(`set lc_monetary = 'C'`)
  await analyzeTempTable(restored, name)
  return name
}

/**
 * Loads the rows of a table that differ between two states into the restored session. A few equal rows may be on both
 * sides.
 *
 * @param later - If undefined, the second state is the live table.
 * @returns The names of two temporary tables: the rows that were removed or changed, and the rows that replaced them.
 */
export async function diffTableStates(
  restored: Client,
  scope: LiveAccess & { dir: string },
  table: TableInfo,
  [earlier, later]: readonly [ReadablePoint, ReadablePoint | undefined],
): Promise<{ before: string; after: string }> {
  const dir = join(scope.dir, generateTempName())
  await mkdir(dir, { recursive: true, mode: 0o700 })
  try {
    const first = (await openDumpedTables(earlier))(table.tree)
    const dumped = later && (await openDumpedTables(later))(table.tree)
    const bytes = first.blocks.reduce((sum, { start, end }) => sum + end - start, 0)
    if (!dumped) await requireFreeSpace(dir, 2 * bytes, `compare ${table.name} with the live table`)
    const second = dumped ?? (await dumpLiveTable(scope, table, first.format, dir))
    const found = await (dumped
      ? diffDumps([first, dumped], dir)
      : diffRows([first, second], [first.blocks, second.blocks], join(dir, 'tables')))
    const listFiles = (side: 'deleted' | 'inserted') => [...found.values()].flatMap((rows) => rows[side])
    return {
      before: await loadDifference(restored, table, first, listFiles('deleted')),
      after: await loadDifference(restored, table, second, listFiles('inserted')),
    }
  } finally {
    await rm(dir, { recursive: true, force: true })
  }
}
