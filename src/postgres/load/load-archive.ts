/**
 * Runs pg_restore on a local archive, section by section, with parallel jobs and optionally for selected tables only.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { type Client, queryRow } from '../connection/client.ts'
import { databaseArgument } from '../connection/conninfo.ts'
import {
  type ArchiveSection,
  hasInserts,
  isLoadedDirectly,
  patchArchiveFile,
  qualifiedEntryName,
  type TocEntry,
} from '../backup/dump-toc.ts'
import { LARGE_OBJECT_COLUMNS_SQL } from '../restore/column-types.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { findSplitArchive, readTocEntries } from '../dump/split-archive.ts'
import { rethrowOutOfMemory } from './index-memory.ts'
import { withTableFinisher } from './finish-tables.ts'
import { type LoadSetup, loadLargeTables } from './large-tables.ts'
import {
  loadEnvironment,
  type LoadJob,
  type LoadTuning,
  type LocalArchive,
  sandboxLoader,
  withLoadSession,
} from './load-job.ts'
import { matchRejectedDefinitions, prepareReload, runPgRestore } from './parse-restore-errors.ts'
import {
  hasNoLoadedRows,
  queryByName,
  type RejectedDefinition,
  reloadRows,
  type ReportMissing,
  retryDefinitions,
} from './retry-failed.ts'
import { formatProblem, hasLostRows, type LoadProblem, type MissingObject, toLosses } from './load-problems.ts'
import { parseQualifiedName, sqlPattern } from '../../core/sql-lexer.ts'

interface RestorePass {
  /**
   * The section of the pg_dump archive to restore. Each section gets its own pass, so that failed entries can be
   * retried before a later section needs their objects.
   */
  section?: ArchiveSection
  /** The archive entries to restore. Defaults to all entries. */
  entries?: readonly TocEntry[]
  /** If true, pg_restore also creates the database. */
  creates?: boolean
  /**
   * If true, triggers are disabled during the load. This is needed if foreign keys already exist but the referenced
   * rows do not.
   */
  withoutTriggers?: boolean
  /** Handles the definitions that the server still rejects. By default, they become losses. */
  reportMissing?: ReportMissing<RejectedDefinition>
}

/**
 * Restores data and indexes with parallel jobs and everything else serially, then retries the entries that the server
 * rejected. Returns a problem for each object that is missing or NOT VALID.
 */
export async function runRestorePass(load: LoadJob, archive: LocalArchive, pass: RestorePass): Promise<LoadProblem[]> {
  const { section, creates, withoutTriggers } = pass
  const restore = (run: RestoreRun) => restoreEntries(load, archive, { creates, withoutTriggers, ...run })

  // Without a readable table of contents, nothing can be selected or retried.
  if (archive.entries.length === 0)
    return toFinalLosses((await restore({ args: section ? [`--section=${section}`] : [], tuning: 'minimal' })).refused)

  const selected = (pass.entries ?? archive.entries).filter(
    (entry) => (!section || entry.section === section) && !load.shouldSkip?.(entry) && !isLeftToSuperuser(load, entry),
  )

  // Only the errors of a serial run can be parsed, so it repeats whatever the parallel jobs have not restored.
  const inParallel = async (entries: readonly TocEntry[]) =>
    (await restore({ entries, args: [`--jobs=${load.jobs}`] })).isClean
  const rest = load.jobs > 1 ? await restoreInParallel(load, selected, inParallel) : selected
  const refused = rest.length > 0 ? await restoreSerially(rest, restore) : []

  // Rejected rows may need their owner's role and search path. They come first, because a rejected definition may need
  // them.
  const loadRows = async (entry: TocEntry) => {
    const args = entry.owner === '' || load.login ? [] : [`--role=${entry.owner}`]
    const error = (await restore({ entries: [entry], args, withoutTriggers: true, tuning: 'minimal' })).refused[0]
      ?.error
    rethrowOutOfMemory(error)
    return error
  }
  const rows = await prepareReload(load, [...archive.entries.filter(({ kind }) => kind === 'TABLE'), ...rest], refused)
  const reloaded =
    rows.toRetry.length > 0 ? await withDatabaseSearchPath(archive, () => reloadRows(load, rows.toRetry, loadRows)) : []

  // An error that matches no entry of the archive cannot be retried.
  const definitions = matchRejectedDefinitions(rest, refused)
  const missing = toFinalLosses([...rows.unresolved, ...definitions.unresolved])
  return [...reloaded, ...missing, ...(await retryDefinitions(load, definitions.toRetry, pass.reportMissing))]
}

