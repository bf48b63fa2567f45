/** The runs of pg_restore that fill a database from an archive on this machine: definitions, rows, then indexes and constraints. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Command } from '../../process/command.ts'
import { withDatabase } from '../postgres-common/connect.ts'
import { programEnvironment } from '../postgres-common/session.ts'
import { databaseArgument } from '../postgres-common/words.ts'
import { type Entry, type Section, sqlNameOf } from './archive-head.ts'
import { correctArchive } from './correct-archive.ts'
import { type Freezable, withFreeze } from './freeze.ts'
import { largeTables, loadSideBySide, tablesToSplit } from './large-tables.ts'
import { isKey, restoreInParallel } from './parallel.ts'
import { piecesOf } from './pieces.ts'
import type { ReadySource } from './programs.ts'
import { runRestore } from './refused.ts'
import { refusedDefinitions } from './refused-definitions.ts'
import { prepareReload } from './refused-rows.ts'
import { reloadRows } from './reload-rows.ts'
import { holdsRowsOf, isRows, tablesCalled } from './rows-of.ts'
import { type Archive, MISSING_ROWS, makeAgain, missing, NOT_VALID } from './second-pass.ts'

export interface ArchiveLoad {
  config: ReadySource
  manifest: Manifest
  /** Of a superuser, to any database of the server. */
  connection: string
  /** Name of the database to make. */
  database: string
  /** An existing folder for the dump's files, removed by the caller. */
  dir: string
  jobs: number
  /** A copy to look at: it logs in to no other server. */
  quarantined?: boolean
  /** Only their rows, by names as `schema.table`; all definitions come back nevertheless. */
  tables?: readonly string[] | undefined
  /** Entries that are not restored. */
  leaveOut?: (entry: Entry) => boolean
}

export interface LocalArchive extends Archive, Freezable {
  /** What pg_restore is given: the file, or the folder. */
  path: string
}

interface Pass {
  /** One at a time: what the second pass brings back has to be there before the next section. */
  section?: Section
  /** All of them by default. */
  entries?: readonly Entry[] | undefined
  /** The archive creates the database, too. */
  creates?: boolean | undefined
  /** Foreign keys are there already, and the rows that they refer to are not. */
  unchecked?: boolean | undefined
  /** Rows to load with COPY FREEZE. */
  frozen?: readonly Entry[]
}

export const NO_TRIGGERS = { session_replication_role: 'replica' }

/**
 * Restores what takes long with several jobs, the rest with one, and tries again what that one was refused. Gives a warning for
 * each object that is not as it was.
 */
export async function restorePass(load: ArchiveLoad, archive: LocalArchive, pass: Pass, signal: AbortSignal): Promise<string[]> {
  const { section, creates, unchecked, frozen = [] } = pass
  const place = { ...load, signal }
  const restore = async (run: Run) => runRestore(await restoreCommand(load, archive, { creates, unchecked, ...run }), signal)
  if (archive.entries.length === 0) return missing((await restore({ args: section ? [`--section=${section}`] : [] })).refused)

  const wanted = (pass.entries ?? archive.entries).filter((entry) => (!section || entry.section === section) && !load.leaveOut?.(entry))
  const inParallel = async (entries: readonly Entry[]) => (await restore({ entries, args: [`--jobs=${load.jobs}`] })).isClean
  const { rest, refused } = await withFreeze(archive, frozen, async () => {
    const entries = load.jobs > 1 ? await restoreInParallel(place, wanted, inParallel) : wanted
    return { rest: entries, refused: entries.length > 0 ? (await restore({ entries })).refused : [] }
  })

  const loadRows = async (entry: Entry) =>
    (await restore({ entries: [entry], args: entry.owner === '' ? [] : [`--role=${entry.owner}`], unchecked: true })).refused[0]?.error
  const rows = await prepareReload(place, [...archive.entries.filter(({ kind }) => kind === 'TABLE'), ...rest], refused)
  const reloaded = rows.again.length > 0 ? await withDatabasePath(archive, () => reloadRows({ ...place, load: loadRows }, rows.again)) : []
  const definitions = refusedDefinitions(rest, refused)
  return [...reloaded, ...missing([...rows.unknown, ...definitions.unknown]), ...(await makeAgain(place, definitions.again))]
}

