/** Changes the rows of a warm standby from one recovery point to another one with the same schema, in one transaction. */
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import pg from 'pg'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { LOCAL_IO_MS, allowSilence } from '../../../concurrency/watchdog.ts'
import { hasErrorCode } from '../../../core/errors.ts'
import { type Client, queryRow } from '../../../postgres/client.ts'
import { parseCopyTarget } from '../../../postgres/dump-toc.ts'
import { listRecordedExtensions, mergeDumpSettings } from '../../../postgres/extensions.ts'
import { RowDigest, addRowDigests } from '../../../postgres/row-digest.ts'
import { quoteWords } from '../../../postgres/sql-text.ts'
import { quoteLiteral } from '../../../postgres/sql.ts'
import { readRecordedSource } from '../database-info.ts'
import { DUMP_TEXT_SETTINGS } from '../dump/pg-dump.ts'
import { skipOutsideSelection, withLoadSession } from '../load/load-job.ts'
import { readEntries } from '../load/plan-load.ts'
import { type RowFile, type TableDifference, diffRows, digestRowFiles, readRowFiles } from './diff-rows.ts'
import type { StandbyLoad } from './standby-load.ts'
import { type Standby, recordPoint, removeOtherPoints, savePoint } from './standby-record.ts'
import { listUnsharedRanges, openStoredRows } from './stored-rows.ts'

/** The numbers of rows that were changed. An updated row counts in both. */
export interface AppliedRows {
  deleted: number
  inserted: number
}

/** Above this fraction of the dump, a new load is faster than a transaction, and leaves no dead rows. */
const MAX_CHANGED_FRACTION = 0.5
const ALWAYS_APPLIED_BYTES = 64 * 1024 ** 2

/** A failure that says nothing about the rows, and that a rebuild would not avoid: connection, disk, lock timeout or operator. */
const TRANSIENT_SQLSTATE = /^(?:08|53100|55P03|57)/

/** The reason why a difference cannot be applied. */
class RebuildNeeded extends Error {}

/**
 * Applies the recovery point of `opened` to the standby. The server returns the rows that it has deleted and stored. Their digests must
 * turn the digest of each table in the previous manifest into that of the new one.
 *
 * @returns The changed rows, or the reason why the standby must be rebuilt. It is then unchanged.
 */
