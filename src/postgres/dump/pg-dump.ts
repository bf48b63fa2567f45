/** Runs the pg_dump commands of a backup, stores their output, and computes its row counts and digests. */
import { join } from 'node:path'
import { Readable } from 'node:stream'
import type { Artifact } from '../../core/records/schemas.ts'
import type { Warning } from '../../core/warnings.ts'
import { prepareConnection } from '../connection/client.ts'
import { databaseArgument, pgEnvironment } from '../connection/conninfo.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { mergeDumpSettings } from '../extensions.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { type DumpSelection, selectionArguments } from '../backup/table-selection.ts'
import { programEnvironment, psqlSession } from '../connection/session-settings.ts'
import type { Command } from '../../util/process/command.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { type ProgramOutput, withProgramOutput } from '../../util/process/read-output.ts'
import type { BackupJob, Job } from '../../driver-kit/job.ts'
import { getSplitSizes, type LogicalSourceConfig } from '../dump-config.ts'
import type { DatabaseInfo } from './database-info.ts'
import { type ArchiveReader, openArchive } from './measure-archive.ts'
import { MIN_PARALLEL_BYTES } from './parallel-limits.ts'
import { type StoredArchive, storeArchive } from './store-archive.ts'

/** The settings that all dumps of one snapshot share. */
export interface PgDumpOptions extends Pick<Job<LogicalSourceConfig>, 'config' | 'connection'> {
  binDir: string
  info: DatabaseInfo
  /** The objects to dump, unless a part has its own selection. Defaults to the whole database. */
  selection?: DumpSelection
  /** ID of the exported snapshot to dump from. If omitted, pg_dump takes its own snapshot. */
  snapshot?: string
  /** The `application_name` by which the sessions of this backup attempt can be found and terminated. */
  applicationName: string
}

/** The context of the dumps that one backup attempt takes from one snapshot. */
export interface DumpJob extends BackupJob<LogicalSourceConfig>, PgDumpOptions {
  /** An existing scratch folder for the temporary files of the dumps. */
  folder: string
  onWarning(warning: Warning): void
}

export interface RunningDump {
  /**
   * Resolves to the OIDs of the dumped tables once every pg_dump process has locked its tables. The dump then pauses
   * until `release` is called, so that the caller can check the tables before anything is uploaded.
   */
  locked(): Promise<readonly number[]>
  /**
   * Ends the pause that follows pg_dump's locking of the tables. Uploads the dump if `shouldStore` is true, and
   * otherwise aborts it.
   */
  release(shouldStore: boolean): Promise<void>
  finished: Promise<StoredArchive>
}

/** Describes an SQL script with the rows of some tables, and the artifact that stores it. */
export interface DumpPart {
  part: string
  role: string
  required: boolean
  /** The tables, as pg_dump patterns. */
  tables: string[]
}

/** Returns false for a small database, which does not repay the start of a thread. */
export const isWorthThreads = ({ config, info }: DumpJob): boolean =>
  info.bytes >= 2 * (config.minParallelBytes ?? MIN_PARALLEL_BYTES)

/** Returns the options that all archives of a backup share. */
export function selectStoreOptions(job: DumpJob, output: ProgramOutput) {
  return { sink: job.sink, sizes: getSplitSizes(job.config), output: isWorthThreads(job) ? output : undefined }
}

/** Starts one pg_dump for the whole selection of the backup. */
export const startDump = (job: DumpJob): RunningDump =>
  startArchiveDump(
    job,
    () => archiveCommand(job),
    (archive, output) => storeArchive(archive, selectStoreOptions(job, output)),
  )

/** Starts a dump of the rows of some tables, which is stored as an SQL script. */
export function startScriptDump(job: DumpJob, { tables, ...part }: DumpPart): RunningDump {
  const { sink, signal } = job
  const buildCommand = () => pgDumpCommand(job, ['--data-only'], { tables })
  return startArchiveDump(job, buildCommand, async (archive) => {
    const stdin = Readable.from(copyArchive(archive), { objectMode: false })
    // pg_restore exits without waiting for the end of its input, which a pipeline accepts only from a later stage.
    const restore = { program: join(job.binDir, 'pg_restore'), args: ['--file=-'], hasBulkOutput: true }
    const toScript = startChain([{ program: 'cat', args: [] }, restore], { signal, stdin })
    const artifact = await sink.storeChunked({ ...part, stream: toScript.stdout }).finally(() => toScript.stop())
    reportWarnings(job, toScript.ended()[1]?.stderr ?? '')
    return { artifacts: [artifact], stats: archive.measure() }
  })
}