/**
 * Returns the losses for objects that will not be retried. Throws PROCESS_FAILED if the server only lacked the memory
 * for one.
 */
function toFinalLosses(objects: readonly MissingObject[]): LoadProblem[] {
  for (const { error } of objects) rethrowOutOfMemory(error)
  return toLosses(objects)
}

/**
 * Restores entries with one job, and repeats without tuning the definitions that have run out of memory. Returns the
 * rejected objects.
 */
async function restoreSerially(
  entries: readonly TocEntry[],
  restore: (run: RestoreRun) => Promise<{ refused: MissingObject[] }>,
) {
  const { refused } = await restore({ entries })
  const outOfMemory = refused.filter(({ error }) => error.kind === 'out-of-memory')
  const repeated = matchRejectedDefinitions(entries, outOfMemory).toRetry.flatMap(({ entry }) => entry ?? [])
  if (repeated.length === 0) return refused

  const statements = new Set(repeated.map(({ sql }) => sql.trim()))
  const second = await restore({ entries: repeated, tuning: 'minimal' })
  return [...second.refused, ...refused.filter(({ statement = '' }) => !statements.has(statement))]
}

/** Imported event triggers are not left to the superuser, so the server rejects them. */
const isLeftToSuperuser = ({ login }: LoadJob, { kind }: TocEntry): boolean =>
  login !== undefined && (kind === 'SCHEMA' || kind === 'EXTENSION' || (kind === 'EVENT TRIGGER' && !login.isImported))

type RestoreRun = Pick<RestorePass, 'entries' | 'creates' | 'withoutTriggers'> & {
  args?: string[]
  tuning?: LoadTuning
}

async function restoreEntries(load: LoadJob, { path, download }: LocalArchive, run: RestoreRun) {
  const { binDir, database, dir, isIsolated } = load
  await download?.(run.entries)
  const args = [
    ...(run.args ?? []),
    ...(run.creates ? ['--create', '--dbname=template1'] : [`--dbname=${databaseArgument(database)}`]),
  ]
  if (isIsolated || load.ignoresTablespaces) args.push('--no-tablespaces')
  if (load.login) args.push('--no-owner', '--no-privileges', '--no-comments')
  if (run.entries) {
    const list = join(dir, `entries-${run.entries[0]?.id}`)
    await writeFile(list, run.entries.map(({ id }) => `${id};\n`).join(''))
    args.push(`--use-list=${list}`)
  }
  const env = await loadEnvironment(load, run)
  const command = { program: join(binDir, 'pg_restore'), args: ['--no-password', ...args, path], env }
  return runPgRestore(await sandboxLoader(load, command), load.signal)
}

/**
 * Runs `restore` with a temporarily patched pg_dump archive, so that pg_restore uses the database's default search
 * path. Without the patch, a statement in the archive would set an empty search path.
 */
async function withDatabaseSearchPath<T>({ path, entries }: LocalArchive, restore: () => Promise<T>): Promise<T> {
  const write = (text = '') => patchArchiveFile(path, (sql, kind) => kind === 'SEARCHPATH' && sql.fill(' ').write(text))
  await write('RESET search_path;')
  return restore().finally(() => write(entries.find(({ kind }) => kind === 'SEARCHPATH')?.sql))
}

