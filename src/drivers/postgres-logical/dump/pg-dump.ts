/** Builds and runs the pg_dump commands of a backup, storing and measuring the output of each. */
import { readdir, rm, statfs } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../../core/errors.ts'
import type { Artifact } from '../../../core/records.ts'
import type { Command } from '../../../process/command.ts'
import { run } from '../../../process/run.ts'
import { until } from '../../../process/wait.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { withClient } from '../../../postgres/client.ts'
import { selectionArguments, type TableSelection } from '../../../postgres/relations.ts'
import { blankAttverOptions } from '../../../postgres/attribute-options.ts'
import { programEnvironment, psqlEnvironment } from '../../../postgres/session.ts'
import { databaseArgument } from '../../../postgres/conninfo.ts'
import { patchArchiveFile } from '../../../postgres/dump-toc.ts'
import type { DumpStats } from './archive-reader.ts'
import { pieceFolder, type ReusablePieces, type SplitSizes, storePieces } from './split-archive.ts'
import type { DatabaseInfo } from '../database-info.ts'
import { sendAnswer, waitForToc, splitStage, readDumpStats, measureStage, measureDirectoryCommand } from '../dump-stats.ts'
import type { ResolvedLogicalConfig } from '../programs.ts'
import { runAllOrStop } from '../../../process/concurrency.ts'

export interface DumpContext {
  options: PgDumpOptions
  /** An existing folder for statistics files, archive pieces and directory-format dumps. */
  folder: string
  sink: ArtifactSink
  context: DriverContext
  /** Objects of the base recovery point that need not be uploaded again. */
  stored: ReusablePieces
  onWarning(warning: string): void
}

export interface DumpResult {
  artifacts: Artifact[]
  measured: DumpStats
}

export interface RunningDump {
  /** Resolves to the OIDs of the dumped tables once pg_dump has locked them all. Nothing is stored until `goOn` is called. */
  locked(): Promise<readonly number[]>
  /** Lets the dump be stored if `wanted` is true, and aborts it otherwise. */
  goOn(wanted: boolean): Promise<void>
  finished: Promise<DumpResult>
}

/** Describes one pg_dump run and the artifact that stores its output. */
export interface DumpPart {
  part: string
  role: string
  required: boolean
  contents: ArchivePart
  selection?: TableSelection
  /** If true, the part is stored as an SQL script instead of an archive. */
  script?: boolean
}

export function startDump(dumping: DumpContext, { contents, selection, script, ...part }: DumpPart): RunningDump {
  const { options, folder, sink, context, stored } = dumping
  const file = join(folder, `${part.part}.json`)
  const dump = archiveCommand(contents, options, selection)
  const stages = [dump, measureStage(file), ...(script ? [scriptCommand(options)] : [])]
  const store = async () => {
    if (contents === 'database') {
      const pieces = pieceFolder(folder)
      const onStderr = (text: string) => parseDumpWarnings(text).forEach(dumping.onWarning)
      const storing = {
        stages: [dump, splitStage(file, pieces, options.cutSizes)],
        folder: pieces,
        sink,
        stored,
        signal: context.signal,
        onStderr,
      }
      return { artifacts: await storePieces(storing), measured: await readDumpStats(file) }
    }
    const artifact = await sink.store({ ...part, stages, onStderr: (text) => parseDumpWarnings(text).forEach(dumping.onWarning) })
    return { artifacts: [artifact], measured: await readDumpStats(file) }
  }
  return { finished: store(), locked: () => waitForToc(file, context.signal), goOn: (wanted) => sendAnswer(file, wanted) }
}

/**
 * Starts a parallel dump in the directory format, which needs local disk space. Each file is stored under its own name, so that `pg_restore
 * -Fd` can read the downloaded folder.
 */
