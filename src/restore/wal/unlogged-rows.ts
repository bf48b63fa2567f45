/** Fills the unlogged tables of a replayed database, which the WAL leaves empty, from an earlier dump. */
import { pipeline } from 'node:stream/promises'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import { messageOf } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { Source } from '../../drivers/source.ts'
import { type Client, queryColumn, queryRows, withClient } from '../../postgres/connection/client.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'

interface UnloggedCopy extends DriverContext {
  /** The driver of the dump's source. */
  driver: Source
  dump: { manifest: Manifest; artifacts: ArtifactSource }
  /** A superuser's connection to the replayed database. */
  connection: string
  /** The directory of the replayed server. The dump is loaded next to it. */
  dir: string
}

const COLUMNS_SQL = `select quote_ident(a.attname) from pg_attribute a
  where a.attrelid = $1::regclass and a.attnum > 0 and not a.attisdropped and a.attgenerated = '' order by a.attnum`

/** Returns a statement for each foreign key of the tables that deletes the rows without a parent. */
const DELETE_ORPHANS_SQL = `select format('delete from only %s c where (%s) is not null and not exists (select from %s p where %s)',
    k.conrelid::regclass, string_agg(format('c.%I', own.attname), ', '), k.confrelid::regclass,
    string_agg(format('p.%I = c.%I', parent.attname, own.attname), ' and '))
  from pg_constraint k, unnest(k.conkey, k.confkey) pair (own, parent), pg_attribute own, pg_attribute parent
  where k.contype = 'f' and k.conrelid = any($1::regclass[])
    and not exists (select from pg_constraint up where up.oid = k.conparentid and up.conrelid = k.conrelid)
    and (own.attrelid, own.attnum, parent.attrelid, parent.attnum) = (k.conrelid, pair.own, k.confrelid, pair.parent)
  group by k.oid`

const UNLOGGED_SEQUENCES_SQL = `select format('%I.%I', n.nspname, c.relname) from pg_class c
  join pg_namespace n on n.oid = c.relnamespace where c.relkind = 'S' and c.relpersistence = 'u'`

/**
 * Copies the rows that the dump has of `unlogged`, without those whose parent rows are gone. A failure becomes a
 * warning, and leaves all tables empty.
 *
 * @returns The tables that now have the rows of the dump.
 */
export async function copyUnloggedRows(
  job: UnloggedCopy,
  unlogged: readonly string[],
): Promise<{ tables: string[]; warnings: Warning[] }> {
  const { driver, dump, connection, signal } = job
  const { id, content, createdAt } = dump.manifest
  const tables = unlogged.filter((table) => content?.tables[table])
  if (tables.length === 0) return { tables, warnings: [] }

  const dir = `${job.dir}u`
  try {
    const { target } = await driver.restore(job, dump.manifest, dump.artifacts, { dir, options: { tables } })
    const orphans = await withClient(target.connection, { signal }, (reader) =>
      withClient(connection, { signal }, (writer) => copyTables(reader, writer, tables, dump.manifest)),
    )
    const dropped = orphans > 0 ? `. ${orphans} of their rows were left out, because their parent rows are gone` : ''
    const message = `The WAL has no rows of unlogged tables, so ${formatShortList(tables)} got the older rows of ${id}, taken at ${createdAt}${dropped}`
    return { tables, warnings: toWarnings('restored-differently', message) }
  } catch (error) {
    signal.throwIfAborted()
    const message = `Cannot take the rows of the unlogged tables from ${id}: ${messageOf(error)}`
    return { tables: [], warnings: toWarnings('not-restored', message) }
  } finally {
    await driver.destroy({ dir })
  }
}

/** Copies the tables in one transaction. Returns the number of rows that it has left out. */
async function copyTables(reader: Client, writer: Client, tables: string[], { content }: Manifest): Promise<number> {
  // Triggers would change other tables, and foreign keys would depend on the order.
  await writer.query('begin read write; set local session_replication_role = replica')
  for (const table of tables) {
    const present = await queryColumn(writer, COLUMNS_SQL, table)
    const columns = (await queryColumn(reader, COLUMNS_SQL, table)).filter((column) => present.includes(column)).join()
    const rows = reader.query(copyTo(`copy ${table} (${columns}) to stdout`))
    await pipeline(rows, writer.query(copyFrom(`copy ${table} (${columns}) from stdin`)))
  }

  // Each deletion can leave further rows without their parent.
  let orphans = 0
  const deletions = await queryColumn(writer, DELETE_ORPHANS_SQL, tables)
  for (let before = -1; orphans > before; ) {
    before = orphans
    for (const deletion of deletions) orphans += (await writer.query(deletion)).rowCount ?? 0
  }

  // A recovery resets unlogged sequences, which would hand out the IDs of the copied rows again.
  for (const name of await queryColumn(writer, UNLOGGED_SEQUENCES_SQL)) {
    const { value, endValue = value } = content?.sequences[name] ?? {}
    if (endValue !== undefined) await queryRows(writer, 'select setval($1::regclass, $2, false)', name, endValue)
  }
  await writer.query('commit')
  return orphans
}
