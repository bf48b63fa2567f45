/**
 * Stops the PostgreSQL server of a failover site, and checks that its processes have exited. Processes that do not exit
 * are killed only in an unplanned failover, which already accepts data loss.
 */
import { readFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { findRunningInstance } from '../../postgres/instance/isolated-instance.ts'
import { readPostmasterStatus } from '../../postgres/server/server-state.ts'
import { processesIn, signalAll } from '../../util/process/find-processes.ts'
import { processExists } from '../../util/process/procfs.ts'
import { run } from '../../util/process/run.ts'
import { becomesTrue, until } from '../../util/concurrency/wait.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { readArchiveCommand } from '../archive-status.ts'
import { readSiteControlData } from '../control-data.ts'
import { assertEpoch, runUnderEpoch } from '../epoch.ts'
import { listSitePids, type Site, siteUser } from '../site.ts'

export interface SiteStopResult {
  /**
   * True if the control file says `shut down`, which is never the case for a running or crashed server. All
   * acknowledged writes then precede the shutdown checkpoint.
   */
  clean: boolean
  method: 'was down' | 'fast' | 'immediate' | 'killed'
  killed: number[]
}

export interface SiteStopOptions {
  epoch: number
  /** `planned` requires a clean shutdown. `unplanned` kills processes that do not stop. */
  mode: 'planned' | 'unplanned'
  /** How long to wait for PostgreSQL to shut down cleanly, in milliseconds. */
  timeoutMs: number
}

const LINGER_MS = 5_000
/**
 * How much longer a planned stop waits after the configured timeout, because a final checkpoint or archive command may
 * still be running. Must be shorter than the timeout of the calling activity.
 */
const SLOW_SHUTDOWN_TIMEOUT_MS = 180_000

export async function stopSite(site: Site, options: SiteStopOptions): Promise<SiteStopResult> {
  if ((await listSitePids(site)).length === 0)
    return { clean: await isCleanlyShutDown(site), method: 'was down', killed: [] }
  const { epoch, mode, timeoutMs } = options
  const archiverStop = stopArchiverEarly(site, epoch)
  try {
    const hasStopped = await pgCtlStop(site, epoch, 'fast', timeoutMs)
    // An archive command of the stopped server may still be exiting.
    if (hasStopped) await awaitNoProcesses(site, LINGER_MS).catch(() => {})
    // Wait for a slow shutdown, so that the operator is not asked about a server that is about to stop.
    if (mode === 'planned') await awaitServerExit(site, SLOW_SHUTDOWN_TIMEOUT_MS)
  } finally {
    await archiverStop.end()
  }
  if ((await listSitePids(site)).length === 0)
    return { clean: await isCleanlyShutDown(site), method: 'fast', killed: [] }
  if (mode === 'planned') throw await stopTimeoutError(site, timeoutMs)
  await pgCtlStop(site, epoch, 'immediate', LINGER_MS)
  const killed = await killSiteProcesses(site, epoch)
  return { clean: false, method: killed.length > 0 ? 'killed' : 'immediate', killed }
}

/**
 * Requests a shutdown, and returns true if the postmaster ends within `timeoutMs`. Returns false if no
 * postmaster is running. Callers must also check for processes, because parts of the server may still be up.
 */
async function pgCtlStop(site: Site, epoch: number, mode: 'fast' | 'immediate', timeoutMs: number): Promise<boolean> {
  const pid = await requestShutdown(site, epoch, mode)
  if (pid === undefined) return false
  const hasEnded = async () => !processExists(pid) || !(await readPidFile(site))
  return becomesTrue(hasEnded, { timeoutMs, everyMs: 10, label: `site ${site.name} to stop`, signal: site.signal })
}

/** @see https://www.postgresql.org/docs/current/server-shutdown.html */
const SHUTDOWN_SIGNALS = { smart: 'TERM', fast: 'INT', immediate: 'QUIT' }

/**
 * Begins a shutdown without waiting for it. In a smart shutdown, the server refuses new connections and existing
 * sessions continue.
 *
 * @returns The PID of the postmaster, or undefined if none is running.
 */
export async function requestShutdown(
  site: Site,
  epoch: number,
  mode: keyof typeof SHUTDOWN_SIGNALS,
): Promise<number | undefined> {
  const pid = (await findRunningInstance(site.dataDir))?.pid
  if (pid === undefined) return undefined
  // `pg_ctl stop` would take the PID from postmaster.pid, which is wrong for a server in another PID namespace.
  const args = ['kill', SHUTDOWN_SIGNALS[mode], String(pid)]
  const command = { program: join(site.binDir, 'pg_ctl'), args, cwd: '/', user: siteUser(site) }
  return (await runUnderEpoch(site, epoch, command, { accept: [0, 1], timeoutMs: 30_000 })).exitCode === 0
    ? pid
    : undefined
}

/**
 * Sends SIGKILL to every process whose working directory is the data directory, until none is left. Returns their PIDs.
 */
export async function killSiteProcesses(site: Site, epoch: number): Promise<number[]> {
  const killed = new Set<number>()
  await until(
    async () => {
      const remaining = await processesIn(site.dataDir)
      if (remaining.length === 0) return true
      await assertEpoch(site, epoch)
      for (const { pid } of remaining) killed.add(pid)
      signalAll(remaining, 'SIGKILL')
      return false
    },
    { timeoutMs: 30_000, everyMs: 20, label: `the killed processes of site ${site.name} to end`, signal: site.signal },
  )
  return [...killed]
}

/** Waits until no process uses the data directory. Throws PROCESS_TIMEOUT after `timeoutMs`. */
export async function awaitNoProcesses(site: Site, timeoutMs: number, everyMs = 20): Promise<void> {
  const isStopped = async () => (await listSitePids(site)).length === 0
  await until(isStopped, { timeoutMs, everyMs, label: `site ${site.name} to stop`, signal: site.signal })
}

/**
 * Matches the part of a process title that names a WAL sender and its client. Other titles may contain commands with
 * secrets.
 */
const PROCESS_ROLE = /^postgres: (?:.*: )?(walsender .*?\)|archiver|checkpointer)/

