/** Runs pg_restore on a local archive, section by section, with parallel jobs and optionally for selected tables only. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Command } from '../../process/command.ts'
import { withDatabase } from '../postgres-common/connect.ts'
import { programEnvironment } from '../postgres-common/session.ts'
import { databaseArgument } from '../postgres-common/words.ts'
import { type TocEntry, type ArchiveSection, qualifiedEntryName } from './archive-head.ts'
import { patchArchiveFile } from './correct-archive.ts'
import { type FreezableArchive, withFreeze } from './freeze.ts'
import { selectLargeTables, loadTableInParallel, selectTablesToSplit } from './large-tables.ts'
import { isIndexOrConstraint, restoreInParallel } from './parallel.ts'
import { findSplitArchive } from './pieces.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { runPgRestore } from './refused.ts'
import { matchRejectedDefinitions } from './refused-definitions.ts'
import { prepareReload } from './refused-rows.ts'
import { reloadRows } from './reload-rows.ts'
import { isDataOfTables, isDataKind, resolveTableNames } from './rows-of.ts'
import { type ArchiveToc, MISSING_ROWS_WARNING, retryDefinitions, formatMissingWarnings, NOT_VALID_WARNING } from './second-pass.ts'

export interface ArchiveLoadOptions {
  config: ResolvedLogicalConfig
  manifest: Manifest
  /** A superuser connection to any database of the server. */
  connection: string
  /** Name of the database to create. */
  database: string
  /** An existing folder for the dump's files, removed by the caller. */
  dir: string
  jobs: number
  /** True for an isolated instance, which ignores tablespaces and must not connect to other servers. */
  quarantined?: boolean
  /** If set, only the rows of these tables (`schema.table`) are loaded. All definitions are still restored. */
  tables?: readonly string[] | undefined
  /** Returns true for entries to skip. */
  leaveOut?: (entry: TocEntry) => boolean
}

export interface LocalArchive extends ArchiveToc, FreezableArchive {
  /** The file or folder to pass to pg_restore. */
  path: string
}

interface RestorePass {
  /** Sections are restored one at a time, because retried objects must exist before the next section starts. */
  section?: ArchiveSection
  /** Defaults to all entries. */
  entries?: readonly TocEntry[] | undefined
  /** If true, pg_restore also creates the database. */
  creates?: boolean | undefined
  /** Disables triggers, for when foreign keys already exist but the referenced rows do not. */
  unchecked?: boolean | undefined
  /** Rows to load with COPY FREEZE. */
  frozen?: readonly TocEntry[]
}

export const NO_TRIGGERS = { session_replication_role: 'replica' }

/**
 * Restores data and indexes with parallel jobs and everything else serially, then retries the entries that the server rejected. Returns a
 * warning for each object that is missing or NOT VALID.
 */
export async function runRestorePass(
  load: ArchiveLoadOptions,
  archive: LocalArchive,
  pass: RestorePass,
  signal: AbortSignal,
): Promise<string[]> {
  const { section, creates, unchecked, frozen = [] } = pass
  const target = { ...load, signal }
  const restore = async (run: RestoreRun) => runPgRestore(await restoreCommand(load, archive, { creates, unchecked, ...run }), signal)
  if (archive.entries.length === 0) return formatMissingWarnings((await restore({ args: section ? [`--section=${section}`] : [] })).refused)

  const wanted = (pass.entries ?? archive.entries).filter((entry) => (!section || entry.section === section) && !load.leaveOut?.(entry))
  const inParallel = async (entries: readonly TocEntry[]) => (await restore({ entries, args: [`--jobs=${load.jobs}`] })).isClean
  const { rest, refused } = await withFreeze(archive, frozen, async () => {
    const entries = load.jobs > 1 ? await restoreInParallel(target, wanted, inParallel) : wanted
    return { rest: entries, refused: entries.length > 0 ? (await restore({ entries })).refused : [] }
  })

  const loadRows = async (entry: TocEntry) =>
    (await restore({ entries: [entry], args: entry.owner === '' ? [] : [`--role=${entry.owner}`], unchecked: true })).refused[0]?.error
  const rows = await prepareReload(target, [...archive.entries.filter(({ kind }) => kind === 'TABLE'), ...rest], refused)
  const reloaded =
    rows.again.length > 0 ? await withDatabaseSearchPath(archive, () => reloadRows({ ...target, load: loadRows }, rows.again)) : []
  const definitions = matchRejectedDefinitions(rest, refused)
  return [
    ...reloaded,
    ...formatMissingWarnings([...rows.unknown, ...definitions.unknown]),
    ...(await retryDefinitions(target, definitions.again)),
  ]
}

type RestoreRun = Pick<RestorePass, 'entries' | 'creates' | 'unchecked'> & { args?: string[] }

