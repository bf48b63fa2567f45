/**
 * Describes the tables of a warm standby for statements that read and change their rows, and looks up rows by their
 * keys.
 */
import { createWriteStream } from 'node:fs'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import pg, { type Client } from 'pg'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { DUMP_TEXT_SETTINGS } from '../drivers/postgres-logical/dump/pg-dump.ts'
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import type { StandbyLoad } from './standby-load.ts'
import type { StoredRows, TableRange } from '../drivers/postgres-logical/dump/stored-rows.ts'
import { listRecordedExtensions, mergeDumpSettings } from '../postgres/extensions.ts'
import { parseCopyTarget } from '../postgres/backup/dump-toc.ts'
import { queryRow } from '../postgres/connection/client.ts'
import { quoteLiteral } from '../postgres/sql/quote.ts'
import { quoteWords } from '../postgres/sql/sql-text.ts'
import { readRecordedSource } from '../drivers/postgres-logical/database-info.ts'
import { readRowFiles } from '../drivers/postgres-logical/dump/diff-rows.ts'
import { withLoadSession } from '../drivers/postgres-logical/load/load-job.ts'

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
const TABLE_SQL = `select relkind = 'p' as "isPartitioned", (
    select string_agg(format('stored.%1$I operator(%2$s.%3$s) changed.%1$I', attname, oprnamespace::regnamespace, oprname), ' and ')
    from pg_index cross join generate_series(0, indnkeyatts - 1) place
      join pg_attribute on attrelid = indrelid and attnum = indkey[place] and attnotnull and attgenerated = ''
      join pg_opclass class on class.oid = indclass[place]
      join pg_amop on (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
      join pg_operator o on o.oid = amopopr
    where indrelid = c.oid and indisunique and indisvalid and indpred is null
    group by indexrelid, indnkeyatts, indisprimary having count(*) = indnkeyatts order by indisprimary desc limit 1) as "keyMatch"
  from pg_class c where oid = $1::regclass`

/** A table of the standby. All properties except `name` are SQL. */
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
    const { isPartitioned, keyMatch } = await queryRow<{ isPartitioned: boolean; keyMatch: string | null }>(
      client,
      TABLE_SQL,
      table,
    )
    return { name, table, own: `${isPartitioned ? '' : 'only '}${table}`, columns, format, keyMatch }
  }
}

/** Above this fraction of a table, a lookup of each row is slower than reading the old backup. */
const MAX_LOOKUP_FRACTION = 0.1

/**
 * Reads the rows of the standby that have the same keys as the rows in `ranges` of a dump. Changes nothing.
 *
 * @returns Those rows, and the tables that were searched. The others have no key, too many changes, or a range with
 *   part of a row.
 */
export async function readReplacedRows(opened: StandbyLoad, dump: StoredRows, ranges: readonly TableRange[]) {
  const sumBytes = (list: readonly TableRange[] = []) => list.reduce((sum, { start, end }) => sum + end - start, 0)
  const whole = Map.groupBy(dump.blocks, ({ table }) => table)
  const wanted = [...Map.groupBy(ranges, ({ table }) => table)].filter(
    ([name, own]) => sumBytes(own) <= MAX_LOOKUP_FRACTION * sumBytes(whole.get(name)),
  )

  const blocks: (TableRange & { path: string })[] = []
  const tables = new Set<string>()
  const search = async (client: Client) => {
    const describeTable = await beginRowTransaction(client, opened)
    await client.query('savepoint rows')
    for (const [id, [name, selected]] of wanted.entries()) {
      const { own, columns, format, keyMatch } = await describeTable(name)
      if (!keyMatch) continue
      const path = join(opened.load.dir, `replaced-${id}`)
      try {
        await client.query(`create table ${CHANGES} as select ${columns} from ${own} with no data`)
        await pipeline(dump.read(selected), client.query(copyFrom(`copy ${CHANGES} from stdin ${format}`)))

        // OFFSET makes the server use the index for each row, instead of scanning the table.
        const sql = `select found.* from ${CHANGES} changed, lateral (select ${columns} from ${own} stored where ${keyMatch} offset 0) found`
        const file = createWriteStream(path, { mode: 0o600 })
        await allowSilence(pipeline(client.query(copyTo(`copy (${sql}) to stdout ${format}`)), file), LOCAL_IO_MS)
        if (file.bytesWritten > 0) blocks.push({ table: name, id, path, start: 0, end: file.bytesWritten })
        tables.add(name)
      } catch (error) {
        if (!isRejected(error)) throw error
      }
      await client.query('rollback to rows')
    }
    await client.query('rollback')
  }
  if (wanted.length > 0) await withLoadSession(opened.load, search)
  return { tables, blocks, read: () => readRowFiles(blocks) }
}
