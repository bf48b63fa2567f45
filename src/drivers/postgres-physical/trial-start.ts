/**
 * Starts a restored cluster once with the site's own program, options and configuration files, to find out whether it
 * can run there.
 *
 * The server replays its WAL and exits. It never accepts a connection and is never promoted, so it has no effect on
 * other systems.
 */
import { readFile, rename, rm } from 'node:fs/promises'
import { isAbsolute, join } from 'node:path'
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import {
  ISOLATION_SETTINGS,
  resolvePostgresUser,
  scratchSocketDir,
  stopInstance,
} from '../../postgres/instance/isolated-instance.ts'
import { findBinDir, readDataDirVersion } from '../../postgres/programs.ts'
import { findProgram } from '../../util/process/command.ts'
import { run } from '../../util/process/run.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import type { InPlaceRecoveryTarget } from './in-place-recovery.ts'
import { LIVE_RESTORE_COMMAND, type LiveWalServer } from './live-wal.ts'
import { REPLAY_TIMEOUT_MS } from './replay.ts'

/** The suffix that turns the path of a staging directory into the path of its cluster during the trial. */
export const TRIAL_SUFFIX = '-trial'

interface Trial {
  /** The live data directory, and the programs and user that are configured for it. */
  cluster: { dataDir: string; binDir?: string; osUser?: string }
  target: InPlaceRecoveryTarget
  signal: AbortSignal
}

/** The reason why a server stopped early. */
export interface StartFailure {
  /** The last relevant lines of the server's log. */
  log: string
  /** True if `restore_command` failed, so that a retry may succeed. */
  isTransient: boolean
}

/**
 * Test-starts the staged cluster in `<stagingDir>/data` while the live server may be running. It gets a private socket
 * and little memory.
 *
 * @param options.isSiteVisible - False if the live server runs in another container, whose files and libraries the
 *   worker may lack.
 * @returns Warnings, if the trial was not possible or not conclusive.
 * @throws SOURCE_UNFIT, with the server's log, if the cluster does not start. PROCESS_FAILED if the WAL archive could
 *   not be read.
 */
export async function requireStartable(
  trial: Trial,
  stagingDir: string,
  { serveWal, isSiteVisible }: { serveWal: LiveWalServer; isSiteVisible: boolean },
): Promise<string[]> {
  const { dataDir } = trial.cluster
  const staged = join(stagingDir, 'data')
  // As a sibling of the live directory, the cluster resolves paths such as `../tls/server.key` as it will after the
  // swap.
  const dir = `${stagingDir}${TRIAL_SUFFIX}`
  const { ssl: _ssl, archive_mode: _archiveMode, ...isolation } = ISOLATION_SETTINGS
  const settings = {
    ...isolation,
    // Before version 15, a server deletes the statistics files in this directory, which may be the live server's.
    ...(Number(await readDataDirVersion(staged)) < 15 && { stats_temp_directory: 'pg_stat_tmp' }),
    unix_socket_directories: scratchSocketDir(stagingDir),
    shared_buffers: '128MB',
    huge_pages: 'off',
    restore_command: LIVE_RESTORE_COMMAND,
  }
  await rename(staged, dir)
  const start = (signal: AbortSignal) => runServer({ ...trial, signal }, dir, dataDir, settings, REPLAY_TIMEOUT_MS)
  const failure = await serveWal(dir, start).finally(async () => {
    await stopInstance({ dataDir: dir })
    await rename(dir, staged)
  })
  if (failure === undefined) return []
  const untried = "the restored cluster could not be tried with the site's configuration before the swap"
  if (failure === 'unconfigured')
    return [`${untried}: neither the data directory nor its postmaster.opts names a postgresql.conf`]
  const log = failure.log.replaceAll(dir, dataDir)
  if (!isSiteVisible)
    return [`${untried}, because the server's files are in another container. On the worker, it logged: ${log}`]
  if (failure.log.includes(`${dataDir}/`) && !(await pathExists(join(dataDir, 'global'))))
    return [`${untried}, which refers to the lost data directory: ${log}`]
  const message = `Cannot restore ${dataDir} in place: the restored cluster does not start with the site's configuration: ${log}`
  throw (failure.isTransient ? errors.processFailed : errors.sourceUnfit)(message, {
    object: dataDir,
    next: "the live server was not touched. Fix the logged problem, and start the restore again. If the worker lacks the server's files or libraries, set trialStart: false",
  })
}

/**
 * Time limit of a diagnosis, during which the service is down. Errors in the configuration or the environment appear at
 * once.
 */
const DIAGNOSIS_TIMEOUT_MS = 10_000

/**
 * Repeats the failed start of a swapped cluster with the site's real addresses and memory settings, because the log of
 * the service may be anywhere. The cluster must still be in recovery. Returns undefined if the failure does not repeat.
 *
 * The service must run its server in the worker's own namespaces. Otherwise PostgreSQL's lock file would not keep the
 * two servers apart, and the worker's log would not explain the service's failure.
 *
 * @param keptDir - The replaced data directory, if there was one.
 */