type Run = Pick<Pass, 'entries' | 'creates' | 'unchecked'> & { args?: string[] }

async function restoreCommand(load: ArchiveLoad, { path }: LocalArchive, run: Run): Promise<Command> {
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

/** Meanwhile the archive sets the search path of the database, in place of the empty one. */
async function withDatabasePath<T>({ head, entries }: Archive, restore: () => Promise<T>): Promise<T> {
  const write = (text = '') => correctArchive(head, (sql, kind) => kind === 'SEARCHPATH' && sql.fill(' ').write(text))
  await write('RESET search_path;')
  return restore().finally(() => write(entries.find(({ kind }) => kind === 'SEARCHPATH')?.sql))
}

/** Rows, indexes and constraints, once the tables are there. */
export async function restoreContents(load: ArchiveLoad, archive: LocalArchive, signal: AbortSignal): Promise<string[]> {
  if (!load.tables) return restoreRows(load, archive, archive.entries, signal)
  const tables = tablesCalled(archive.entries, load.tables, load.manifest)
  const wanted = archive.entries.filter((entry) => !isRows(entry.kind) || holdsRowsOf(tables, entry))
  const hasPartitions = wanted.some((entry) => entry.kind === 'TABLE ATTACH' && tables.has(sqlNameOf(entry)))
  const warnings = await (hasPartitions ? restoreKeysFirst : restoreRows)(load, archive, wanted, signal)
  const lost = warnings.find((warning) => MISSING_ROWS.test(warning))
  if (lost !== undefined)
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${load.tables.join(', ')}: ${lost}`, {
      object: load.manifest.id,
      next: 'correct what the message names, or restore another recovery point',
    })
  // A foreign key or a check may need the rows of other tables. A copy-back validates them, where those rows are.
  return warnings.filter((warning) => !NOT_VALID.test(warning))
}

async function restoreRows(load: ArchiveLoad, archive: LocalArchive, wanted: readonly Entry[], signal: AbortSignal): Promise<string[]> {
  const data = piecesOf(load.manifest)?.data ?? []
  let left = wanted
  for (const table of tablesToSplit(wanted, data, load.jobs))
    if (await loadSideBySide(load, archive, table, signal)) left = left.filter((entry) => entry !== table)
  return [
    ...(await restorePass(load, archive, { section: 'data', entries: left, frozen: largeTables(left, data) }, signal)),
    ...(await restorePass(load, archive, { section: 'post-data', entries: left }, signal)),
  ]
}

/** Before PostgreSQL 18 a partitioned table takes no foreign key that is NOT VALID: it gets its keys while it is empty. */
async function restoreKeysFirst(
  load: ArchiveLoad,
  archive: LocalArchive,
  wanted: readonly Entry[],
  signal: AbortSignal,
): Promise<string[]> {
  const { keys = [], rest = [] } = Object.groupBy(wanted, (entry) => (isKey(entry) ? 'keys' : 'rest'))
  return [
    ...(await restorePass(load, archive, { section: 'post-data', entries: keys }, signal)),
    ...(await restorePass(load, archive, { section: 'data', entries: rest, unchecked: true }, signal)),
    ...(await restorePass(load, archive, { section: 'post-data', entries: rest }, signal)),
  ]
}

/** Settings of the session win over those of roles and databases, which were for the source's programs. */
export function loadEnvironment(load: ArchiveLoad, more: Record<string, string> = {}): Record<string, string> {
  return programEnvironment(withDatabase(load.connection, load.database), {
    // A job waits idle while another one builds a key. Older servers refuse the name.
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