export function startDirectoryDump(dumping: DumpContext): RunningDump {
  const { options, context } = dumping
  const folder = join(dumping.folder, 'dump')
  const file = join(dumping.folder, 'directory.json')
  const answered = Promise.withResolvers<void>()
  answered.promise.catch(() => {})
  let ended = false
  const store = async () => {
    await requireSpace(dumping.folder, options)
    const { stderr } = await run(directoryCommand(folder, options), { signal: context.signal })
    ended = true
    parseDumpWarnings(stderr).forEach(dumping.onWarning)
    await patchArchiveFile(join(folder, 'toc.dat'), blankAttverOptions)
    await run(measureDirectoryCommand(folder, file), { signal: context.signal })
    await answered.promise
    return { artifacts: await storeFiles(dumping, folder), measured: await readDumpStats(file) }
  }
  const locked = async () => {
    // pg_dump creates the first data file only after it has locked every table.
    const begun = async () => ended || (await readdir(folder).catch(() => [])).some((name) => /^\d+\.dat$/.test(name))
    await until(begun, { timeoutMs: 24 * 3_600_000, everyMs: 20, what: 'pg_dump to begin with rows', signal: context.signal })
    const tables = await listLockedTables(options)
    return ended || tables.length === 0 ? waitForToc(file, context.signal) : tables
  }
  const goOn = async (wanted: boolean) => (wanted ? answered.resolve() : answered.reject(new Error('the dump is not wanted')))
  return { finished: store(), locked, goOn }
}

async function listLockedTables({ connection, applicationName }: PgDumpOptions): Promise<number[]> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ oid: number }>(
      `select distinct l.relation::int8::float8 as oid from pg_catalog.pg_locks l join pg_catalog.pg_stat_activity a on a.pid = l.pid
       where a.application_name = $1 and l.locktype = 'relation' and l.granted and l.relation >= 16384`,
      [applicationName],
    )
    return rows.map(({ oid }) => oid)
  })
}

async function storeFiles({ options, sink }: DumpContext, folder: string): Promise<Artifact[]> {
  const names = (await readdir(folder)).sort()
  const artifacts: Artifact[] = []
  const store = async (): Promise<void> => {
    for (let name = names.shift(); name !== undefined; name = names.shift()) {
      const file = join(folder, name)
      artifacts.push(await sink.storeFile({ part: `directory/${name}`, role: 'directory-entry', required: true, file }))
      await rm(file)
    }
  }
  await runAllOrStop(
    Array.from({ length: Math.min(options.config.jobs, 4) }, () => store),
    async () => {
      names.length = 0
    },
  )
  return artifacts.sort((a, b) => (a.part < b.part ? -1 : 1))
}

async function requireSpace(folder: string, { facts }: PgDumpOptions): Promise<void> {
  const { bavail, bsize } = await statfs(folder)
  if (bavail * bsize > facts.bytes) return
  throw errors.spaceShort(
    `Cannot dump ${facts.name} into ${folder}: it has ${bavail * bsize} bytes free, and the dump may need ${facts.bytes}`,
    { object: folder, next: 'choose another scratchDir, or set format: custom, which needs about 270 MB' },
  )
}

export type PartName = ResolvedLogicalConfig['parts'][number]

export interface PgDumpOptions {
  config: ResolvedLogicalConfig
  connection: string
  facts: DatabaseInfo
  /** If omitted, pg_dump takes its own snapshot. */
  snapshot?: string | undefined
  /** Identifies the sessions of this attempt, so that they can be found and terminated. */
  applicationName: string
  lockWaitMs: number
  /** Overrides the default sizes for splitting the archive into objects. */
  cutSizes?: SplitSizes | undefined
}

/**
 * Returns the environment for a dump: no statement timeout, prompt detection of a dead client, and a fixed output format. The password is
 * passed here and never in argv.
 */
export function dumpEnvironment({ connection, facts, applicationName }: PgDumpOptions): Record<string, string> {
  const settings = {
    timezone: 'UTC',
    bytea_output: 'hex',
    ...(facts.versionNumber >= 140_000 && { client_connection_check_interval: '2000' }),
    // The database owner may have set a default role that can read less.
    ...(facts.superuser && { role: 'none' }),
  }
  // `LC_ALL=C` keeps the warnings in English, because Holdfast parses them. The server encoding is used because the database's default
  // client encoding may be unable to represent all stored characters.
  return { PGCLIENTENCODING: facts.encoding, ...programEnvironment(connection, settings), PGAPPNAME: applicationName, LC_ALL: 'C' }
}