export async function applyDifference(opened: StandbyLoad, standby: Standby): Promise<AppliedRows | { reason: string }> {
  const { load } = opened
  try {
    load.onProgress({ phase: 'compare the backups' })
    const differences = await findDifferences(opened, standby)

    load.onProgress({ phase: 'apply the changed rows' })
    await savePoint(load, opened.job)
    await withLoadSession(load, (client) => applyInTransaction(client, opened, standby, differences))
    await removeOtherPoints(load)

    const count = (side: keyof TableDifference) => digestRowFiles([...differences.values()].flatMap((rows) => rows[side])).rows
    return { deleted: count('deleted'), inserted: count('inserted') }
  } catch (error) {
    load.signal.throwIfAborted()
    const isRejected = error instanceof pg.DatabaseError && !TRANSIENT_SQLSTATE.test(error.code ?? '')
    if (error instanceof RebuildNeeded) return { reason: error.message }
    // The server's message can quote a row, which must not reach the history of the run.
    if (isRejected)
      return { reason: `the server rejected the changed rows${error.table ? ` of ${error.table}` : ''} (SQLSTATE ${error.code})` }
    if (hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND', 'KEY_WRONG', 'POINT_ARCHIVED'))
      return { reason: `${standby.point.manifest.id} and ${load.manifest.id} cannot be compared: ${error.message}` }
    throw error
  }
}

async function findDifferences({ job, load, plan }: StandbyLoad, { point, details }: Standby): Promise<Map<string, TableDifference>> {
  const [before = {}, after = {}] = [point, job].map(({ manifest }) => manifest.content?.tables)
  const isChanged = (table: string) => before[table]?.digest !== after[table]?.digest || before[table]?.rows !== after[table]?.rows
  const changed = new Set(Object.keys(after).filter((table) => isChanged(table) && !details.missingTables.includes(table)))
  if (changed.size === 0) return new Map()

  // The old rows come from the repository, so that the cost does not fall on the standby's server.
  const artifacts = job.cachedArtifacts ?? job.artifacts
  const dumps = [
    await openStoredRows({ manifest: point.manifest, artifacts }, await readEntries(point)),
    await openStoredRows({ manifest: job.manifest, artifacts }, plan.entries),
  ] as const
  const differences = await diffRows(dumps, await listUnsharedRanges(dumps, changed), join(load.dir, 'ranges'))

  // A range can begin inside a long row. The digests show that, and such a table is compared as a whole.
  const isExplained = (table: string) => {
    const { deleted = [], inserted = [] } = differences.get(table) ?? {}
    const add = ({ rows = 0, digest = '' } = {}, files: RowFile[]) => {
      const sum = digestRowFiles(files)
      return `${rows + sum.rows} ${addRowDigests(digest, sum.digest())}`
    }
    return add(before[table], inserted) === add(after[table], deleted)
  }
  const unexplained = new Set([...changed].filter((table) => !isExplained(table)))
  if (unexplained.size > 0) {
    const whole = dumps.map(({ blocks }) => blocks.filter(({ table }) => unexplained.has(table)))
    for (const table of unexplained) differences.delete(table)
    for (const entry of await diffRows(dumps, whole, join(load.dir, 'tables'))) differences.set(...entry)
  }
  const [mismatch] = [...unexplained].filter((table) => !isExplained(table))
  if (mismatch) throw new RebuildNeeded(`the stored rows of ${mismatch} do not match the digests in the manifests`)

  const files = [...differences.values()].flatMap(({ deleted, inserted }) => [...deleted, ...inserted])
  const bytes = files.reduce((sum, { start, end }) => sum + end - start, 0)
  if (bytes > Math.max(ALWAYS_APPLIED_BYTES, MAX_CHANGED_FRACTION * job.manifest.sizeBytes))
    throw new RebuildNeeded('so many rows have changed that a new load is faster')
  return differences
}

async function applyInTransaction(
  client: Client,
  { load, plan }: StandbyLoad,
  standby: Standby,
  differences: Map<string, TableDifference>,
) {
  const { manifest } = load
  const { encoding } = readRecordedSource(manifest).database
  const copies = plan.entries.flatMap(({ kind, copy }) => (kind === 'TABLE DATA' ? parseCopyTarget(copy) : []))
  const columns = new Map(copies.map(({ name, columns }) => [name, columns]))

  // The server must print the rows as pg_dump did.
  const settings = {
    ...DUMP_TEXT_SETTINGS,
    xmloption: 'content',
    ...mergeDumpSettings(listRecordedExtensions(manifest).map(({ name }) => name)),
  }
  await client.query('begin')
  await client.query('select set_config(key, value, true) from json_each_text($1)', [settings])
  await recordPoint(client, standby.point.manifest.id, manifest.id)

  for (const [name, difference] of differences) {
    // The server of the standby may have keywords that the source's version did not quote.
    const [table = '', list = ''] = [name, columns.get(name) ?? ''].map((sql) => quoteWords(sql, () => true))
    const target = { ...(await describeTable(client, table)), name, table, columns: list, encoding }
    await client.query('savepoint rows')
    await applyTable(client, target, difference).catch(async (error: unknown) => {
      if (!(error instanceof pg.DatabaseError) || TRANSIENT_SQLSTATE.test(error.code ?? '')) throw error
      // As in a load, the function of a constraint, an index or a generated column may need the database's search path.
      await client.query('rollback to rows; reset search_path')
      await applyTable(client, target, difference)
      await client.query('set search_path = pg_catalog, pg_temp')
    })
    await client.query('release rows')
  }

  // A sequence ignores a rollback, so this comes last. The promotion sets all sequences once more.
  const { shouldSkip } = skipOutsideSelection(load)
  const optional = new Set([...plan.optional].map(({ id }) => id))
  const sequences = plan.entries.filter((entry) => entry.kind === 'SEQUENCE SET' && !optional.has(entry.id) && !shouldSkip?.(entry))
  await client.query(`${sequences.map(({ sql }) => sql).join('')} commit`)
}

/** Selects the conditions that match the rows `stored` and `changed` by a unique index, with the operators of that index. */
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

const describeTable = (client: Client, table: string) =>
  queryRow<{ isPartitioned: boolean; keyMatch: string | null }>(client, TABLE_SQL, table)

/** `table` and `columns` are SQL. `name` is the table's name in the manifest. */
type TargetTable = Awaited<ReturnType<typeof describeTable>> & Record<'name' | 'table' | 'columns' | 'encoding', string>

const CHANGES = 'pg_temp.holdfast_changes'

/** Deletes all rows before it inserts any, so that rows can exchange their unique values. */
async function applyTable(client: Client, target: TargetTable, { deleted, inserted }: TableDifference): Promise<void> {
  const { name, table, columns, isPartitioned } = target
  const own = `${isPartitioned ? '' : 'only '}${table}`
  const format = `(encoding ${quoteLiteral(target.encoding)})`
  const change = async (files: RowFile[], sql: string, problem: string) => {
    if (files.length === 0) return
    await pipeline(readRowFiles(files), client.query(copyFrom(`copy ${CHANGES} from stdin ${format}`)))

    const returned = new RowDigest()
    const read = async () => {
      for await (const chunk of client.query(copyTo(`copy (${sql} returning ${columns}) to stdout ${format}`))) returned.updateFrom(chunk)
    }
    await allowSilence(read(), LOCAL_IO_MS)
    const expected = digestRowFiles(files)
    if (returned.rows !== expected.rows || returned.digest() !== expected.digest()) throw new RebuildNeeded(`${name} ${problem}`)
    await client.query(`truncate ${CHANGES}`)
  }

  await client.query(`create table ${CHANGES} as select ${columns} from ${own} with no data`)
  await change(deleted, `delete from ${own} stored where ${formatRowMatch(target, own)}`, 'has rows that differ from the previous backup')
  await change(
    inserted,
    `insert into ${table} (${columns}) overriding system value table ${CHANGES}`,
    'stores rows in another form than the source',
  )
  await client.query(`drop table ${CHANGES}`)
}

/** Returns the condition for the rows to delete. Without a key, it scans the table for their text, and counts duplicates. */
function formatRowMatch({ keyMatch, columns }: TargetTable, table: string): string {
  if (keyMatch) return `exists (select from ${CHANGES} changed where ${keyMatch})`
  const text = `pg_catalog.textin(pg_catalog.record_out(row(${columns}))) collate "C"`
  return `(stored.tableoid, stored.ctid) in (select relation, address from (
      select relation, address, copies, pg_catalog.row_number() over (partition by line) as number
      from (select tableoid, ctid, ${text} from ${table}) candidate (relation, address, line)
        join (select ${text}, pg_catalog.count(*) from ${CHANGES} group by 1) changed (line, copies) using (line)) numbered
    where number <= copies)`
}