/** Restores rows, indexes and constraints. The tables must already exist. */
export async function restoreContents(load: LoadJob, archive: LocalArchive): Promise<LoadProblem[]> {
  const entries = await sortNotNullConstraints(load, archive.entries)
  if (!load.tables) return restoreRows(load, archive, entries)

  // All definitions are restored, because the selected tables may need any of them.
  const tables = resolveTableNames(archive.entries, load.tables, load.manifest)
  const hasObjects = await needsLargeObjects(load, entries, tables)
  const selected = entries.filter((entry) => {
    if (!isData(entry) || isDataOfTables(tables, entry)) return true
    // A copy-back always needs the list of large objects, to notice references in columns of other types.
    return entry.kind === 'BLOBS' ? hasObjects : tables.size > 0 && !entry.kind.endsWith(' DATA')
  })
  const hasPartitions = selected.some((entry) => entry.kind === 'TABLE ATTACH' && tables.has(qualifiedEntryName(entry)))
  const problems = await (hasPartitions ? restoreKeysFirst : restoreRows)(load, archive, selected)

  // A table restore would take missing rows for an empty table.
  const lost = problems.find(hasLostRows)
  if (lost !== undefined)
    throw errors.sourceUnfit(`Cannot restore ${load.tables.join(', ')}: ${formatProblem(lost, load.manifest)}`, {
      object: load.manifest.id,
      next: 'fix the reported problem, or restore another recovery point',
    })

  // A foreign key or CHECK constraint may need rows of tables that were not loaded. A table restore validates them in
  // the target database.
  return problems.filter(({ kind }) => kind !== 'not-valid')
}

/**
 * Matches a NOT VALID not-null constraint of PostgreSQL 18, and captures its table. pg_dump writes valid ones inside
 * CREATE TABLE.
 */
const ADD_NOT_NULL = sqlPattern(/^ALTER TABLE (?:ONLY )?(<qualified>)\n +ADD CONSTRAINT <name> NOT NULL /)

/**
 * Moves the not-null constraints to the front, ordered from child tables to their parents. pg_dump sorts them by name,
 * but a table that has inherited such a constraint refuses its own.
 */
async function sortNotNullConstraints(load: LoadJob, entries: readonly TocEntry[]): Promise<readonly TocEntry[]> {
  const constraints = entries.filter(({ sql }) => ADD_NOT_NULL.test(sql))
  if (constraints.length < 2) return entries
  const sql = `with recursive ancestors (index, relation) as (
      select index::int - 1, to_regclass(name)::oid from unnest($1::text[]) with ordinality tables (name, index)
      union all select index, inhparent from ancestors join pg_inherits on inhrelid = relation)
    select index from ancestors group by index order by count(*) desc, index`
  const tables = constraints.map((entry) => ADD_NOT_NULL.exec(entry.sql)?.[1])
  const rows = await withLoadSession(load, (client) => queryByName<{ index: number }>(client, sql, [tables]))
  return [...new Set([...rows.flatMap(({ index }) => constraints[index] ?? []), ...entries])]
}

/** Loads the large tables among `selected`, and returns the entries that remain for pg_restore. */
async function streamLargeTables(
  load: LoadJob,
  archive: LocalArchive,
  selected: readonly TocEntry[],
  setup: Omit<LoadSetup, 'encodingSql'>,
) {
  // The tables of extensions already have rows and unique indexes. They must not be truncated, and parallel sessions
  // could deadlock on them.
  const extensionData = new Set(listExtensionData(archive.entries))
  const candidates = selected.filter((entry) => !load.shouldSkip?.(entry) && !extensionData.has(entry))
  const encodingSql = archive.entries.find(({ kind }) => kind === 'ENCODING')?.sql ?? ''
  const loaded = await loadLargeTables(load, candidates, { ...setup, encodingSql })
  return selected.filter((entry) => !loaded.has(entry))
}

