/** The runs of pg_restore that fill a database from an archive on this machine: definitions, rows, then indexes and constraints. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Command } from '../../process/command.ts'
import { withDatabase } from '../postgres-common/connect.ts'
import { programEnvironment } from '../postgres-common/session.ts'
import { databaseArgument } from '../postgres-common/words.ts'
import { type Entry, sqlNameOf } from './archive-head.ts'
import { correctArchive } from './correct-archive.ts'
import { type Freezable, withFreeze } from './freeze.ts'
import { largeTables, loadSideBySide, tablesToSplit } from './large-tables.ts'
import { piecesOf } from './pieces.ts'
import type { ReadySource } from './programs.ts'
import { runRestore } from './refused.ts'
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
  section?: 'pre-data' | 'data' | 'post-data'
  /** All of them by default. */
  entries?: readonly Entry[] | undefined
  /** The archive creates the database, too. */
  creates?: boolean
  /** Foreign keys are there already, and the rows that they refer to are not. */
  unchecked?: boolean
  /** Rows to load with COPY FREEZE. */
  frozen?: readonly Entry[]
}

export const NO_TRIGGERS = { session_replication_role: 'replica' }

/** One run of pg_restore, and a second try of what it was refused. Gives a warning for each object that is not as it was. */
export async function restorePass(load: ArchiveLoad, archive: LocalArchive, pass: Pass, signal: AbortSignal): Promise<string[]> {
  const { config, connection, database, dir, jobs, quarantined, leaveOut } = load
  const { section, creates, unchecked, frozen = [] } = pass
  const entries = leaveOut ? (pass.entries ?? archive.entries).filter((entry) => !leaveOut(entry)) : pass.entries
  const command = (args: string[], settings: Record<string, string>): Command => ({
    program: join(config.binDir, 'pg_restore'),
    args: ['--no-password', ...args, archive.path],
    env: loadEnvironment(connection, database, settings),
  })
  const into = `--dbname=${databaseArgument(database)}`
  const args = [`--jobs=${jobs}`, ...(creates ? ['--create', '--dbname=template1'] : [into])]
  if (section) args.push(`--section=${section}`)
  if (quarantined) args.push('--no-tablespaces')
  const list = join(dir, 'wanted')
  if (entries) {
    await writeFile(list, entries.map(({ id }) => `${id};\n`).join(''))
    args.push(`--use-list=${list}`)
  }
  const refused = await withFreeze(archive, frozen, () => runRestore(command(args, unchecked ? NO_TRIGGERS : {}), signal))
  const loadRows = async ({ id, owner }: Entry) => {
    await writeFile(list, `${id};\n`)
    const asOwner = command([into, `--use-list=${list}`, ...(owner === '' ? [] : [`--role=${owner}`])], NO_TRIGGERS)
    return (await runRestore(asOwner, signal))[0]?.error
  }
  const { again, unknown } = await prepareReload(load, entries ?? archive.entries, refused)
  const reload = () => reloadRows({ connection, database, load: loadRows, signal }, again)
  const reloaded = again.length > 0 ? await withDatabasePath(archive, reload) : []
  return [...reloaded, ...missing(unknown), ...(await makeAgain(load, archive, refused))]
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
  // Rows of other tables are not there to keep a foreign key.
  return warnings.filter((warning) => !(NOT_VALID.test(warning) && warning.includes('foreign key')))
}

async function restoreRows(load: ArchiveLoad, archive: LocalArchive, wanted: readonly Entry[], signal: AbortSignal): Promise<string[]> {
  const data = piecesOf(load.manifest)?.data ?? []
  let left = wanted
  for (const table of tablesToSplit(wanted, data, load.jobs))
    if (await loadSideBySide(load, archive, table, signal)) left = left.filter((entry) => entry !== table)
  const entries = left === archive.entries ? undefined : left
  return [
    ...(await restorePass(load, archive, { section: 'data', entries, frozen: largeTables(left, data) }, signal)),
    ...(await restorePass(load, archive, { section: 'post-data', entries }, signal)),
  ]
}

/** Before PostgreSQL 18 a partitioned table takes no foreign key that is NOT VALID: it gets its keys while it is empty. */
async function restoreKeysFirst(
  load: ArchiveLoad,
  archive: LocalArchive,
  wanted: readonly Entry[],
  signal: AbortSignal,
): Promise<string[]> {
  const { keys = [], rest = [] } = Object.groupBy(wanted, ({ kind }) => (/^INDEX|^(?:FK )?CONSTRAINT/.test(kind) ? 'keys' : 'rest'))
  return [
    ...(await restorePass(load, archive, { section: 'post-data', entries: keys }, signal)),
    ...(await restorePass(load, archive, { section: 'data', entries: rest, unchecked: true }, signal)),
    ...(await restorePass(load, archive, { section: 'post-data', entries: rest }, signal)),
  ]
}

/** Settings of the session win over those of roles and databases, which were for the source's programs. */
export function loadEnvironment(connection: string, database: string, more: Record<string, string> = {}): Record<string, string> {
  return programEnvironment(withDatabase(connection, database), {
    default_transaction_read_only: 'off',
    lc_messages: 'C',
    lock_timeout: '0',
    role: 'none',
    synchronous_commit: 'off',
    maintenance_work_mem: '128MB',
    ...more,
  })
}