async function* copyArchive(archive: ArchiveReader): AsyncGenerator<Buffer> {
  yield archive.contents
  for await (const chunk of archive.read()) yield Buffer.from(chunk)
}

interface ArchiveDump extends RunningDump {
  /** Resolves when the table of contents was read. */
  archive: Promise<ArchiveReader>
  /** Resolves when pg_dump has succeeded, which may be before its output is stored. */
  ended: Promise<void>
}

/**
 * Runs a pg_dump command with the custom format. After the dump was released, `store` must read the archive to its end.
 *
 * @param buildCommand - Called when pg_dump starts, so that its password is fresh.
 * @param after - pg_dump starts when this promise has resolved.
 */
export function startArchiveDump(
  job: DumpJob,
  buildCommand: () => Promise<Command>,
  store: (archive: ArchiveReader, output: ProgramOutput) => Promise<StoredArchive>,
  after: Promise<unknown> = Promise.resolve(),
): ArchiveDump {
  const { released, release } = createRelease()
  const opened = Promise.withResolvers<ArchiveReader>()
  opened.promise.catch(() => {})
  const ended = Promise.withResolvers<void>()
  ended.promise.catch(() => {})
  const run = (dump: Command) =>
    withProgramOutput(dump, job, async (output) => {
      const { chunks, chain } = output
      chain.done.then(ended.resolve, () => {})
      const archive = await openArchive(chunks)
      opened.resolve(archive)
      await released
      const stored = await store(archive, output).catch((error: unknown) => {
        // If pg_dump failed, its error is the cause of the errors of the programs that read its output.
        throw chain.stdout.errored ?? error
      })
      reportWarnings(job, chain.ended()[0]?.stderr ?? '')
      return stored
    })
  const finished = after.then(buildCommand).then(run)
  finished.catch(opened.reject)
  finished.catch(ended.reject)
  return {
    finished,
    archive: opened.promise,
    ended: ended.promise,
    locked: async () => listTableOids((await opened.promise).entries),
    release,
  }
}

/**
 * Returns the OIDs of the tables that have an archive entry of one of the kinds. By default, these are definitions and
 * rows.
 */
export const listTableOids = (entries: readonly TocEntry[], kinds = ['TABLE', 'TABLE DATA']): number[] =>
  entries.filter(({ kind }) => kinds.includes(kind)).map(({ oid }) => oid)

export function createRelease(): Pick<RunningDump, 'release'> & { released: Promise<void> } {
  const { promise, resolve, reject } = Promise.withResolvers<void>()
  promise.catch(() => {})
  return {
    released: promise,
    release: async (shouldStore) => (shouldStore ? resolve() : reject(new Error('the dump was stopped'))),
  }
}

/** Stores the roles and tablespaces of the server. */
export async function storeGlobals(job: DumpJob): Promise<Artifact> {
  const { config, info } = job
  job.onProgress({ phase: 'dump the roles' })
  const args = ['--globals-only', `--database=${databaseArgument(info.name)}`]
  if (!info.superuser || !config.rolePasswords) args.push('--no-role-passwords')
  const stages = [await dumpProgramCommand(job, 'pg_dumpall', args)]
  return job.sink.store({
    part: 'globals',
    role: 'globals',
    required: true,
    stages,
    onStderr: (stderr) => reportWarnings(job, stderr),
  })
}

/** Builds the pg_dump command for the definitions and rows of a selection, by default the selection in `options`. */
export const archiveCommand = (options: PgDumpOptions, selection = options.selection ?? {}): Promise<Command> =>
  pgDumpCommand(options, [], selection)

/**
 * Like `archiveCommand`, for a restored database. A restore may have skipped every selected view, and pg_dump fails if
 * `--table` matches nothing. A catalog is therefore both selected and excluded.
 */
export async function restoredArchiveCommand(options: PgDumpOptions, selection: DumpSelection = {}): Promise<Command> {
  const command = await archiveCommand(options, selection)
  if (selection.tables?.length)
    return { ...command, args: [...command.args, '--table=pg_catalog.pg_am', '--exclude-table=pg_catalog.pg_am'] }
  return command
}

/**
 * Builds the pg_dump command that reads only the rows of the tables that match the patterns. `--data-only` would also
 * warn about each self-referencing foreign key.
 */
export const rowsCommand = (options: PgDumpOptions, tables: readonly string[]): Promise<Command> =>
  pgDumpCommand(options, ['--section=data'], { tables })

/**
 * Builds a pg_dump command. The output has the custom format, because only that format lets Holdfast compute row counts
 * and digests while streaming. Compression is off, because zstd compresses the dump later with a better ratio.
 */