async function stopTimeoutError(site: Site, timeoutMs: number): Promise<HoldfastError> {
  const remaining = await listServerProcesses(site)
  const names = remaining
    .map(({ pid, title }) => `${pid} (${PROCESS_ROLE.exec(title)?.[1] ?? basename(title.split(/:? /)[0] ?? '')})`)
    .join(', ')
  return errors.fenceUnverified(
    `site ${site.name} did not stop within ${timeoutMs / 1000} s: these processes still run: ${names}`,
    {
      object: site.dataDir,
      details: { pids: remaining.map(({ pid }) => pid) },
      next: 'find out what blocks the shutdown (often a hung standby): the run continues when the server has stopped. To kill the server of a planned switch, which may lose writes: holdfast run continue-unplanned <run> --reason <text>',
    },
  )
}

const ARCHIVER_TITLE = /^postgres: (.*: )?archiver\b/
/**
 * Matches the titles of server processes that exit on their own during a shutdown. Other processes may wait forever for
 * a client or a standby.
 */
const SELF_TERMINATING_TITLE =
  /^postgres: (.*: )?(archiver|checkpointer|background writer|walwriter|logger|stats collector|io worker)\b/

/** Lists the site's processes with their titles, such as `postgres: east: archiver archiving 00000001…`. */
export async function listServerProcesses(site: Site): Promise<{ pid: number; title: string }[]> {
  const titles = (await listSitePids(site)).map(async (pid) => {
    const line = await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')
    return { pid, title: line.replaceAll('\0', ' ').trim() }
  })
  return (await Promise.all(titles)).filter(({ title }) => title !== '')
}

/** Matches the title of the process that replays WAL, such as `postgres: startup recovering 00000001…`. */
export const STARTUP_TITLE = /^postgres: (.*: )?startup\b/

/** The bits of SIGINT, SIGQUIT and SIGTERM in a signal mask. See proc_pid_status(5). */
const SHUTDOWN_SIGNAL_MASK = 0x4006n

/**
 * Returns true if the postmaster runs, and was not asked to stop. It may still be starting, or be too busy to answer.
 */
export async function isServerStayingUp(site: Site): Promise<boolean> {
  const postmaster = await findRunningInstance(site.dataDir)
  if (!postmaster) return false
  // A postmaster that hangs has not noted the request in its PID file.
  const status = await readFile(`/proc/${postmaster.pid}/status`, 'utf8').catch(() => '')
  const pending = BigInt(`0x${/^ShdPnd:\s*(\w+)/m.exec(status)?.[1] ?? 0}`)
  return (pending & SHUTDOWN_SIGNAL_MASK) === 0n && (await readPostmasterStatus(site.dataDir)) !== 'stopping'
}

/**
 * Polls `check` after the start of a server, and returns its result. The wait continues while the server replays WAL
 * before it accepts connections, as after a crash.
 *
 * @throws PROCESS_TIMEOUT after `timeoutMs` without a further WAL segment.
 */