async function restoreRows(
  load: LoadJob,
  archive: LocalArchive,
  selected: readonly TocEntry[],
): Promise<LoadProblem[]> {
  const keys = {
    entries: selected.filter((entry) => isIndexOrConstraint(entry) && !load.shouldSkip?.(entry)),
    // An entry can have several statements, and must leave nothing behind if it is to be repeated.
    create: async (job: LoadJob, entry: TocEntry) =>
      (await restoreEntries(job, archive, { entries: [entry], args: ['--single-transaction'] })).isClean,
  }
  return withTableFinisher(load, archive.entries, keys, async (scheduler) => {
    const remaining = await streamLargeTables(load, archive, selected, { scheduler })
    return [
      ...(await runRestorePass(load, archive, { section: 'data', entries: remaining })),
      ...(await runRestorePass(load, archive, { section: 'post-data', entries: remaining })),
    ]
  })
}

/**
 * Creates indexes and constraints first, and then loads the rows with triggers disabled, so that foreign keys are not
 * checked.
 *
 * A restore of selected tables needs this order if it includes partitions. The rows may reference tables that were not
 * selected, and before PostgreSQL 18 a foreign key cannot be added to a partitioned table as NOT VALID.
 */
async function restoreKeysFirst(
  load: LoadJob,
  archive: LocalArchive,
  selected: readonly TocEntry[],
): Promise<LoadProblem[]> {
  const { keys = [], rest = [] } = Object.groupBy(selected, (entry) => (isIndexOrConstraint(entry) ? 'keys' : 'rest'))
  const problems = await runRestorePass(load, archive, { section: 'post-data', entries: keys })
  const remaining = load.filterRows ? await streamLargeTables(load, archive, rest, { hasKeys: true }) : rest
  return [
    ...problems,
    ...(await runRestorePass(load, archive, { section: 'data', entries: remaining, withoutTriggers: true })),
    ...(await runRestorePass(load, archive, { section: 'post-data', entries: rest })),
  ]
}

/**
 * Restores rows, indexes and constraints with parallel jobs, and returns the entries that remain to be restored, in
 * their original order.
 *
 * The error messages of parallel jobs interleave and cannot be parsed. After an error, this function therefore queries
 * the system catalogs to find out which entries succeeded. Entries whose success the catalogs cannot show are not run
 * in parallel.
 *
 * @param restore - Resolves to false if the server rejected anything.
 */
async function restoreInParallel(
  target: LoadJob,
  entries: readonly TocEntry[],
  restore: (chosen: readonly TocEntry[]) => Promise<boolean>,
): Promise<readonly TocEntry[]> {
  const slow = entries.filter((entry) =>
    entry.kind === 'TABLE DATA' ? isLoadedAtomically(entry) : isIndexOrConstraint(entry),
  )
  if (slow.length < 2) return entries
  const chosen = await withLoadSession(target, (client) => filterCheckable(client, slow))
  if (chosen.length < 2) return entries
  const done = new Set(
    (await restore(chosen)) ? chosen : await withLoadSession(target, (client) => filterRestored(client, chosen)),
  )
  return entries.filter((entry) => !done.has(entry))
}

/** Leaves out not-null constraints, which must be added in order and after the rows. */
const isIndexOrConstraint = ({ kind, sql }: TocEntry): boolean =>
  /^INDEX|^(?:FK )?CONSTRAINT/.test(kind) && !sql.startsWith('ALTER DOMAIN') && !ADD_NOT_NULL.test(sql)

/** Returns true if a table is loaded by a single COPY statement, so that either all of its rows are loaded or none. */
const isLoadedAtomically = (entry: TocEntry): boolean => !hasInserts(entry) && isLoadedDirectly(entry)

/**
 * Returns the pg_dump archive entries whose successful restore can be confirmed with a query afterwards. Only these
 * entries may be restored in parallel, because the error messages of parallel jobs interleave and cannot be parsed.
 */
async function filterCheckable(client: Client, entries: readonly TocEntry[]): Promise<TocEntry[]> {
  const { utf8, tablespaces } = await queryRow<{ utf8: boolean; tablespaces: string[] }>(
    client,
    `select getdatabaseencoding() = 'UTF8' as utf8, array(select spcname::text from pg_tablespace where spcname ~ '^[ -~]+$') as tablespaces`,
  )
  const fit = entries.filter(
    ({ schema, name, tablespace }) =>
      (utf8 || /^[ -~]+$/.test(schema + name)) && (!tablespace || tablespaces.includes(tablespace)),
  )
  const unused = await matchEntryIds(client, fit, UNUSED_TABLES)
  return fit.filter(({ kind, id }) => kind !== 'TABLE DATA' || unused.has(id))
}