async function pgDumpCommand(
  options: PgDumpOptions,
  contentArgs: string[],
  selection: DumpSelection,
): Promise<Command> {
  const args = ['--format=custom', ...contentArgs, '--compress=0', ...selectionArguments(selection)]
  if (options.snapshot) args.push(`--snapshot=${options.snapshot}`)
  // A standby has no rows of unlogged tables.
  if (options.info.replica) args.push('--no-unlogged-table-data')
  return { ...(await dumpProgramCommand(options, 'pg_dump', args)), hasBulkOutput: true }
}

/**
 * Builds a pg_dump or pg_dumpall command. Its session has no statement timeout, detects a dead client promptly, and
 * prints values in a fixed format. The password is never in the arguments.
 */
async function dumpProgramCommand(options: PgDumpOptions, name: string, args: string[]): Promise<Command> {
  const { config, binDir, info, applicationName } = options
  const connection = await prepareConnection(options.connection)
  const settings = listDumpSettings(info)
  // A pooler passes on only the time zone. pg_dump disables the timeouts itself, and the preflight checks the defaults
  // of the other settings.
  const isPooled = isBehindPooler(connection)
  const session = isPooled
    ? { ...pgEnvironment(connection), PGTZ: settings.timezone }
    : programEnvironment(connection, settings)
  return {
    program: join(binDir, name),
    args: [
      ...args,
      ...(isPooled && info.superuser ? ['--role=none'] : []),
      `--lock-wait-timeout=${config.lockWaitMs ?? 60_000}`,
      '--no-password',
    ],
    // `LC_ALL=C` keeps the warnings in English, because Holdfast parses them. The server encoding is used because the
    // database's default client encoding may be unable to represent all stored characters.
    env: { PGCLIENTENCODING: info.encoding, ...session, PGAPPNAME: applicationName, LC_ALL: 'C' },
  }
}

/** Returns the settings that a session needs for a dump, and that pg_dump does not set itself. */
export const listDumpSettings = (info: DatabaseInfo) => ({
  timezone: 'UTC',
  bytea_output: 'hex',
  ...mergeDumpSettings(Object.keys(info.extensions)),
  ...(info.versionNumber >= 140_000 && { client_connection_check_interval: '2000' }),
  // The database owner may have set a default role that can read less.
  ...(info.superuser && { role: 'none' }),
  // Errors are recognized by their English text. Only a superuser may choose the language.
  ...(info.superuser && { lc_messages: 'C' }),
})

/** The settings with which a session prints values as in a dump. */
export const DUMP_TEXT_SETTINGS = {
  timezone: 'UTC',
  bytea_output: 'hex',
  extra_float_digits: '3',
  IntervalStyle: 'postgres',
}

/**
 * Builds a psql command that prints rows in pg_dump's text format.
 *
 * @param table - The SQL name of a table, or a query in parentheses.
 * @param columns - Overrides the column order of a table.
 */
export async function copyRowsCommand(
  table: string,
  columns: string | undefined,
  options: PgDumpOptions,
  plannerSettings: Record<string, string> = {},
): Promise<Command> {
  const { binDir, info } = options
  const connection = await prepareConnection(options.connection)
  const settings = { ...DUMP_TEXT_SETTINGS, ...plannerSettings, role: 'none' }
  const copy = `copy ${table} ${columns ? `(${columns})` : ''} to stdout (encoding '${info.encoding}')`
  const { env, args } = psqlSession(connection, { ...settings, ...mergeDumpSettings(Object.keys(info.extensions)) })
  return {
    program: join(binDir, 'psql'),
    args: ['-X', '-q', '-w', '-v', 'ON_ERROR_STOP=1', ...args, '-c', copy],
    env,
    hasBulkOutput: true,
  }
}

const MAX_WARNINGS = 20

/**
 * Reports the warnings of a successful pg_dump for the manifest. Detail lines are joined to their warning, and hints
 * are dropped.
 */
function reportWarnings({ onWarning }: DumpJob, stderr: string): void {
  const warnings: string[] = []
  for (const line of stderr.split('\n').map((text) => text.trim())) {
    const detail = /^pg_\w+: detail: (.*)$/.exec(line)?.[1]
    if (detail !== undefined && warnings.length > 0) warnings[warnings.length - 1] += ` ${detail}`
    else if (line !== '' && !/^pg_\w+: hint: /.test(line)) warnings.push(line)
  }
  const messages = warnings.slice(0, MAX_WARNINGS)
  if (warnings.length > MAX_WARNINGS) messages.push(`… and ${warnings.length - MAX_WARNINGS} more warnings`)
  for (const message of messages) onWarning({ id: 'engine-output', message })
}