export function awaitServerStart<T>(
  site: Site,
  check: () => Promise<T | false>,
  options: { timeoutMs: number; label: string },
): Promise<T> {
  // Only the furthest segment counts, without its timeline, because a standby that lacks WAL requests the same segments
  // again.
  let furthest = ''
  const poll = async () => {
    const result = await check()
    if (result || (await readPostmasterStatus(site.dataDir)) !== 'starting') return result
    const startup = (await listServerProcesses(site)).find(({ title }) => STARTUP_TITLE.test(title))
    const [, segment = ''] = / [0-9A-F]{8}([0-9A-F]{16})$/.exec(startup?.title ?? '') ?? []
    if (segment > furthest) furthest = segment
    return false
  }
  return until(poll, { ...options, everyMs: 100, signal: site.signal, getProgress: () => furthest })
}

async function isCleanlyShutDown(site: Site): Promise<boolean> {
  return (await readSiteControlData(site)).state === 'shut down'
}

/**
 * Time after which a server process with an unchanged title counts as stalled. A WAL sender's title includes its
 * position, so an unchanged title means that the sender is waiting for a hung standby.
 */
const STALLED_AFTER_MS = 3_000

/**
 * Waits until all server processes have exited, the remaining processes are stalled on a client or standby, or
 * `timeoutMs` has passed.
 */
async function awaitServerExit(site: Site, timeoutMs: number): Promise<void> {
  let previousTitles = ''
  let since = Date.now()
  const settled = async () => {
    const remaining = await listServerProcesses(site)
    const others = remaining.filter(
      ({ title }) => title.startsWith('postgres: ') && !SELF_TERMINATING_TITLE.test(title),
    )
    const titles = others.map(({ title }) => title).join()
    if (titles !== previousTitles) since = Date.now()
    previousTitles = titles
    return remaining.length === 0 || (others.length > 0 && Date.now() - since >= STALLED_AFTER_MS)
  }
  await becomesTrue(settled, { timeoutMs, label: `site ${site.name} to end`, signal: site.signal })
}

/**
 * Speeds up a server shutdown by terminating PostgreSQL's WAL archiver as soon as the shutdown checkpoint is written.
 * Runs in the background until `end` is called.
 *
 * A normal shutdown waits until all pending WAL is archived, which prolongs the downtime. Holdfast archives the pending
 * WAL later instead, with the site's `archive_command`. If the site has no `archive_command`, the archiver is left
 * running.
 */
function stopArchiverEarly(site: Site, epoch: number): { end(): Promise<void> } {
  const stopped = new AbortController()
  const watching = terminateArchiverAfterCheckpoint(site, epoch, stopped.signal).catch(() => {})
  return {
    async end() {
      stopped.abort()
      await watching
    },
  }
}

async function terminateArchiverAfterCheckpoint(site: Site, epoch: number, signal: AbortSignal): Promise<void> {
  if (!(await readArchiveCommand(site))) return
  while (!signal.aborted) {
    const archiver = (await listServerProcesses(site)).find(({ title }) => ARCHIVER_TITLE.test(title))
    if (archiver && (await isCleanlyShutDown(site))) {
      await assertEpoch(site, epoch)
      process.kill(archiver.pid, 'SIGTERM')
      return
    }
    await delay(100, undefined, { signal })
  }
}

/**
 * The System V shared memory segment of a postmaster. While any process is attached to it, part of the server is alive.
 */
export interface SharedMemorySegment {
  key: number
  id: string
}

/** Parses postmaster.pid. Does not check whether the process exists. */
export async function readPidFile(site: {
  dataDir: string
}): Promise<{ pid: number; segment?: SharedMemorySegment } | undefined> {
  const lines = (await readFile(join(site.dataDir, 'postmaster.pid'), 'utf8').catch(ifMissing(''))).split('\n')
  // The PID is negative for a single-user server, which pg_rewind may start.
  const pid = Math.abs(Number(lines[0]))
  if (!Number.isInteger(pid) || pid < 1) return undefined
  const [, key, id] = /^\s*(\d+)\s+(\d+)/.exec(lines[6] ?? '') ?? []
  return key && id ? { pid, segment: { key: Number(key) | 0, id } } : { pid }
}

/**
 * Returns the number of processes attached to a shared memory segment, or undefined if the segment no longer exists.
 * Compares the segment's key as well as its ID, because IDs are reused.
 */
export async function countAttachedProcesses(segment: SharedMemorySegment): Promise<number | undefined> {
  const table = await readFile('/proc/sysvipc/shm', 'utf8')
  for (const line of table.split('\n').slice(1)) {
    const [key, id, , , , , attached] = line.trim().split(/\s+/)
    if (id === segment.id && (Number(key) | 0) === segment.key) return Number(attached)
  }
  return undefined
}

/** Removes the shared memory segment of a killed postmaster if no process is attached. */
export async function removeSharedMemory(segment: SharedMemorySegment): Promise<void> {
  if ((await countAttachedProcesses(segment)) === 0)
    await run({ program: 'ipcrm', args: ['-m', segment.id] }, { accept: [0, 1] })
}
