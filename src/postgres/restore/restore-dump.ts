/** Restores a logical recovery point to a new, isolated PostgreSQL instance. */
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { omissionLines } from '../../core/points/omissions.ts'
import { describeSkippedChecks } from '../../core/points/verification-failures.ts'
import { probeExtensions } from '../verify/extension-checks.ts'
import { toWarnings } from '../../core/warnings.ts'
import { formatConnection, queryRows, queryValue, withClient } from '../connection/client.ts'
import { warnAboutDumpLosses } from '../backup/dump-losses.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import {
  initScratchCluster,
  makeScratchFolder,
  scratchSocketDir,
  startInstance,
} from '../instance/isolated-instance.ts'
import { configureScratchInstance, type ScratchSetup } from '../instance/scratch-settings.ts'
import { readRecordedSettings, type ServerSettings } from '../server/server-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { run } from '../../util/process/run.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import type { RestoredInstance, RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { findRestoreBinDir, readRecordedSource } from '../dump/database-info.ts'
import { isSkippedByRestore } from '../dump/find-omissions.ts'
import { analyzeTables } from '../load/analyze.ts'
import { estimateDumpFraction } from '../load/load-archive.ts'
import { type InstanceLoad, loadAsLogin, mayHaveUntrustedCode, mayNeedSuperuser } from '../load/instance-login.ts'
import type { LoadJob } from '../load/load-job.ts'
import { loadDatabase, loadRoles, restoreSearchPath } from '../load/roles-and-database.ts'
import { toProblemWarning } from '../load/load-problems.ts'
import { isAboutMissingSetting } from '../load/server-errors.ts'
import { handOverEventTriggers, withoutLoginTriggers } from '../instance/login-triggers.ts'
import {
  canHaveWorkObjects,
  createWorkTableTest,
  describeWorkEntries,
  listWorkEntries,
} from '../backup/work-objects.ts'
import { readMachine, SESSIONS_PER_JOB, sizeInstanceLoad } from '../load/size-load.ts'
import { readEntries } from '../load/plan-load.ts'

/**
 * The `max_wal_size` of a restored instance, in MB. The value is small so that WAL files are recycled, because they
 * share the disk with the restored database.
 */
const WAL_MB = 256

/** Settings for a disposable instance, which trade crash safety for load speed. */
export const LOAD_SETTINGS = {
  fsync: 'off',
  full_page_writes: 'off',
  synchronous_commit: 'off',
  wal_level: 'minimal',
  max_wal_senders: '0',
  autovacuum: 'off',
  max_wal_size: `${WAL_MB}MB`,
  wal_init_zero: 'off',
  checkpoint_warning: '0',
}
/**
 * The file in the folder of an instance that has the table of contents of its dump. A verification reads the
 * definitions from it.
 */
export const CONTENTS_FILE = 'contents'

const countConnections = (jobs: number): number => Math.max(30, 10 + SESSIONS_PER_JOB * jobs)
const SCRATCH_SETTINGS = {
  ...LOAD_SETTINGS,
  checkpoint_timeout: '30min',
  lc_messages: 'C',
}

/**
 * Creates an isolated instance in `job.dir` and loads the recovery point into it. With the option `tables`, loads all
 * definitions but only the rows of those tables.
 *
 * The code of the dump's owners gets no privileges, except in a verification, and in a whole database that only a
 * superuser can load. Such an instance has `isUntrusted`.
 *
 * @param options - With `loadsAllRows`, the option `tables` does not limit the rows.
 * @throws SPACE_SHORT if the directory has too little free space.
 */
export async function restoreDatabase(
  job: RestoreJob<LogicalSourceConfig>,
  { loadsAllRows = false } = {},
): Promise<RestoreOutput> {
  const { config, manifest, dir } = job
  const tables = loadsAllRows ? undefined : job.options.tables
  const { name: database, bootstrapRole } = readRecordedSource(manifest).database
  const binDir = await findRestoreBinDir(job)
  await makeScratchFolder(dir, SCRATCH_USER)
  await requireSpace(job, tables ? await estimateDumpFraction(job, tables) : 1)
  const { jobs, indexMemory } = await chooseLoadSize(job)
  const setup = await initScratchInstance(job, binDir, jobs)

  const server = { host: scratchSocketDir(dir), port: '5432', user: bootstrapRole }
  // The restored database settings may include a `temp_file_limit` that is too low to build an index. It is lifted only
  // here, because on a live server it protects the disk.
  const connection = await withoutLoginTriggers(
    formatConnection({ ...server, dbname: 'template1', options: '-c temp_file_limit=-1' }),
  )
  if (database === 'postgres') await queryRows(connection, 'drop database postgres')
  const load: LoadJob = {
    ...job,
    binDir,
    connection,
    database,
    dir: join(dir, 'dump'),
    jobs,
    indexMemory: indexMemory ?? setup.settings['maintenance_work_mem'],
    analyzedTables: [],
    matchedTables: job.depth === 'full' && !config.events ? [] : undefined,
    isSuperuser: true,
    isIsolated: true,
    tables,
    // The increments of an event store build on the rows of its base.
    filterRows: config.events ? undefined : job.filterRows,
  }
  const providerOnly = new Set(readRecordedSource(manifest).providerOnly)
  const workEntries = await selectWorkEntries(job, tables)
  const workIds = new Set(workEntries.map(({ id }) => id))
  load.shouldSkip = (entry) => providerOnly.has(describeEntry(entry)) || workIds.has(entry.id)
  const loadNotes = describeWorkEntries(manifest, workEntries)
  load.onNote = (note) => loadNotes.push(note)
  let contents: Buffer | undefined
  load.onContents = (stored) => {
    contents = stored
  }
  await setCustomParameters(connection, setup.remaining)
  await mkdir(load.dir, { mode: 0o700 })
  job.onProgress({ phase: 'create the roles' })
  const fail = (error: unknown) => throwLoadFailure(job, error, setup.notes)
  const roleWarnings = await loadRoles(load).catch(fail)
  const { problems, isUntrusted, ...loaded } = await loadInstance(job, load).catch(fail)
  const warnings = [
    ...toWarnings('settings', ...setup.warnings),
    ...roleWarnings,
    ...problems.map((problem) => toProblemWarning(problem, manifest)),
    ...loaded.warnings,
    ...(await handOverEventTriggers(connection)),
  ]
  // A verification reports only warnings, and a setting that was not recorded may be their cause.
  const lacksSetting = problems.some((problem) => 'error' in problem && isAboutMissingSetting(problem.error.message))
  if (lacksSetting) warnings.push(...toWarnings('settings', ...setup.notes))
  await run({ program: 'rm', args: ['-rf', '--', load.dir] })
  if (contents) await writeFile(join(dir, CONTENTS_FILE), contents, { flag: 'wx', mode: 0o600 })

  const target: RestoredInstance = {
    kind: 'scratch',
    dir,
    connection: formatConnection({ ...server, dbname: database }),
    database,
    matchedTables: load.matchedTables,
    isUntrusted,
    restartOptions: { binDir, settings: chooseServerSettings(manifest, jobs) },
  }
  warnings.push(...(await warnAboutDumpLosses(target.connection, job.signal)))
  const bytes = await queryValue<number>(target.connection, 'select pg_database_size(current_database())::float8')
  const notes = omissionLines(
    manifest.omissions?.filter((omission) => omission.cause === 'unavailable' || isSkippedByRestore(omission)),
  )
  if (!lacksSetting) notes.push(...setup.notes)
  const unprobed = await probeExtensions(target.connection, { signal: job.signal, isDump: true, skipsProbes: true })
  notes.push(...loadNotes, ...describeSkippedChecks(unprobed))
  return {
    target,
    bytes,
    notes: notes.length > 0 ? notes : undefined,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

/** Loads the database with the fewest privileges that suffice. */
async function loadInstance(job: RestoreJob<unknown>, load: LoadJob): Promise<InstanceLoad & { isUntrusted?: true }> {
  if (job.depth !== undefined) return { ...(await loadAsSuperuser(load)), isUntrusted: true }
  if (!(await mayHaveUntrustedCode(load))) return loadAsSuperuser(load)

  // Selected tables are restored for a copy-back.
  if (job.options.tables) return loadAsLogin(load)

  // A whole database must be complete. An imported dump often has objects that only a superuser may create.
  if (!job.manifest.imported) {
    const loaded = await loadAsLogin(load)
    if (!loaded.problems.some(mayNeedSuperuser)) return loaded
    await resetLoad(load)
  }
  return { ...(await loadAsSuperuser(load)), isUntrusted: true }
}

async function loadAsSuperuser(load: LoadJob): Promise<InstanceLoad> {
  const problems = await loadDatabase(load, () => restoreSearchPath(load))
  return { problems, warnings: toWarnings('statistics', ...(load.tables ? [] : await analyzeTables(load))) }
}

/** Removes the database and the files of a load, so that it can be repeated. */
async function resetLoad(load: LoadJob): Promise<void> {
  // DROP DATABASE refuses a template, and a database that has subscriptions.
  await queryRows(load.connection, 'update pg_database set datistemplate = false where datname = $1', load.database)
  await queryRows(load.connection, 'delete from pg_subscription')
  await queryRows(load.connection, `drop database ${quoteIdentifier(load.database)} with (force)`)
  await run({ program: 'rm', args: ['-rf', '--', load.dir] })
  await mkdir(load.dir, { mode: 0o700 })
  load.analyzedTables = []
}

/** An operator waits for a restore, so it uses the whole machine. A verification may share it with the live server. */
async function chooseLoadSize(job: RestoreJob<LogicalSourceConfig>): Promise<Pick<LoadJob, 'jobs' | 'indexMemory'>> {
  const { jobs: requestedJobs } = job.options
  if (!job.promote) return { jobs: requestedJobs ?? job.config.jobs }
  const { sizes } = await readRecordedSettings(job)
  return sizeInstanceLoad(await readMachine(), { requestedJobs, sourceKb: sizes['maintenance_work_mem'] })
}

/** Lists the work objects to leave out. A restore of selected tables keeps them if the user names a work table. */
async function selectWorkEntries(
  job: RestoreJob<LogicalSourceConfig>,
  tables?: readonly string[],
): Promise<TocEntry[]> {
  const { manifest } = job
  if (!canHaveWorkObjects(manifest) || tables?.some(createWorkTableTest(manifest))) return []
  return listWorkEntries(manifest, await readEntries(job))
}

/** Matches a line of the server log that reports the end of a session or of the server, and captures the message. */
const FATAL_LINE =
  /^\S+ \S+ \S+ \[\d+\] (?:(?:FATAL|PANIC): +(?!database ".*" does not exist|connection to client lost|.*protocol synchronization)|LOG: +(?=.* was terminated by signal))(.*)/m
/**
 * Matches the failures that do not depend on the dump: the worker lacks disk space or memory, or another process
 * stopped the server.
 */
const EXTERNAL_FAILURE =
  /No space left|quota exceeded|out of memory|by signal (?:9|15)\b|administrator command|shutting down|postmaster exit|too many clients/

/**
 * Throws the error for a failed load. Nothing else uses the instance, so a fatal error in its log is the cause, and
 * would occur again. The same holds for a statement that the server rejected.
 */
async function throwLoadFailure(
  { dir, manifest, signal }: RestoreJob<unknown>,
  error: unknown,
  notes: readonly string[],
): Promise<never> {
  const isRejected = error instanceof Error && 'severity' in error
  if (signal.aborted || !(isRejected || hasErrorCode(error, 'PROCESS_FAILED', 'SOURCE_UNREACHABLE'))) throw error
  const log = await readFile(join(dir, 'data.log'), 'utf8').catch(() => '')
  const reason = FATAL_LINE.exec(log)?.[1] ?? (isRejected ? messageOf(error) : undefined)
  if (reason === undefined) throw error
  const object = `${manifest.source}/${manifest.id}`
  const causes = isAboutMissingSetting(reason) ? notes : []
  const isExternal = EXTERNAL_FAILURE.test(reason)
  throw errors.processFailed(
    [`Cannot load ${object} into a new instance: PostgreSQL reports: ${reason}`, ...causes].join('; '),
    {
      object,
      cause: error,
      retryable: isExternal,
      details: isExternal ? { isDataAtFault: false } : {},
    },
  )
}

/**
 * Sets custom parameters for all sessions of the instance. The values are not part of any SQL text, which the server
 * could log.
 */
async function setCustomParameters(connection: string, settings: ServerSettings): Promise<void> {
  for (const [name, value] of Object.entries(settings))
    await withClient(connection, {}, async (client) => {
      await client.query('select set_config($1, $2, false)', [name, value])
      await client.query(`alter role all set ${name.split('.').map(quoteIdentifier).join('.')} from current`)
    })
}

/** Starts the temporary PostgreSQL server whose data directory is `<dir>/data`, unless it is already running. */
export function startScratchInstance(
  { dir, manifest, signal }: Pick<RestoreJob<unknown>, 'dir' | 'manifest' | 'signal'>,
  binDir: string,
  jobs: number,
) {
  return startInstance({ dataDir: join(dir, 'data'), binDir, settings: chooseServerSettings(manifest, jobs), signal })
}

function chooseServerSettings(manifest: RestoreJob<unknown>['manifest'], jobs: number): Record<string, string> {
  // With `wal_level=minimal`, PostgreSQL 19 refuses to create a subscription that has `retain_dead_tuples`.
  const { hasSubscriptions = true } = readRecordedSource(manifest).database
  return {
    ...SCRATCH_SETTINGS,
    max_connections: String(countConnections(jobs)),
    ...(hasSubscriptions && { wal_level: 'replica' }),
  }
}

async function initScratchInstance(
  job: RestoreJob<LogicalSourceConfig>,
  binDir: string,
  jobs: number,
): Promise<ScratchSetup> {
  const { manifest, dir, signal } = job
  const { bootstrapRole, name } = readRecordedSource(manifest).database
  const dataDir = join(dir, 'data')
  job.onProgress({ phase: 'start a temporary server' })
  // Use the source's bootstrap superuser, so that system objects have the same owner.
  const args = ['-U', bootstrapRole, '-A', 'trust', '-N', '-E', 'UTF8', '--locale=C', '--no-instructions']
  await initScratchCluster(dir, binDir, args, signal)
  const setup = await configureScratchInstance(job, {
    dataDir,
    binDir,
    database: name,
    connections: countConnections(jobs),
  })
  await startScratchInstance(job, binDir, jobs)
  return setup
}

/**
 * Throws SPACE_SHORT unless the scratch folder has room for the database plus 10 %, its WAL, and the downloaded dump.
 */
async function requireSpace({ dir, manifest }: RestoreJob<unknown>, share: number): Promise<void> {
  const database = readRecordedSource(manifest).database.bytes * share
  const bytes = database * 1.1 + Math.min(database, WAL_MB * 1024 ** 2) + manifest.sizeBytes * share
  await requireFreeSpace(dir, Math.ceil(bytes), `restore ${manifest.source}/${manifest.id}`)
}