async function restoreCommand(load: ArchiveLoadOptions, { path }: LocalArchive, run: RestoreRun): Promise<Command> {
  const { config, database, dir, quarantined } = load
  const args = [...(run.args ?? []), ...(run.creates ? ['--create', '--dbname=template1'] : [`--dbname=${databaseArgument(database)}`])]
  if (quarantined) args.push('--no-tablespaces')
  if (run.entries) {
    const list = join(dir, 'wanted')
    await writeFile(list, run.entries.map(({ id }) => `${id};\n`).join(''))
    args.push(`--use-list=${list}`)
  }
  return {
    program: join(config.binDir, 'pg_restore'),
    args: ['--no-password', ...args, path],
    env: { ...loadEnvironment(load, run.unchecked ? NO_TRIGGERS : {}), LC_ALL: 'C' },
  }
}

/** Patches the archive while `restore` runs, so that it uses the database's search path instead of an empty one. */
async function withDatabaseSearchPath<T>({ head, entries }: ArchiveToc, restore: () => Promise<T>): Promise<T> {
  const write = (text = '') => patchArchiveFile(head, (sql, kind) => kind === 'SEARCHPATH' && sql.fill(' ').write(text))
  await write('RESET search_path;')
  return restore().finally(() => write(entries.find(({ kind }) => kind === 'SEARCHPATH')?.sql))
}

/** Restores rows, indexes and constraints. The tables must already exist. */
export async function restoreContents(load: ArchiveLoadOptions, archive: LocalArchive, signal: AbortSignal): Promise<string[]> {
  if (!load.tables) return restoreRows(load, archive, archive.entries, signal)
  const tables = resolveTableNames(archive.entries, load.tables, load.manifest)
  const wanted = archive.entries.filter((entry) => !isDataKind(entry.kind) || isDataOfTables(tables, entry))
  const hasPartitions = wanted.some((entry) => entry.kind === 'TABLE ATTACH' && tables.has(qualifiedEntryName(entry)))
  const warnings = await (hasPartitions ? restoreKeysFirst : restoreRows)(load, archive, wanted, signal)
  const lost = warnings.find((warning) => MISSING_ROWS_WARNING.test(warning))
  if (lost !== undefined)
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${load.tables.join(', ')}: ${lost}`, {
      object: load.manifest.id,
      next: 'correct what the message names, or restore another recovery point',
    })
  // A foreign key or CHECK constraint may need rows of tables that were not loaded. A table restore validates them in the target database.
  return warnings.filter((warning) => !NOT_VALID_WARNING.test(warning))
}

async function restoreRows(
  load: ArchiveLoadOptions,
  archive: LocalArchive,
  wanted: readonly TocEntry[],
  signal: AbortSignal,
): Promise<string[]> {
  const data = findSplitArchive(load.manifest)?.data ?? []
  let left = wanted
  for (const table of selectTablesToSplit(wanted, data, load.jobs))
    if (await loadTableInParallel(load, archive, table, signal)) left = left.filter((entry) => entry !== table)
  return [
    ...(await runRestorePass(load, archive, { section: 'data', entries: left, frozen: selectLargeTables(left, data) }, signal)),
    ...(await runRestorePass(load, archive, { section: 'post-data', entries: left }, signal)),
  ]
}

/** Creates keys before loading rows, because before PostgreSQL 18 a partitioned table cannot have a NOT VALID foreign key. */
async function restoreKeysFirst(
  load: ArchiveLoadOptions,
  archive: LocalArchive,
  wanted: readonly TocEntry[],
  signal: AbortSignal,
): Promise<string[]> {
  const { keys = [], rest = [] } = Object.groupBy(wanted, (entry) => (isIndexOrConstraint(entry) ? 'keys' : 'rest'))
  return [
    ...(await runRestorePass(load, archive, { section: 'post-data', entries: keys }, signal)),
    ...(await runRestorePass(load, archive, { section: 'data', entries: rest, unchecked: true }, signal)),
    ...(await runRestorePass(load, archive, { section: 'post-data', entries: rest }, signal)),
  ]
}

/** Returns the environment for a load. It overrides role and database settings, which are meant for the source's applications. */
export function loadEnvironment(load: ArchiveLoadOptions, more: Record<string, string> = {}): Record<string, string> {
  return programEnvironment(withDatabase(load.connection, load.database), {
    // A job may be idle while another builds an index. Servers before PostgreSQL 14 reject this setting.
    ...(Number.parseInt(load.manifest.versions['postgresql'] ?? '', 10) >= 14 && { idle_session_timeout: '0' }),
    default_transaction_read_only: 'off',
    lc_messages: 'C',
    lock_timeout: '0',
    role: 'none',
    synchronous_commit: 'off',
    maintenance_work_mem: '128MB',
    ...more,
  })
}
