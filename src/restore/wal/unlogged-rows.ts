/** Fills the unlogged tables of a replayed database, which the WAL leaves empty, from an earlier dump. */
import { messageOf } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { splitNames } from '../../core/sql-lexer.ts'
import { formatRestoreCommand } from '../../contract/restore-request.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { ReadablePoint } from '../../postgres/dump/stored-rows.ts'
import { hideRowValues, parseServerError } from '../../postgres/load/server-errors.ts'
import { withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { copyIntoRestored, runUnprivileged } from '../../postgres/restore/write-restored.ts'
import { type DumpedTable, openDumpedTables, quoteNames } from '../tables/diff-backups.ts'

interface UnloggedCopy {
  dump: ReadablePoint
  /** A superuser's connection to the replayed database. */
  connection: string
  signal: AbortSignal
}

/** Lists the foreign keys of the tables `$1`, with the queries for their columns on both sides. */
const FOREIGN_KEYS_SQL = `select k.conrelid::regclass::text as table,
    format('select %s from only %s', string_agg(format('%I as key_%s', own.attname, position), ', '), k.conrelid::regclass) as children,
    format('select %s from %s', string_agg(format('%I as key_%s', parent.attname, position), ', '), k.confrelid::regclass) as parents,
    string_agg(format('p.key_%s = c.key_%1$s', position), ' and ') as matches
  from pg_constraint k, unnest(k.conkey, k.confkey) with ordinality pair (own, parent, position), pg_attribute own, pg_attribute parent
  where k.contype = 'f' and k.conrelid = any($1::regclass[])
    and not exists (select from pg_constraint up where up.oid = k.conparentid and up.conrelid = k.conrelid)
    and (own.attrelid, own.attnum, parent.attrelid, parent.attnum) = (k.conrelid, pair.own, k.confrelid, pair.parent)
  group by k.oid`

const UNLOGGED_SEQUENCES_SQL = `select format('%I.%I', n.nspname, c.relname) from pg_class c
  join pg_namespace n on n.oid = c.relnamespace where c.relkind = 'S' and c.relpersistence = 'u'`

/**
 * Copies the rows that the dump has of `unlogged`, without those whose parent rows are gone. A table that cannot be
 * filled stays empty, and gets a warning with the command that restores its rows.
 *
 * @returns The tables that now have the rows of the dump.
 */
export async function copyUnloggedRows(
  job: UnloggedCopy,
  unlogged: readonly string[],
): Promise<{ tables: string[]; warnings: Warning[] }> {
  const { manifest } = job.dump
  const { source, id, content, createdAt } = manifest
  const tables: string[] = []
  const warnings: Warning[] = []
  const describeFailure = (error: unknown) => {
    job.signal.throwIfAborted()
    return hideRowValues(parseServerError(messageOf(error))).message
  }

  // Each table has its own transaction, so that one failure does not cost the rows of the others.
  let opened: ReturnType<typeof openDumpedTables> | undefined
  for (const table of unlogged.filter((name) => content?.tables[name])) {
    try {
      opened ??= openDumpedTables(job.dump)
      const dumped = (await opened)([table])
      await changeTables(job, [table], (restored) => copyTable(restored, table, dumped))
      tables.push(table)
    } catch (error) {
      const command = formatRestoreCommand({ source, recoveryPoint: id, tables: [table] })
      const message = `The unlogged table ${table} is empty, because its rows in ${id} cannot be loaded: ${describeFailure(error)}. To get them: ${command}`
      warnings.push({ id: 'not-restored', message })
    }
  }
  if (tables.length === 0) return { tables, warnings }

  // The dump is older than the other tables and the sequences.
  let orphans = 0
  try {
    await withRestoredSession(job.connection, job.signal, (restored) => restoreSequences(restored, manifest))
    orphans = await changeTables(job, tables, (restored) => deleteOrphans(restored, tables))
  } catch (error) {
    const message = `The unlogged tables may have rows without a parent row, or sequences that repeat their IDs: ${describeFailure(error)}`
    warnings.push({ id: 'restored-differently', message })
  }

  const dropped = orphans > 0 ? `. ${orphans} of their rows were left out, because their parent rows are gone` : ''
  const message = `The WAL has no rows of unlogged tables, so ${formatShortList(tables)} got the older rows of ${id}, taken at ${createdAt}${dropped}`
  return { tables, warnings: [...toWarnings('restored-differently', message), ...warnings] }
}

const RESTORE_FLAGS_SQL = `select format('update pg_class set relhastriggers = %L, relhasrules = %L where oid = %s;', relhastriggers, relhasrules, oid)
  from pg_class where oid = any($1::regclass[])`

/**
 * Runs `change` in a transaction in which the tables have no triggers and rules, which would change other tables.
 * `session_replication_role` would leave those with ENABLE ALWAYS or ENABLE REPLICA active.
 */
const changeTables = <T>(job: UnloggedCopy, tables: readonly string[], change: (restored: Client) => Promise<T>) =>
  withRestoredSession(job.connection, job.signal, async (restored) => {
    await restored.query('begin; reset lc_monetary')
    const restoreFlags = await queryColumn(restored, RESTORE_FLAGS_SQL, tables)
    const hideSql = 'update pg_class set relhastriggers = false, relhasrules = false where oid = any($1::regclass[])'
    await restored.query(hideSql, [tables])
    const result = await change(restored)
    await restored.query(`${restoreFlags.join('')} commit`)
    return result
  })

async function copyTable(restored: Client, table: string, { blocks, columns, format, read }: DumpedTable) {
  if (blocks.length === 0) throw new Error('the dump has no rows of it in the format of COPY')
  for (const block of blocks) {
    const names = splitNames(quoteNames(columns.get(block.table) ?? ''))
    await copyIntoRestored(restored, { table, ownerOf: table, columns: names, format, text: read([block]) })
  }
}

/** Deletes the rows that violate a foreign key, and returns their number. */
async function deleteOrphans(restored: Client, tables: readonly string[]): Promise<number> {
  type ForeignKey = Record<'table' | 'children' | 'parents' | 'matches', string>
  const keys = await queryRows<ForeignKey>(restored, FOREIGN_KEYS_SQL, tables)

  // Each deletion can leave further rows without their parent.
  let orphans = 0
  for (let before = -1; orphans > before; ) {
    before = orphans
    for (const { table, children, parents, matches } of keys)
      orphans += await runUnprivileged(restored, {
        ownerOf: table,
        views: [children, parents],
        build: ([child, parent]) =>
          `delete from ${child} c where row(c.*) is not null and not exists (select from ${parent} p where ${matches})`,
      })
  }
  return orphans
}

/** A recovery resets unlogged sequences, which would hand out the IDs of the copied rows again. */
async function restoreSequences(restored: Client, { content }: Manifest): Promise<void> {
  for (const name of await queryColumn(restored, UNLOGGED_SEQUENCES_SQL)) {
    const { value, endValue = value } = content?.sequences[name] ?? {}
    if (endValue !== undefined) await queryRows(restored, 'select setval($1::regclass, $2, false)', name, endValue)
  }
}
