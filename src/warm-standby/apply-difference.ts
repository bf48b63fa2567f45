/**
 * Changes the rows of a warm standby from one recovery point to another one with the same schema, in one transaction.
 */
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import { hasErrorCode } from '../core/errors.ts'
import type { Client } from '../postgres/connection/client.ts'
import { RowDigest } from '../postgres/verify/row-digest.ts'
import { skipOutsideSelection, withLoadSession } from '../postgres/load/load-job.ts'
import { readEntries } from '../postgres/load/plan-load.ts'
import {
  type RowFile,
  type TableDifference,
  diffRows,
  digestRowFiles,
  explainsChange,
  readRowFiles,
} from '../postgres/dump/diff-rows.ts'
import { readIndexedRows } from './key-index.ts'
import type { StandbyLoad } from './standby-load.ts'
import { type Standby, recordPoint, removeOtherPoints, savePoint } from './standby-record.ts'
import { listUnsharedRanges, openStoredRows, type StoredRows, type TableRange } from '../postgres/dump/stored-rows.ts'
import { CHANGES, type TargetTable, beginRowTransaction, isRejected, readReplacedRows } from './standby-tables.ts'
import { omitWorkTables } from '../postgres/backup/work-objects.ts'

/** The numbers of rows that were changed. An updated row counts in both. */
export interface AppliedRows {
  deleted: number
  inserted: number
}

/** Above this fraction of the dump, a new load is faster than a transaction, and leaves no dead rows. */
const MAX_CHANGED_FRACTION = 0.5
const ALWAYS_APPLIED_BYTES = 64 * 1024 ** 2

/** The reason why a difference cannot be applied. */
class RebuildNeeded extends Error {}

/**
 * Applies the recovery point of `opened` to the standby. The server returns the rows that it has deleted and stored.
 * Their digests must turn the digest of each table in the previous manifest into its digest in the new manifest.
 *
 * @returns The changed rows, or the reason why the standby must be rebuilt. It is then unchanged.
 */