/**
 * Returns the pg_dump archive entries that the database already contains: existing indexes and constraints, and the
 * data of non-empty tables. INDEX ATTACH entries are not checked and count as missing, because running them twice is
 * harmless.
 */
async function filterRestored(client: Client, entries: readonly TocEntry[]): Promise<TocEntry[]> {
  const existing = await matchEntryIds(client, entries, EXISTING_KEYS)
  for (const entry of entries)
    if (entry.kind === 'TABLE DATA' && !(await hasNoLoadedRows(client, entry))) existing.add(entry.id)
  return entries.filter(({ id }) => existing.has(id))
}

/**
 * Query that lists the empty tables of the database. Excludes the configuration tables of extensions, because triggers
 * may add rows to those tables during the restore.
 */
const UNUSED_TABLES = `select 'TABLE DATA', relnamespace, relname::text from pg_class where relkind = 'r' and pg_relation_size(oid) = 0
  and oid not in (select unnest(extconfig) from pg_extension)`
/**
 * Query that lists the indexes and constraints of the database. Excludes the foreign keys that the server adds for
 * partitions, because their generated names may equal the name of an archive entry.
 */
const EXISTING_KEYS = `select 'INDEX', relnamespace, relname::text from pg_class where relkind in ('i', 'I') union all
  select case contype when 'f' then 'FK CONSTRAINT' else 'CONSTRAINT' end, relnamespace, relname || ' ' || conname
  from pg_constraint join pg_class on pg_class.oid = conrelid where contype <> 'f' or conparentid = 0`

/**
 * Returns the ids of the archive entries that match a database object. `objects` is a query that lists the kind, schema
 * and name of each object, spelled as in an archive.
 */
async function matchEntryIds(client: Client, entries: readonly TocEntry[], objects: string): Promise<Set<number>> {
  // Group instead of joining. The catalog has no statistics yet, so a join could compare every object with every entry.
  const { rows } = await client.query<{ id: number }>(
    `select unnest(array_agg(id) filter (where id is not null)) as id from (
       select * from unnest($1::int[], $2::text[], $3::text[], $4::text[]) union all
       select null, kind, (select nspname from pg_namespace where oid = schema), name from (${objects}) object (kind, schema, name)
     ) either (id, kind, schema, name) group by kind, schema, name having count(id) * 2 = count(*)`,
    (['id', 'kind', 'schema', 'name'] as const).map((field) => entries.map((entry) => entry[field])),
  )
  return new Set(rows.map(({ id }) => id))
}

const DATA_KINDS = new Set(['TABLE DATA', 'BLOBS', 'BLOB METADATA', 'MATERIALIZED VIEW DATA'])

/** Returns true for rows and large objects, including the privileges, comments and security labels of large objects. */
const isData = ({ kind, name }: TocEntry): boolean =>
  DATA_KINDS.has(kind) || (['ACL', 'COMMENT', 'SECURITY LABEL'].includes(kind) && /^LARGE OBJECTS? /.test(name))

/**
 * Resolves table names to qualified names, and adds their partitions and inheriting tables. A name is `schema.table`.
 * The schema may be omitted if the table name is unique.
 *
 * @throws INPUT_INVALID if a name is unknown or ambiguous.
 */