export type ArchivePart = Exclude<PartName, 'globals'>

const ARGS_BY_PART: Record<ArchivePart, string[]> = { database: [], schema: ['--schema-only'], data: ['--data-only'], plain: [] }

/**
 * Always dumps an uncompressed custom-format archive, because only archives can be measured while streaming. zstd compresses the result
 * later, with a better ratio.
 */
export function archiveCommand(part: ArchivePart, options: PgDumpOptions, selection?: TableSelection): Command {
  const args = ['--format=custom', '--compress=0', ...ARGS_BY_PART[part], ...commonDumpArgs(options, selection)]
  return { program: join(options.config.binDir, 'pg_dump'), args, env: dumpEnvironment(options) }
}

/** Prints the rows of a table in pg_dump's text format, with the given column order. */
export function copyRowsCommand(table: string, columns: string, { config, connection }: PgDumpOptions): Command {
  const same = { timezone: 'UTC', bytea_output: 'hex', extra_float_digits: '3', IntervalStyle: 'postgres' }
  const args = ['-X', '-q', '-w', '-v', 'ON_ERROR_STOP=1', '-c', `copy (select ${columns} from only ${table}) to stdout`]
  return { program: join(config.binDir, 'psql'), args, env: psqlEnvironment(connection, same) }
}

/** Converts an archive to the SQL script that pg_dump would have written. */
const scriptCommand = ({ config }: PgDumpOptions): Command => ({ program: join(config.binDir, 'pg_restore'), args: ['--file=-'] })

/** Dumps several tables in parallel into a new folder. */
function directoryCommand(folder: string, options: PgDumpOptions): Command {
  const args = [
    '--format=directory',
    '--compress=0',
    `--jobs=${options.config.jobs}`,
    '--no-sync',
    `--file=${folder}`,
    ...commonDumpArgs(options),
  ]
  return { program: join(options.config.binDir, 'pg_dump'), args, env: dumpEnvironment(options) }
}

function commonDumpArgs({ config, facts, snapshot, lockWaitMs }: PgDumpOptions, selection: TableSelection = config): string[] {
  // A standby has no rows of unlogged tables.
  const unlogged = facts.replica ? ['--no-unlogged-table-data'] : []
  return [
    ...(snapshot === undefined ? [] : [`--snapshot=${snapshot}`]),
    `--lock-wait-timeout=${lockWaitMs}`,
    '--no-password',
    ...unlogged,
    ...selectionArguments(selection),
  ]
}

export function globalsCommand(options: PgDumpOptions): Command {
  const { config, facts, lockWaitMs } = options
  const passwords = facts.superuser && config.rolePasswords ? [] : ['--no-role-passwords']
  const args = [
    '--globals-only',
    `--database=${databaseArgument(facts.name)}`,
    `--lock-wait-timeout=${lockWaitMs}`,
    '--no-password',
    ...passwords,
  ]
  return { program: join(config.binDir, 'pg_dumpall'), args, env: dumpEnvironment(options) }
}

const MAX_WARNINGS = 20

/** Extracts the warnings of a successful pg_dump for the manifest. Detail lines are joined to their warning, and hints are dropped. */
export function parseDumpWarnings(stderr: string): string[] {
  const warnings: string[] = []
  for (const line of stderr.split('\n').map((text) => text.trim())) {
    const detail = /^pg_\w+: detail: (.*)$/.exec(line)?.[1]
    if (detail !== undefined && warnings.length > 0) warnings[warnings.length - 1] += ` ${detail}`
    else if (line !== '' && !/^pg_\w+: hint: /.test(line)) warnings.push(line)
  }
  return warnings.length <= MAX_WARNINGS
    ? warnings
    : [...warnings.slice(0, MAX_WARNINGS), `… and ${warnings.length - MAX_WARNINGS} more of the kind`]
}