export async function applyDifference(
  opened: StandbyLoad,
  standby: Standby,
): Promise<AppliedRows | { reason: string }> {
  const { load } = opened
  try {
    load.onProgress({ phase: 'compare the backups' })
    const differences = await findDifferences(opened, standby)

    load.onProgress({ phase: 'apply the changed rows' })
    await savePoint(load, opened.job)
    await withLoadSession(load, (client) => applyInTransaction(client, opened, standby, differences))
    await removeOtherPoints(load)

    const count = (side: keyof TableDifference) =>
      digestRowFiles([...differences.values()].flatMap((rows) => rows[side])).rows
    return { deleted: count('deleted'), inserted: count('inserted') }
  } catch (error) {
    load.signal.throwIfAborted()
    if (error instanceof RebuildNeeded) return { reason: error.message }
    // The server's message can quote a row, which must not reach the history of the run.
    if (isRejected(error))
      return {
        reason: `the server rejected the changed rows${error.table ? ` of ${error.table}` : ''} (SQLSTATE ${error.code})`,
      }
    if (hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND', 'KEY_WRONG', 'POINT_ARCHIVED'))
      return { reason: `${standby.point.manifest.id} and ${load.manifest.id} cannot be compared: ${error.message}` }
    throw error
  }
}

async function findDifferences(
  opened: StandbyLoad,
  { point, details }: Standby,
): Promise<Map<string, TableDifference>> {
  const { job, load, plan } = opened
  const [before = {}, after = {}] = [point, job].map(
    ({ manifest }) => manifest.content && omitWorkTables(manifest.content, manifest).tables,
  )
  const differences = new Map<string, TableDifference>()
  const isExplained = (table: string) => explainsChange(before[table], after[table], differences.get(table))
  let unexplained = new Set(
    Object.keys(after).filter((table) => !isExplained(table) && !details.missingTables.includes(table)),
  )
  if (unexplained.size === 0) return differences

  const compare = async (name: string, sides: readonly Pick<StoredRows, 'read'>[], ranges: readonly TableRange[][]) => {
    const selected = ranges.map((side) => side.filter(({ table }) => unexplained.has(table)))
    if (selected.every((side) => side.length === 0)) return
    for (const table of unexplained) differences.delete(table)
    for (const entry of await diffRows(sides, selected, join(load.dir, name))) differences.set(...entry)
    unexplained = new Set([...unexplained].filter((table) => !isExplained(table)))
  }
  const artifacts = job.cachedArtifacts ?? job.artifacts
  const old = await openStoredRows({ manifest: point.manifest, artifacts }, await readEntries(point))
  const next = await openStoredRows({ manifest: job.manifest, artifacts }, plan.entries)
  const [removed = [], added = []] = await listUnsharedRanges([old, next], unexplained)

  // Scattered updates touch every object of the old backup. The standby finds the same rows by their keys, unless rows
  // were deleted.
  const hasNotShrunk = ({ table }: TableRange) => (after[table]?.rows ?? 0) >= (before[table]?.rows ?? 0)
  const replaced = await readReplacedRows(opened, next, added.filter(hasNotShrunk))
  await compare('keys', [replaced, next], [replaced.blocks, added.filter(({ table }) => replaced.tables.has(table))])

  // The new backup lacks the keys of deleted rows, but the key index has them.
  const remaining = removed.filter(({ table }) => unexplained.has(table))
  const indexed = await readIndexedRows(opened, old, remaining)
  await compare('index', [indexed, next], [indexed.blocks, added.filter(({ table }) => indexed.tables.has(table))])
  await compare('ranges', [old, next], [removed, added])

  // A range can begin inside a long row. The digests show that, and such a table is compared as a whole.
  await compare('tables', [old, next], [old.blocks, next.blocks])
  const [mismatch] = unexplained
  if (mismatch) throw new RebuildNeeded(`the stored rows of ${mismatch} do not match the digests in the manifests`)

  const files = [...differences.values()].flatMap(({ deleted, inserted }) => [...deleted, ...inserted])
  const bytes = files.reduce((sum, { start, end }) => sum + end - start, 0)
  if (bytes > Math.max(ALWAYS_APPLIED_BYTES, MAX_CHANGED_FRACTION * job.manifest.sizeBytes))
    throw new RebuildNeeded('so many rows have changed that a new load is faster')
  return differences
}

async function applyInTransaction(
  client: Client,
  opened: StandbyLoad,
  standby: Standby,
  differences: Map<string, TableDifference>,
) {
  const { load, plan } = opened
  const describeTable = await beginRowTransaction(client, opened)
  await recordPoint(client, standby.point.manifest.id, load.manifest.id)

  for (const [name, difference] of differences) {
    const target = await describeTable(name)
    await client.query('savepoint rows')
    await applyTable(client, target, difference).catch(async (error: unknown) => {
      if (!isRejected(error)) throw error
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
  const sequences = plan.entries.filter(
    (entry) => entry.kind === 'SEQUENCE SET' && !optional.has(entry.id) && !shouldSkip?.(entry),
  )
  await client.query(`${sequences.map(({ sql }) => sql).join('')} commit`)
}

/** Deletes all rows before it inserts any, so that rows can exchange their unique values. */
async function applyTable(client: Client, target: TargetTable, { deleted, inserted }: TableDifference): Promise<void> {
  const { name, table, own, columns, format } = target
  const change = async (files: RowFile[], sql: string, problem: string) => {
    if (files.length === 0) return
    await pipeline(readRowFiles(files), client.query(copyFrom(`copy ${CHANGES} from stdin ${format}`)))

    const returned = new RowDigest()
    const read = async () => {
      for await (const chunk of client.query(copyTo(`copy (${sql} returning ${columns}) to stdout ${format}`)))
        returned.updateFrom(chunk)
    }
    await allowSilence(read(), LOCAL_IO_MS)
    const expected = digestRowFiles(files)
    if (returned.rows !== expected.rows || returned.digest() !== expected.digest())
      throw new RebuildNeeded(`${name} ${problem}`)
    await client.query(`truncate ${CHANGES}`)
  }

  await client.query(`create table ${CHANGES} as select ${columns} from ${own} with no data`)
  await change(
    deleted,
    `delete from ${own} stored where ${formatRowMatch(target)}`,
    'has rows that differ from the previous backup',
  )
  await change(
    inserted,
    `insert into ${table} (${columns}) overriding system value table ${CHANGES}`,
    'stores rows in another form than the source',
  )
  await client.query(`drop table ${CHANGES}`)
}

/**
 * Returns the condition for the rows to delete. Without a key, it scans the table for their text, and counts
 * duplicates.
 */
function formatRowMatch({ keyMatch, columns, own }: TargetTable): string {
  if (keyMatch) return `exists (select from ${CHANGES} changed where ${keyMatch})`
  const text = `pg_catalog.textin(pg_catalog.record_out(row(${columns}))) collate "C"`
  return `(stored.tableoid, stored.ctid) in (select relation, address from (
      select relation, address, copies, pg_catalog.row_number() over (partition by line) as number
      from (select tableoid, ctid, ${text} from ${own}) candidate (relation, address, line)
        join (select ${text}, pg_catalog.count(*) from ${CHANGES} group by 1) changed (line, copies) using (line)) numbered
    where number <= copies)`
}