function resolveTableNames(
  entries: readonly TocEntry[],
  names: readonly string[],
  { source, id }: Manifest,
): Set<string> {
  const tables = entries.filter(({ kind }) => kind === 'TABLE')
  // For an extension's table, a dump has only the data entry.
  const known = [...tables, ...entries.filter(({ kind }) => kind === 'TABLE DATA')]
  const found = new Set<string>()
  for (const name of names) {
    const parts = parseQualifiedName(name)
    const [table, schema] = parts.length > 2 ? [] : parts.reverse()
    const matching = known.filter((entry) => entry.name === table && entry.schema === (schema ?? entry.schema))
    const [match, other] = new Set(matching.map(qualifiedEntryName))
    if (!match || other)
      throw errors.inputInvalid(`${source}/${id} has ${other ? 'several tables' : 'no table'} ${name}`, {
        object: name,
        next: `use a table name from holdfast point show ${source} ${id}. If the table was dropped before this backup, choose an older recovery point: holdfast point list ${source}`,
      })
    found.add(match)
  }
  const byId = new Map(tables.map((table) => [table.id, qualifiedEntryName(table)]))
  const links = entries
    .filter(({ kind }) => kind === 'TABLE' || kind === 'TABLE ATTACH')
    .flatMap((entry) => entry.needs.map((needed) => ({ parent: byId.get(needed), child: qualifiedEntryName(entry) })))
  const children = Map.groupBy(links, ({ parent }) => parent)
  for (const table of found) for (const { child } of children.get(table) ?? []) found.add(child)
  return found
}

/** Returns true if the dump has large objects, and a column of the tables refers to such objects. */
async function needsLargeObjects(load: LoadJob, entries: readonly TocEntry[], tables: ReadonlySet<string>) {
  if (tables.size === 0 || !entries.some(({ kind }) => kind === 'BLOBS')) return false

  // A table whose name cannot be looked up counts too, because a copy-back would otherwise copy empty objects.
  const hasNoneSql = `select where not exists (${LARGE_OBJECT_COLUMNS_SQL})
    and not exists (select from unnest($1::text[]) name where to_regclass(name) is null)`
  return (await withLoadSession(load, (client) => queryByName(client, hasNoneSql, [[...tables]]))).length === 0
}

const isDataOfTables = (tables: ReadonlySet<string>, entry: TocEntry): boolean =>
  entry.kind === 'TABLE DATA' && tables.has(qualifiedEntryName(entry))

/**
 * Returns the entries with the rows of extensions' tables. CREATE EXTENSION creates these tables, so no entry defines
 * them.
 */
export function listExtensionData(entries: readonly TocEntry[]): TocEntry[] {
  const created = new Set(entries.filter(({ kind }) => kind.endsWith('TABLE')).map(qualifiedEntryName))
  return entries.filter((entry) => entry.kind === 'TABLE DATA' && !created.has(qualifiedEntryName(entry)))
}

/**
 * Returns the ids of the data entries that a restore of the named tables loads: their own, and the extensions' entries.
 */
function findDataEntryIds(entries: readonly TocEntry[], names: readonly string[], manifest: Manifest): Set<number> {
  const tables = resolveTableNames(entries, names, manifest)
  return new Set(
    [...entries.filter((entry) => isDataOfTables(tables, entry)), ...listExtensionData(entries)].map(({ id }) => id),
  )
}

/** Returns the fraction of the dump, from 0 to 1, that must be read to restore the named tables. */
export async function estimateDumpFraction(
  { manifest, artifacts }: RestoreJob<unknown>,
  names: readonly string[],
): Promise<number> {
  const archive = findSplitArchive(manifest)
  if (!archive) return 1
  const entries = await readTocEntries(archive, artifacts)
  const ids = findDataEntryIds(entries, names, manifest)

  // Without a server, only the usual types of a column that refers to large objects can be recognized.
  const tables = resolveTableNames(entries, names, manifest)
  const hasObjects = entries.some(
    (entry) => entry.kind === 'TABLE' && tables.has(qualifiedEntryName(entry)) && /\S[ .](?:oid|lo)\b/.test(entry.sql),
  )
  for (const { id, kind } of entries) if (hasObjects && kind === 'BLOBS') ids.add(id)
  return archive.blocks.reduce((sum, { id, length }) => sum + (ids.has(id) ? length : 0), 0) / manifest.sizeBytes
}
