/**
 * Configures a scratch instance like the source of a recovery point: with its libraries, its custom parameters, and as
 * much of its memory as the worker can spare. Background jobs stay off, because they could change the restored data or
 * contact other systems.
 */
import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { getMemoryLimit } from '../../util/process/memory.ts'
import { errors } from '../../core/errors.ts'
import type { RestoreJob, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { adviceCheck, noteCheck } from '../../driver-kit/checks.ts'
import { run } from '../../util/process/run.ts'
import { type Client, queryColumn, queryValue, withClient, withDatabase } from '../connection/client.ts'
import { EXTENSIONS, listRecordedExtensions } from '../extensions.ts'
import { sandboxPostgres, saveScratchSettings, stopInstance, writeConfigFiles } from './isolated-instance.ts'
import { parseMajorVersion, readDataDirVersion } from '../programs.ts'
import {
  listRequiredLibraries,
  type RecordedSettings,
  readRecordedSettings,
  readSettingsAccess,
  type ServerSettings,
  splitLibraryList,
  toLibraryName,
} from '../server/server-settings.ts'

type ScratchRestore = Pick<RestoreJob<unknown>, 'manifest' | 'artifacts' | 'options' | 'signal'>

interface ScratchTarget {
  dataDir: string
  binDir: string
  database: string
  /**
   * The `max_connections` of an instance that loads a dump. Undefined for a physical restore, whose limits must equal
   * the source's.
   */
  connections?: number
}

export interface ScratchSetup {
  /** The saved settings. They can contain secrets. */
  settings: ServerSettings
  /**
   * The custom parameters whose names a configuration file cannot hold, such as `app.settings.secret`. The caller must
   * set them.
   */
  remaining: ServerSettings
  /** The libraries and settings of the source that the worker cannot provide. */
  warnings: string[]
  /** The settings that the backup did not record, and the libraries that were left out on purpose. */
  notes: string[]
}

/**
 * Matches the parameters with which libraries log statements. They would copy role passwords and rows to the log, and
 * slow the load.
 */
const STATEMENT_LOGGING = /^(?:pgaudit|auto_explain)\./
/** The server function with which a library defines WAL records of its own. */
const WAL_RECORDS_SYMBOL = 'RegisterCustomRmgr'
/** The server variable with which a library finds out whether it is being preloaded. */
const PRELOAD_SYMBOL = 'process_shared_preload_libraries_in_progress'
/** A connection limit of -2 marks a database whose DROP was interrupted. */
const OPEN_DATABASES_SQL =
  'select d.datname::text from pg_catalog.pg_database d where d.datallowconn and d.datconnlimit <> -2'
/** Matches the setting names that the syntax of postgresql.conf allows. */
const FILE_NAME = /^\w+(?:\.\w+)?$/
/** Matches a library's parameter that names a file, a command or another system. */
const EXTERNAL_PARAMETER = /\..*(?:dir|directory|path|file|filename|command|script|host|dsn|conninfo|url)$/

/**
 * Chooses the settings of a scratch instance, and saves them in `dataDir` for every start. Removes
 * postgresql.auto.conf, which would override them.
 *
 * @throws PROCESS_FAILED, not retryable, if the worker cannot load a library that an extension of the backup needs. A
 *   restore of selected tables gets a warning instead.
 */
export async function configureScratchInstance(job: ScratchRestore, target: ScratchTarget): Promise<ScratchSetup> {
  const { manifest } = job
  const recorded = await readRecordedSettings(job)
  const used = listRecordedExtensions(manifest)
  const inherited = Object.entries(recorded.libraries).filter(
    ([name]) => name.includes('.') && !EXTERNAL_PARAMETER.test(name),
  )
  const all = [...Object.entries(recorded.session), ...inherited].filter(([name]) => !STATEMENT_LOGGING.test(name))
  const settings: ServerSettings = {
    ...Object.fromEntries(all.filter(([name]) => FILE_NAME.test(name))),
    ...chooseSizes(recorded.sizes, { dataBytes: manifest.sizeBytes, connections: target.connections }),
    ...Object.assign({}, ...used.map(({ scratchSettings }) => scratchSettings?.(target.database))),
  }
  await rm(join(target.dataDir, 'postgresql.auto.conf'), { force: true })
  const warnings = await removeRejectedSettings(job, target, settings)
  const {
    shared_preload_libraries: shared,
    session_preload_libraries: session,
    local_preload_libraries: local,
  } = recorded.libraries
  // Such a library can break a database without its extension, so it is assumed only if the whole dump is restored.
  const isWholeDump = target.connections !== undefined && !job.options.tables && !job.options.parts
  const assumed = used.flatMap(
    ({ name, preload, needsLibraryInSessions }) => preload ?? (needsLibraryInSessions && isWholeDump ? name : []),
  )
  const lists = {
    shared_preload_libraries: shared === undefined ? assumed : splitLibraryList(shared),
    // Holdfast's sessions clear `local_preload_libraries`, but the user's checks need those libraries too.
    session_preload_libraries: [...splitLibraryList(session), ...splitLibraryList(local)],
  }
  const notes = recorded.unreadable.map(
    (hidden) =>
      `the backup role could not read ${hidden}, so the restored instance may lack them. holdfast doctor --all shows the missing grants`,
  )
  for (const [list, entries] of Object.entries(lists))
    for (const name of new Set(entries.map(toLibraryName))) {
      const { problem, note } = await addLibrary(job, target, settings, { list, name })
      const isOfProvider = recorded.provider !== undefined && !listRequiredLibraries(manifest).includes(name)
      if (problem !== undefined && isOfProvider)
        notes.push(`the restored instance runs without the library ${name} of ${recorded.provider}`)
      else if (problem !== undefined) warnings.push(reportLibrary(job, name, problem))
      if (note !== undefined) notes.push(note)
    }
  await saveScratchSettings(target.dataDir, settings)
  return { settings, remaining: Object.fromEntries(all.filter(([name]) => !FILE_NAME.test(name))), warnings, notes }
}

/**
 * Preloads the libraries of the extensions that a WAL replay has created, which the base backup could not record. If
 * there is such a library, stops the running instance and updates `setup` and the saved settings.
 *
 * @returns True if the instance was stopped. The caller must start it again.
 */
export async function preloadLaterLibraries(
  job: ScratchRestore,
  target: ScratchTarget & { connection: string },
  setup: ScratchSetup,
): Promise<boolean> {
  const list = 'shared_preload_libraries'
  const { versions } = job.manifest
  const preloaded = splitLibraryList(setup.settings[list]).map(toLibraryName)
  const added = new Set<string>()
  for (const extension of await listClusterExtensions(target.connection, job.signal)) {
    const { preload, needsLibraryInSessions } = EXTENSIONS[extension] ?? {}
    const name = preload ?? extension
    const isRecorded = `extension ${extension}` in versions || `cluster extension ${extension}` in versions
    if (isRecorded || needsLibraryInSessions || preloaded.includes(name)) continue
    const file = await findLibrary(target.binDir, name)
    if (preload || (file && (await readFile(file.path)).includes(PRELOAD_SYMBOL))) added.add(name)
  }
  if (added.size === 0) return false

  // PostgreSQL tests a library only in a data directory that is not in use.
  await stopInstance(target)
  for (const name of added) {
    const { problem, note } = await addLibrary(job, target, setup.settings, { list, name })
    if (problem !== undefined) setup.warnings.push(`the restored instance runs without the library ${name}: ${problem}`)
    if (note !== undefined) setup.notes.push(note)
  }
  await saveScratchSettings(target.dataDir, setup.settings)
  return true
}

/** Returns the extensions of all databases. Skips a database that cannot be read, which fails only its own checks. */
async function listClusterExtensions(connection: string, signal: AbortSignal): Promise<string[]> {
  const names: string[] = []
  for (const database of await queryColumn(connection, OPEN_DATABASES_SQL)) {
    const read = (client: Client) => queryColumn(client, 'select e.extname::text from pg_catalog.pg_extension e')
    names.push(...(await withClient(withDatabase(connection, database), { signal }, read).catch(() => [])))
    signal.throwIfAborted()
  }
  return [...new Set(names)]
}

/**
 * Adds a library to a preload list in `settings`, with its jobs disabled. Returns a `problem` if it cannot be loaded.
 */
async function addLibrary(
  job: ScratchRestore,
  target: ScratchTarget,
  settings: ServerSettings,
  { list, name }: { list: string; name: string },
): Promise<{ problem?: string; note?: string }> {
  const isDump = target.connections !== undefined
  if (isDump && EXTENSIONS[name]?.breaksOtherDatabases && !(`extension ${name}` in job.manifest.versions)) return {}
  const file = await findLibrary(target.binDir, name)
  if (!file) return { problem: `it is not installed for the programs in ${target.binDir}` }
  const jobsOff = Object.values(EXTENSIONS).find(({ preload }) => preload === name)?.jobsOff
  const changes: ServerSettings = { [list]: [settings[list], `"${file.entry}"`].filter(Boolean).join(), ...jobsOff }
  if (list === 'shared_preload_libraries') {
    // A library names the server functions that it calls in its symbol table.
    const code = await readFile(file.path)
    const hasJobs = code.includes('RegisterBackgroundWorker') || code.includes('RegisterDynamicBackgroundWorker')
    if (hasJobs && isDump) changes['max_worker_processes'] = '0'
    // WAL replay cannot do without a library that has its own record types.
    else if (hasJobs && !jobsOff && !code.includes(WAL_RECORDS_SYMBOL))
      return {
        note: `the restored instance runs without the library ${name}, because its background jobs cannot be disabled`,
      }
    const failure = await testSettings(job, target, { ...settings, ...changes })
    if (failure !== undefined)
      return { problem: `PostgreSQL cannot load it: ${/FATAL: +(.*)/.exec(failure)?.[1] ?? failure}` }
  }
  Object.assign(settings, changes)
  return {}
}

/** Returns the warning for a library that cannot be loaded, or throws if the recovery point needs that library. */
function reportLibrary({ manifest, options }: ScratchRestore, name: string, problem: string): string {
  if (options.tables || !listRequiredLibraries(manifest).includes(name))
    return `the restored instance runs without the library ${name}, which the source preloads: ${problem}`
  const message = `Cannot restore ${manifest.source}/${manifest.id}: its database needs the preloaded library ${name}, but ${problem}`
  const next = `install the extension ${name} for PostgreSQL ${parseMajorVersion(manifest.versions['postgresql'] ?? '')} on the worker`
  throw errors.processFailed(message, { object: name, next, retryable: false })
}

/**
 * Removes the settings that PostgreSQL rejects on the worker, such as a locale that is not installed, and returns a
 * warning for each. The server checks only built-in settings at this point, so its messages contain no secrets.
 */
async function removeRejectedSettings(
  job: ScratchRestore,
  target: ScratchTarget,
  settings: ServerSettings,
): Promise<string[]> {
  const failure = (await testSettings(job, target, settings)) ?? ''
  const warnings: string[] = []
  for (const [message, name = ''] of failure.matchAll(/invalid value for parameter "(\w+)".*/g)) {
    const stackLimit = /"max_stack_depth" must not exceed (\d+kB)/.exec(failure)?.[1]
    if (name === 'max_stack_depth' && stackLimit) settings[name] = stackLimit
    else if (delete settings[name.toLowerCase()])
      warnings.push(`the restored instance lacks a setting of the source: ${message}`)
  }
  return warnings
}

/**
 * Lets PostgreSQL read `settings`, and since version 15 also load their libraries, without starting. Returns its output
 * if that fails.
 */
async function testSettings({ signal }: ScratchRestore, { dataDir, binDir }: ScratchTarget, settings: ServerSettings) {
  const { config_file: file } = await writeConfigFiles(dataDir, settings)
  const shown =
    parseMajorVersion((await readDataDirVersion(dataDir)) ?? '') >= 15 ? 'shared_memory_size' : 'shared_buffers'
  const args = ['-C', shown, '-D', dataDir, '-c', `config_file=${file}`, '-c', 'lc_messages=C']
  const command = await sandboxPostgres(
    { program: join(binDir, 'postgres'), args, env: { LC_ALL: 'C' } },
    { dir: dataDir },
  )
  const { exitCode, stderr } = await run(command, { signal, accept: [0, 1] })
  return exitCode === 0 ? undefined : stderr.trim()
}

const DEFAULT_KB = 128 * 1024
/** pg_dump locks every table at once, and there may be tens of thousands. */
const MIN_LOCKS_PER_CONNECTION = 2048

/**
 * Returns the memory settings of a scratch instance: the source's, limited to a share of the worker's memory. Several
 * instances may run at once, each with several sessions.
 *
 * @param memoryBytes - Defaults to the machine's memory, or to the limit of the worker's control group if that is
 *   lower.
 */
export function chooseSizes(
  source: RecordedSettings['sizes'],
  { dataBytes, connections }: { dataBytes: number; connections?: number },
  memoryBytes = getMemoryLimit(),
): ServerSettings {
  const memory = memoryBytes / 1024
  const limit = (kB: number, share: number) => `${Math.floor(Math.min(kB, memory / share, 2 ** 31 - 1))}kB`
  const {
    shared_buffers: buffers = 0,
    maintenance_work_mem: maintenance = 0,
    work_mem: work = 4096,
    temp_buffers: temp = 8192,
  } = source
  // The lock table is shared by all connections. An entry needs less than 1 kB.
  const locks = Math.min((source['max_locks_per_transaction'] ?? 0) * (source['max_connections'] ?? 0), memory / 16)
  return {
    shared_buffers: limit(Math.max(DEFAULT_KB, Math.min(buffers, dataBytes / 1024)), 8),
    maintenance_work_mem: limit(Math.max(DEFAULT_KB, maintenance), 16),
    work_mem: limit(work, 64),
    temp_buffers: limit(temp, 64),
    // An index build that asks for more memory may get half of this amount.
    effective_cache_size: limit(memory, 1),
    ...(connections && {
      max_locks_per_transaction: String(Math.max(MIN_LOCKS_PER_CONNECTION, Math.ceil(locks / connections))),
    }),
  }
}

/**
 * Finds a library in a PostgreSQL installation, and returns its file and its entry for a preload list. The library
 * folder differs between packages, so it is recognized by `plpgsql.so`, which every server has.
 */
async function findLibrary(binDir: string, name: string): Promise<{ path: string; entry: string } | undefined> {
  const list = (folder: string) => readdir(folder).catch(() => [] as string[])
  for (const folder of ['lib', 'lib/postgresql', 'lib64/pgsql'].map((relative) => join(binDir, '..', relative))) {
    const files = await list(folder)
    if (!files.includes('plpgsql.so')) continue
    if (files.includes(`${name}.so`)) return { path: join(folder, `${name}.so`), entry: name }
    const isPlugin = (await list(join(folder, 'plugins'))).includes(`${name}.so`)
    return isPlugin ? { path: join(folder, 'plugins', `${name}.so`), entry: `$libdir/plugins/${name}` } : undefined
  }
  return undefined
}

/**
 * Returns the libraries of a preload list that the worker lacks, and the installed ones that define WAL records.
 *
 * @param binDir - The programs that restores use. If undefined, all libraries are missing.
 */
export async function inspectWalLibraries(binDir: string | undefined, list: string) {
  const missing: string[] = []
  const withWalRecords: string[] = []
  for (const name of new Set(splitLibraryList(list).map(toLibraryName))) {
    const file = binDir === undefined ? undefined : await findLibrary(binDir, name)
    if (!file) missing.push(name)
    else if ((await readFile(file.path)).includes(WAL_RECORDS_SYMBOL)) withWalRecords.push(name)
  }
  return { missing, withWalRecords }
}

/**
 * Checks that the role can read the server's settings, and that the worker has the libraries that the server preloads.
 *
 * @param binDir - The programs that restores use. If undefined, the libraries are not checked.
 */
export async function checkServerSettings(
  client: Client,
  binDir: string | undefined,
  connection?: string,
): Promise<SourcePreflightCheck[]> {
  const { unreadable, grants, provider } = await readSettingsAccess(client, connection)
  const lists = await queryValue<string | null>(
    client,
    `select string_agg(setting, ',') from pg_settings where name ~ '_preload_libraries$'`,
  )
  const missing: string[] = []
  for (const name of new Set(splitLibraryList(lists ?? '').map(toLibraryName)))
    if (binDir !== undefined && !(await findLibrary(binDir, name))) missing.push(name)
  const hidden = `the role may not read ${unreadable.join(', or ')}, so a restored instance may lack them`
  const absent = `the server preloads ${missing.join(', ')}, which the worker does not have in the installation of ${binDir}`
  const advice = adviceCheck(
    'server settings',
    false,
    hidden,
    `run once in the database postgres, or in this one: ${grants}`,
  )
  return [
    // The backup records this gap and its restores report it, so it is not repeated in the result of every backup.
    ...(unreadable.length > 0 ? [{ ...advice, report: 'byBackup' as const }] : []),
    // A provider preloads its own libraries. The check of the extensions covers the libraries that the database needs.
    ...(missing.length > 0 && !provider
      ? [noteCheck('preloaded libraries', false, absent, 'install these libraries on the worker')]
      : []),
  ]
}
