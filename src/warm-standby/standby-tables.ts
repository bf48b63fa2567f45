/**
 * Describes the tables of a warm standby for statements that read and change their rows, and looks up rows by their
 * keys.
 */
import { createWriteStream } from 'node:fs'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import pg, { type Client } from 'pg'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { DUMP_TEXT_SETTINGS } from '../postgres/dump/pg-dump.ts'
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import type { StandbyLoad } from './standby-load.ts'
import type { StoredRows, TableRange } from '../postgres/dump/stored-rows.ts'
import { listRecordedExtensions, mergeDumpSettings } from '../postgres/extensions.ts'
import { parseCopyTarget } from '../postgres/backup/dump-toc.ts'
import { queryRow } from '../postgres/connection/client.ts'
import { quoteIdentifier, quoteLiteral } from '../postgres/sql/quote.ts'
import { quoteWords } from '../postgres/sql/sql-text.ts'
import { readRecordedSource } from '../postgres/dump/database-info.ts'
import { readRowFiles } from '../postgres/dump/diff-rows.ts'
import { withLoadSession } from '../postgres/load/load-job.ts'

/**
 * A failure that says nothing about the rows, and that a rebuild would not avoid: connection, disk, lock timeout or
 * operator.
 */
const TRANSIENT_SQLSTATE = /^(?:08|53100|55P03|57)/

/** Returns true if the server has rejected a statement, and would do so again. */
export const isRejected = (error: unknown): error is pg.DatabaseError =>
  error instanceof pg.DatabaseError && !TRANSIENT_SQLSTATE.test(error.code ?? '')

/**
 * Selects the conditions that match the rows `stored` and `changed` by a unique index, with the operators of that
 * index.
 */
const TABLE_SQL = `select relkind = 'p' as "isPartitioned", "keyMatch", coalesce(names, '{}') as "keyNames"
  from pg_class c left join lateral (
    select string_agg(format('stored.%1$I operator(%2$s.%3$s) changed.%1$I', attname, oprnamespace::regnamespace, oprname), ' and ') as "keyMatch",
      array_agg(attname::text) as names
    from pg_index cross join generate_series(0, indnkeyatts - 1) place
      join pg_attribute on attrelid = indrelid and attnum = indkey[place] and attnotnull and attgenerated = ''
      join pg_opclass class on class.oid = indclass[place]
      join pg_amop on (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
      join pg_operator o on o.oid = amopopr
    where indrelid = c.oid and indisunique and indisvalid and indpred is null
    group by indexrelid, indnkeyatts, indisprimary having count(*) = indnkeyatts order by indisprimary desc, indexrelid limit 1) key on true
  where c.oid = $1::regclass`

/** A table of the standby. All properties except `name` and `keyNames` are SQL. */
export interface TargetTable {
  /** The name in the manifest. */
  name: string
  table: string
  /** The table without the tables that inherit from it. */
  own: string
  columns: string
  /** The options of COPY. */
  format: string
  keyMatch: string | null
  /** The columns of `keyMatch`, in any order. */
  keyNames: string[]
}

/** The temporary table that receives rows from a backup. */
export const CHANGES = 'pg_temp.holdfast_changes'

/**
 * Begins a transaction in which the server prints rows as pg_dump did. Returns a function that describes a table of the
 * manifest.
 */
export async function beginRowTransaction(client: Client, { load: { manifest }, plan }: StandbyLoad) {
  const format = `(encoding ${quoteLiteral(readRecordedSource(manifest).database.encoding)})`
  const copies = plan.entries.flatMap(({ kind, copy }) => (kind === 'TABLE DATA' ? parseCopyTarget(copy) : []))
  const lists = new Map(copies.map(({ name, columns }) => [name, columns]))

  const extensions = listRecordedExtensions(manifest).map(({ name }) => name)
  const settings = { ...DUMP_TEXT_SETTINGS, xmloption: 'content', ...mergeDumpSettings(extensions) }
  await client.query('begin')
  await client.query('select set_config(key, value, true) from json_each_text($1)', [settings])

  return async (name: string): Promise<TargetTable> => {
    // The server of the standby may have keywords that the source's version did not quote.
    const [table = '', columns = ''] = [name, lists.get(name) ?? ''].map((sql) => quoteWords(sql, () => true))
    const { isPartitioned, ...key } = await queryRow<
      { isPartitioned: boolean } & Pick<TargetTable, 'keyMatch' | 'keyNames'>
    >(client, TABLE_SQL, table)
    return { name, table, own: `${isPartitioned ? '' : 'only '}${table}`, columns, format, ...key }
  }
}