export async function diagnoseStart(trial: Trial, keptDir: string | undefined): Promise<StartFailure | undefined> {
  const { dataDir } = trial.cluster
  const failure = await runServer(trial, dataDir, keptDir, {}, DIAGNOSIS_TIMEOUT_MS).catch(
    ignoreErrorCodes('PROCESS_TIMEOUT'),
  )
  return failure === 'unconfigured' ? undefined : failure
}

/** Log lines that are part of every start or stop. */
const ROUTINE_LINE =
  /^$|^LOG: +(starting |listening on|restored log file|redo starts|database system|shutting down|aborting startup|terminating any|completed backup|consistent recovery|restartpoint|recovery restart|startup process .* exit code)/

/** Runs a server on `dir` until it exits. Returns undefined if it has reached its recovery target. */
async function runServer(
  { cluster, target, signal }: Trial,
  dir: string,
  optionsDir: string | undefined,
  overrides: Record<string, string>,
  timeoutMs: number,
): Promise<StartFailure | 'unconfigured' | undefined> {
  const { program, options } = await readSiteCommand(cluster, dir, optionsDir)
  const hasConfig =
    options.some((word) => word === '-D' || /config[_-]file=/.test(word)) ||
    (await pathExists(join(dir, 'postgresql.conf')))
  if (!hasConfig) return 'unconfigured'
  const version = Number(await readDataDirVersion(dir))
  const settings = {
    ...overrides,
    data_directory: dir,
    hot_standby: 'off',
    recovery_target_action: 'shutdown',
    // Without a target, the server would promote itself at the end of the archive. With an unreachable target, it
    // exits.
    ...(target.liveRecovery && { recovery_target_name: `holdfast ${crypto.randomUUID()}` }),
    archive_command: '',
    ...(version >= 15 && { archive_library: '' }),
    logging_collector: 'off',
    log_destination: 'stderr',
    log_line_prefix: '',
    log_min_messages: 'warning',
    log_error_verbosity: 'default',
    lc_messages: 'C',
  }
  const args = [
    '-D',
    dir,
    ...options,
    ...Object.entries(settings).flatMap(([name, value]) => ['-c', `${name}=${value}`]),
  ]
  const command = { program, args, user: resolvePostgresUser(cluster.osUser), cwd: '/' }
  // `pg_ctl restart` would reuse the options that the server saves.
  const { stderr } = await run(command, { accept: [0, 1, 2], timeoutMs, mustProgress: true, signal }).finally(() =>
    rm(join(dir, 'postmaster.opts'), { force: true }),
  )
  const isTransient = /could not restore file/.test(stderr)
  const hasReachedEnd =
    target.liveRecovery !== undefined &&
    stderr.includes('recovery ended before configured recovery target was reached') &&
    stderr.includes(target.lastSegment ? `restored log file "${target.lastSegment.name}"` : '')
  if (hasReachedEnd || stderr.includes('shutdown at recovery target')) return undefined
  const lines = stderr.split('\n').filter((line) => !ROUTINE_LINE.test(line))
  return { log: lines.slice(-8).join(' ').replace(/\s+/g, ' '), isTransient }
}

/**
 * Returns the program and the options with which the site last started its server, from `postmaster.opts` in
 * `optionsDir`. The options may name a configuration outside the data directory, as on Debian. Paths into the live data
 * directory are changed to `dir`.
 */
async function readSiteCommand({ dataDir, binDir }: Trial['cluster'], dir: string, optionsDir: string | undefined) {
  const line =
    optionsDir === undefined ? '' : await readFile(join(optionsDir, 'postmaster.opts'), 'utf8').catch(ifMissing(''))
  // The file has the form `program "word" "word"`, without escapes.
  const [recorded = '', ...words] = line.trimEnd().replace(/"$/, '').split(/"? "/)
  const options: string[] = []
  for (let word = words.shift(); word !== undefined; word = words.shift()) {
    if (!word.startsWith('-D')) options.push(word.replace(`=${dataDir}/`, () => `=${dir}/`))
    else {
      // -D may name a directory that has only the configuration.
      const named = word.slice(2) || (words.shift() ?? '')
      const hasConfig = isAbsolute(named) && (await pathExists(join(named, 'postgresql.conf')))
      if (hasConfig && !(await pathExists(join(named, 'PG_VERSION')))) options.push('-D', named)
    }
  }
  const siteProgram = binDir === undefined && isAbsolute(recorded) ? findProgram({ program: recorded }) : undefined
  const program =
    siteProgram ??
    join(binDir ?? (await findBinDir({ version: await readDataDirVersion(dir), server: true })), 'postgres')
  return { program, options }
}
