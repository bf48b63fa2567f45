/**
 * Starts, finds and destroys isolated PostgreSQL instances. They run in a sandbox, with a private socket, no archiving,
 * no replication, and no background jobs.
 *
 * A restarted worker finds a running instance through its pid file. Stopping an instance also removes its shared
 * memory.
 */
import { globSync, realpathSync } from 'node:fs'
import { lchown, mkdir, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { dirname, join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import {
  createMarkedDir,
  linkShortPath,
  removeMarkedDir,
  requireMarkedDir,
  shortPath,
} from '../../driver-kit/scratch-dir.ts'
import { type Command, requireProgram } from '../../util/process/command.ts'
import { processesIn, stopProcessesIn } from '../../util/process/find-processes.ts'
import { lookUpOsUser, OWN_PASSWD_ENTRY, SCRATCH_USER } from '../../util/process/launch.ts'
import { createUsageProbe, sendSignal } from '../../util/process/procfs.ts'
import { run } from '../../util/process/run.ts'
import { findSandboxProblem, type Sandbox, sandboxed } from '../../util/process/sandbox.ts'
import { findAbandonedSharedMemory } from '../server/server-state.ts'
import { until } from '../../util/concurrency/wait.ts'
import { currentWatchdog } from '../../util/concurrency/watchdog.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { parseMajorVersion, readDataDirVersion } from '../programs.ts'
import { formatSettings, type ServerSettings } from '../server/server-settings.ts'

interface InstanceOptions {
  /** The data directory. See `giveToScratchUser` for its owner. */
  dataDir: string
  /** Directory for the server's Unix socket. Defaults to the directory `socket` next to the data directory. */
  socketDir?: string
  binDir: string
  /** The paths that the server needs besides its data directory, its socket and its installation. */
  mounts?: Pick<Sandbox, 'readable' | 'writable'>
  /**
   * Additional server settings. The settings are passed on the command line, so they override all configuration files
   * and must not contain secrets.
   */
  settings?: Readonly<Record<string, string>>
  /** Path of the server log. Defaults to `<dataDir>.log`. */
  logFile?: string
  /** Time allowed until the server accepts connections, including recovery. Defaults to two minutes. */
  timeoutMs?: number
  signal?: AbortSignal
}

/** The settings that keep a copy of a cluster from affecting other systems. */
export const ISOLATION_SETTINGS = {
  listen_addresses: '',
  port: '5432',
  ssl: 'off',
  unix_socket_permissions: '0700',
  unix_socket_group: '',
  archive_mode: 'off',
  archive_command: '/bin/false',
  primary_conninfo: '',
  primary_slot_name: '',
  max_logical_replication_workers: '0',
  session_preload_libraries: '',
  local_preload_libraries: '',
  logging_collector: 'off',
  log_destination: 'stderr',
  external_pid_file: '',
  event_source: 'holdfast',
  // Keeps the memory for parallel queries in the data directory, so that SIGKILL leaves nothing in /dev/shm.
  dynamic_shared_memory_type: 'mmap',
  // A live server on the same machine may need the reserved huge pages.
  huge_pages: 'off',
  cluster_name: 'holdfast_scratch',
} as const

/** Returns the socket directory of the instance in scratch folder `dir`, for use as a connection's `host`. */
export const scratchSocketDir = (dir: string): string => join(shortPath(dir), 'socket')

/**
 * Files of extensions outside PostgreSQL's installation: Debian's dictionaries, and the libraries of PostGIS on Red
 * Hat.
 */
const EXTENSION_PATHS = ['/var/cache/postgresql/dicts', '/usr/{gdal,geos,proj,lib}*']

/** Returns a command that runs a PostgreSQL program in a sandbox. A root worker runs it as `SCRATCH_USER`. */
export function sandboxPostgres(command: Command, sandbox: Sandbox): Promise<Command> {
  // PostgreSQL finds its other files relative to the program, and the sandbox would show a symbolic link as a file.
  const program = command.program.includes('/') ? realpathSync(requireProgram(command)) : command.program
  const readable = [...globSync(EXTENSION_PATHS), ...(sandbox.readable ?? [])]
  return sandboxed({ ...command, program, user: SCRATCH_USER }, { ...sandbox, readable })
}

/** Runs initdb with `args` for the cluster `<dir>/data`. `dir` must belong to `SCRATCH_USER`. */
export async function initScratchCluster(
  dir: string,
  binDir: string,
  args: string[],
  signal?: AbortSignal,
): Promise<void> {
  const initdb = { program: join(binDir, 'initdb'), args: ['-D', join(dir, 'data'), ...args] }
  if (!(await findSandboxProblem())) return void (await run(await sandboxPostgres(initdb, { dir }), { signal }))
  // initdb requires an account, which `SCRATCH_USER` has only in a sandbox.
  await giveTreeToPostgres(dir, 'nobody')
  await run({ ...initdb, user: 'nobody', cwd: dir, env: await provideAccount(dir) }, { signal })
  await giveTreeToPostgres(dir, SCRATCH_USER)
}

/**
 * Returns the environment in which a program finds an account for the user of this process. If that user has none,
 * nss_wrapper supplies one from a file in `dir`, as in the official PostgreSQL image.
 *
 * @throws TOOL_MISSING if that library is needed and not installed.
 */
async function provideAccount(dir: string): Promise<Command['env']> {
  try {
    userInfo()
    return undefined
  } catch (cause) {
    const [library] = globSync('/usr/lib{,64,/*}/libnss_wrapper.so')
    if (!library)
      throw errors.toolMissing(`Cannot run initdb: the user ${process.getuid?.()} has no entry in /etc/passwd`, {
        object: 'libnss_wrapper.so',
        cause,
        next: 'add an entry for that user, or install the package libnss-wrapper',
      })
    const passwd = join(dir, 'passwd')
    await writeFile(passwd, `${OWN_PASSWD_ENTRY}\n`)
    return { LD_PRELOAD: library, NSS_WRAPPER_PASSWD: passwd, NSS_WRAPPER_GROUP: '/etc/group' }
  }
}

/**
 * Starts a PostgreSQL instance and waits until it accepts connections, which are read-only during recovery. Returns
 * immediately if the instance is already running.
 *
 * @throws PROCESS_FAILED if the server does not start. The message contains the last error from its log.
 */
export async function startInstance(options: InstanceOptions): Promise<void> {
  const { dataDir, socketDir = scratchSocketDir(dirname(dataDir)), mounts } = options
  const logFile = options.logFile ?? `${dataDir}.log`
  const socket = join(socketDir, `.s.PGSQL.${ISOLATION_SETTINGS.port}`)
  if (!options.socketDir) await linkShortPath(dirname(dataDir))
  if (await findRunningInstance(dataDir)) return

  await cleanUpAfterCrash(dataDir, socket)
  await makePostgresFolder(socketDir, SCRATCH_USER)
  const saved = await readScratchSettings(dataDir)
  const files = await writeConfigFiles(dataDir, saved)
  const own = { ...selectPreloadSettings(saved), unix_socket_directories: socketDir }
  const version = await readDataDirVersion(dataDir)
  const newer = version !== undefined && parseMajorVersion(version) >= 15 ? { archive_library: '' } : {}
  const settings = { ...ISOLATION_SETTINGS, ...newer, ...files, ...options.settings, ...own }
  const serverOptions = Object.entries(settings)
    .map(([name, value]) => `-c ${quoteShellArg(`${name}=${value}`)}`)
    .join(' ')
  const seconds = Math.ceil((options.timeoutMs ?? 120_000) / 1000)
  watchInstance(dataDir)
  try {
    const args = ['start', '-D', dataDir, '-w', '-t', String(seconds), '-s', '-o', serverOptions]
    const sandbox = {
      ...mounts,
      dir: dataDir,
      writable: [socketDir, ...(mounts?.writable ?? [])],
      outlivesWorker: true,
    }
    const pgCtl = await sandboxPostgres({ program: join(options.binDir, 'pg_ctl'), args }, sandbox)
    // The sandbox keeps its output open for as long as the server runs, and ignores SIGTERM.
    const logged = {
      ...pgCtl,
      program: 'sh',
      args: ['-c', 'umask 077; exec "$@" >>"$0" 2>&1', logFile, pgCtl.program, ...pgCtl.args],
    }
    await run(logged, { timeoutMs: seconds * 1000 + 15_000, mustProgress: true, graceMs: 100, signal: options.signal })
  } catch (error) {
    throw await startError(dataDir, logFile, error)
  }
  if (!(await findRunningInstance(dataDir)))
    throw await startError(dataDir, logFile, new Error('the server exited immediately after starting'))
}

/**
 * Registers the PostgreSQL server with the watchdog that stops stalled activities. The server's CPU and I/O usage
 * counts as progress, because WAL replay and checkpoints produce no other sign of activity.
 */
function watchInstance(dataDir: string): void {
  const isBusy = createUsageProbe('server')
  const isWorking = async () => {
    const running = await findRunningInstance(dataDir)
    return running !== undefined && isBusy(running.pid)
  }
  currentWatchdog()?.watch({ isWorking, stop: () => stopPostmaster(dataDir, 5_000) }, dataDir)
}

/**
 * Stops a PostgreSQL instance if it is running. Escalates from a fast shutdown to an immediate shutdown, and finally
 * kills every process in the data directory. `graceMs` limits the fast shutdown and defaults to 60 seconds.
 */
export async function stopInstance(options: { dataDir: string; graceMs?: number }): Promise<void> {
  await stopPostmaster(options.dataDir, options.graceMs ?? 60_000)
}

/**
 * Stops all processes in the scratch folder, releases their shared memory and removes the folder. Idempotent, and safe
 * on a partly created folder.
 */
export async function destroyInstance(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  for (const entry of await readdir(dir).catch(ifMissing<string[]>([]))) {
    const dataDir = join(dir, entry)
    if (await pathExists(join(dataDir, 'PG_VERSION'))) await stopPostmaster(dataDir, 20_000)
  }
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

/**
 * Returns the running postmaster of a data directory, or undefined. A pid file can be stale or forged, so the process
 * must also have its working directory in `dataDir`. The result has the PID that the worker sees, while the file has
 * the PID inside the server's sandbox.
 */
export async function findRunningInstance(dataDir: string): Promise<{ pid: number } | undefined> {
  const recorded = (await readPidFile(dataDir))?.[0]
  if (!recorded) return undefined
  for (const { pid } of await processesIn(dataDir)) {
    const status = await readFile(`/proc/${pid}/status`, 'utf8').catch(() => '')
    if ((/^NSpid:.*\s(\d+)$/m.exec(status)?.[1] ?? String(pid)) === recorded) return { pid }
  }
  return undefined
}

async function stopPostmaster(dataDir: string, graceMs: number): Promise<void> {
  const pidFile = await readPidFile(dataDir)
  const running = await findRunningInstance(dataDir)
  if (running) {
    const hasExited = async () => (await findRunningInstance(dataDir)) === undefined
    const timeoutsBySignal = { SIGINT: graceMs, SIGQUIT: 10_000 }
    for (const signal of ['SIGINT', 'SIGQUIT'] as const) {
      const timeoutMs = timeoutsBySignal[signal]
      sendSignal(running.pid, signal)
      const stopped = await until(hasExited, { timeoutMs, label: `PostgreSQL in ${dataDir} to stop` }).catch(
        () => false,
      )
      if (stopped) break
    }
  }
  // Backends can outlive a postmaster that was killed with SIGKILL.
  await stopProcessesIn(dataDir)
  await removeSharedMemory(pidFile)
}

/**
 * Removes the backend processes, shared memory, socket and pid file that a killed PostgreSQL server left behind. These
 * leftovers could prevent the server from starting again.
 */
async function cleanUpAfterCrash(dataDir: string, socket: string): Promise<void> {
  const lines = await readPidFile(dataDir)
  if (!lines) return
  await stopProcessesIn(dataDir)
  await removeSharedMemory(lines)
  // PostgreSQL does not remove these files itself if the killed server is still a zombie process.
  for (const path of [join(dataDir, 'postmaster.pid'), `${socket}.lock`, socket]) await rm(path, { force: true })
}

async function readPidFile(dataDir: string): Promise<string[] | undefined> {
  const text = await readFile(join(dataDir, 'postmaster.pid'), 'utf8').catch(ifMissing(undefined))
  return text?.split('\n')
}

/**
 * Removes the System V shared memory of a killed postmaster that had no sandbox. `pidFile` holds the lines of its
 * postmaster.pid.
 */
async function removeSharedMemory(pidFile: string[] | undefined): Promise<void> {
  const id = await findAbandonedSharedMemory(pidFile ?? [])
  if (id) await run({ program: 'ipcrm', args: ['-m', id] }, { accept: [0, 1] })
}

/** The file in the data directory that holds the settings from `saveScratchSettings`. */
export const SCRATCH_SETTINGS_FILE = 'holdfast_settings.json'

/**
 * Saves settings for every start of the instance. They may contain secrets, because they are passed in a private file.
 */
export const saveScratchSettings = (dataDir: string, settings: ServerSettings): Promise<void> =>
  writeFile(join(dataDir, SCRATCH_SETTINGS_FILE), JSON.stringify(settings), { mode: 0o600 })

/** Returns the settings from `saveScratchSettings`, or none. */
export const readScratchSettings = async (dataDir: string): Promise<ServerSettings> =>
  JSON.parse(await readFile(join(dataDir, SCRATCH_SETTINGS_FILE), 'utf8').catch(ifMissing('{}')))

/**
 * Returns the lists of preloaded libraries. A missing list is returned as empty, so that it overrides a restored
 * configuration file.
 */
export const selectPreloadSettings = (settings: ServerSettings): ServerSettings => ({
  shared_preload_libraries: settings['shared_preload_libraries'] ?? '',
  session_preload_libraries: settings['session_preload_libraries'] ?? '',
})

/**
 * Writes minimal configuration files, because the source's files refer to paths, certificates and access rules that
 * must not apply to a scratch instance. Returns their paths by setting name.
 */
export async function writeConfigFiles(dataDir: string, settings: ServerSettings): Promise<Record<string, string>> {
  const files = {
    config_file: ['holdfast.conf', formatSettings(settings)],
    hba_file: ['holdfast_hba.conf', '# the socket folder is private to the user\nlocal all all trust\n'],
    ident_file: ['holdfast_ident.conf', ''],
  } as const
  const paths: Record<string, string> = {}
  for (const [setting, [name, text]] of Object.entries(files)) {
    const path = join(dataDir, name)
    await writeFile(path, text, { mode: 0o600 })
    await giveToPostgres(path, SCRATCH_USER)
    paths[setting] = path
  }
  return paths
}

async function startError(dataDir: string, logFile: string, cause: unknown): Promise<Error> {
  if (hasErrorCode(cause, 'CANCELLED', 'TOOL_MISSING')) return cause
  const lastLines = (await readFile(logFile, 'utf8').catch(() => '')).trimEnd().split('\n').slice(-12)
  const reason = lastLines.findLast((line) => /(FATAL|PANIC|ERROR|^bwrap): /.test(line)) ?? messageOf(cause)
  return errors.processFailed(`Cannot start PostgreSQL in ${dataDir}: ${reason}`, {
    object: dataDir,
    cause,
    details: { log: lastLines.join('\n') },
    next: `read the end of ${logFile}`,
  })
}

/**
 * Returns the OS user to run PostgreSQL programs as: `osUser` (default `postgres`) if the worker runs as root, because
 * PostgreSQL refuses to run as root. Otherwise returns undefined, which means the worker's own user.
 */
export function resolvePostgresUser(osUser: string | undefined): string | undefined {
  return process.getuid?.() === 0 ? (osUser ?? 'postgres') : undefined
}

/**
 * Creates a scratch folder owned by the PostgreSQL OS user, with a marker file that allows Holdfast to delete the
 * folder later.
 *
 * @throws SOURCE_UNFIT if that user cannot write to the folder, usually because a parent folder is not accessible.
 */
export async function makeScratchFolder(dir: string, osUser?: string): Promise<void> {
  const user = resolvePostgresUser(osUser)
  await createMarkedDir(dir, user)
  if (user) await requireWritable(dir, user, { program: 'test', args: ['-w', dir], user, cwd: '/' })
}

/**
 * Makes `SCRATCH_USER` the owner of `dir` and its contents, so that a scratch server has no rights on the files of a
 * live server. Does nothing unless the worker is root.
 *
 * @throws SOURCE_UNFIT if that user cannot reach the folder from its sandbox.
 */
export async function giveToScratchUser(dir: string): Promise<void> {
  if (!resolvePostgresUser(SCRATCH_USER)) return
  await giveTreeToPostgres(dir, SCRATCH_USER)
  await requireWritable(dir, SCRATCH_USER, await sandboxPostgres({ program: 'test', args: ['-w', dir] }, { dir }))
}

async function requireWritable(dir: string, user: string, test: Command): Promise<void> {
  if ((await run(test, { accept: [0, 1] })).exitCode === 0) return
  throw errors.sourceUnfit(`Cannot use ${dir}: the user ${user} cannot access it`, {
    object: dir,
    next: `make all parent folders accessible (chmod o+x), or choose another scratchDir`,
  })
}

/** Like `giveToPostgres`, but also changes the group, and the contents of the folder. */
export async function giveTreeToPostgres(dir: string, osUser?: string): Promise<void> {
  const name = resolvePostgresUser(osUser)
  if (!name) return
  const { uid, gid } = lookUpOsUser(name)
  await run({ program: 'chown', args: ['-hR', `+${uid}:+${gid}`, '--', dir] })
}

/** Creates a folder with mode 0700, owned by the PostgreSQL OS user. Missing parents are created too. */
export async function makePostgresFolder(path: string, osUser?: string): Promise<void> {
  await mkdir(path, { recursive: true, mode: 0o700 })
  await giveToPostgres(path, osUser)
}

/**
 * Makes the PostgreSQL OS user the owner of `path`, without recursing or following links. Does nothing unless the
 * worker is root.
 */
export async function giveToPostgres(path: string, osUser?: string): Promise<void> {
  const user = resolvePostgresUser(osUser)
  if (user) await lchown(path, lookUpOsUser(user).uid, -1)
}