/** Lists the key's columns in the order of the dump, each with its position in a row, from 0. */
async function listKeyColumns(client: Client, { columns, own, keyNames }: TargetTable) {
  const { fields } = await client.query(`select ${columns} from ${own} where false`)
  return fields.flatMap(({ name }, position) => (keyNames.includes(name) ? { name, position } : []))
}

/**
 * Calls `visit` for each of the named tables that has a key, and rolls its changes back. Skips a table if the server
 * rejects a statement.
 */
async function visitKeyedTables(
  opened: StandbyLoad,
  names: readonly string[],
  visit: (client: Client, target: TargetTable) => Promise<void>,
): Promise<void> {
  if (names.length === 0) return
  await withLoadSession(opened.load, async (client) => {
    const describeTable = await beginRowTransaction(client, opened)
    await client.query('savepoint rows')
    for (const name of names) {
      try {
        const target = await describeTable(name)
        if (target.keyMatch) await visit(client, target)
      } catch (error) {
        if (!isRejected(error)) throw error
      }
      await client.query('rollback to rows')
    }
    await client.query('rollback')
  })
}

/** Returns the ascending positions of the key's columns in the dumped rows, from 0, for each table that has a key. */
export async function findKeyPositions(
  opened: StandbyLoad,
  tables: ReadonlySet<string>,
): Promise<Map<string, number[]>> {
  const positions = new Map<string, number[]>()
  await visitKeyedTables(opened, [...tables], async (client, target) => {
    const columns = await listKeyColumns(client, target)
    positions.set(
      target.name,
      columns.map(({ position }) => position),
    )
  })
  return positions
}

/** Above this fraction of a table, a lookup of each row is slower than reading the old backup. */
const MAX_LOOKUP_FRACTION = 0.1

/** Groups ranges of a dump by table, and leaves out the tables with too many changes for a lookup of each row. */
export function groupSmallChanges(dump: StoredRows, ranges: readonly TableRange[]): Map<string, TableRange[]> {
  const sumBytes = (list: readonly TableRange[] = []) => list.reduce((sum, { start, end }) => sum + end - start, 0)
  const whole = Map.groupBy(dump.blocks, ({ table }) => table)
  return new Map(
    [...Map.groupBy(ranges, ({ table }) => table)].filter(
      ([name, own]) => sumBytes(own) <= MAX_LOOKUP_FRACTION * sumBytes(whole.get(name)),
    ),
  )
}

/**
 * Reads the rows of the standby that have the same keys as the rows in `ranges` of a dump. Changes nothing.
 *
 * @returns Those rows, and the tables that were searched. The others have no key, too many changes, or a range with
 *   part of a row.
 */
export function readReplacedRows(opened: StandbyLoad, dump: StoredRows, ranges: readonly TableRange[]) {
  const changes = groupSmallChanges(dump, ranges)
  return lookUpRows(opened, [...changes.keys()], 'rows', (table) => dump.read(changes.get(table) ?? []))
}

/**
 * Looks up rows of the standby by their keys, and writes them to local files. Changes nothing.
 *
 * @param input - Whether the COPY text that `readInput` yields for a table has whole rows or only their keys.
 * @returns The rows, and the tables that were searched. The blocks have negative IDs, unlike the blocks of a dump.
 */
export async function lookUpRows(
  opened: StandbyLoad,
  names: readonly string[],
  input: 'rows' | 'keys',
  readInput: (table: string) => AsyncIterable<Buffer>,
) {
  const blocks: (TableRange & { path: string })[] = []
  const tables = new Set<string>()
  await visitKeyedTables(opened, names, async (client, target) => {
    const { name, own, columns, format, keyMatch } = target
    const inputColumns =
      input === 'rows'
        ? columns
        : (await listKeyColumns(client, target)).map(({ name }) => quoteIdentifier(name)).join(', ')
    await client.query(`create table ${CHANGES} as select ${inputColumns} from ${own} with no data`)
    await pipeline(readInput(name), client.query(copyFrom(`copy ${CHANGES} from stdin ${format}`)))

    // OFFSET makes the server use the index for each row, instead of scanning the table.
    const sql = `select found.* from ${CHANGES} changed, lateral (select ${columns} from ${own} stored where ${keyMatch} offset 0) found`
    const number = names.indexOf(name) + 1
    const path = join(opened.load.dir, `found-by-${input}-${number}`)
    const file = createWriteStream(path, { mode: 0o600 })
    await allowSilence(pipeline(client.query(copyTo(`copy (${sql}) to stdout ${format}`)), file), LOCAL_IO_MS)
    if (file.bytesWritten > 0) blocks.push({ table: name, id: -number, path, start: 0, end: file.bytesWritten })
    tables.add(name)
  })
  return { tables, blocks, read: () => readRowFiles(blocks) }
}
