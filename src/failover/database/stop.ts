/**
 * Stops the server of a site and tracks its processes and shared memory. Uses force only in an unplanned failover, which already accepts
 * data loss.
 */
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { processesIn, signalAll } from '../../process/in-folder.ts'
import type { Command } from '../../process/command.ts'
import { until } from '../../process/wait.ts'
import { awaitServerExit, stopArchiverEarly, isCleanlyShutDown } from './ending.ts'
import { assertEpoch, runUnderEpoch } from './epoch.ts'
import { readPidFile } from './shared-memory.ts'
import { listSitePids, type Site, siteUser } from './site.ts'

export interface SiteStopResult {
  /**
   * True if the control file says `shut down`, which is never the case for a running or crashed server. All acknowledged writes then
   * precede the shutdown checkpoint.
   */
  clean: boolean
  how: 'was down' | 'fast' | 'immediate' | 'killed'
  killed: number[]
}

export interface SiteStopOptions {
  epoch: number
  mode: 'planned' | 'unplanned'
  timeoutMs: number
}

const LINGER_MS = 5_000
/** Extra time for a final checkpoint or archive command that outlasts the stop timeout. Shorter than the activity timeout. */
const SLOW_SHUTDOWN_TIMEOUT_MS = 180_000

export async function stopSite(site: Site, options: SiteStopOptions): Promise<SiteStopResult> {
  if ((await listSitePids(site)).length === 0) return { clean: await isCleanlyShutDown(site), how: 'was down', killed: [] }
  const { epoch, mode, timeoutMs } = options
  const releasing = stopArchiverEarly(site, epoch)
  try {
    const exitCode = await pgCtlStop(site, epoch, 'fast', timeoutMs)
    // An archive command of the stopped server may still be exiting.
    if (exitCode === 0) await awaitNoProcesses(site, LINGER_MS).catch(() => {})
    // Wait for a slow shutdown, so that the operator is not asked about a server that is about to stop.
    if (mode === 'planned') await awaitServerExit(site, SLOW_SHUTDOWN_TIMEOUT_MS)
  } finally {
    await releasing.end()
  }
  if ((await listSitePids(site)).length === 0) return { clean: await isCleanlyShutDown(site), how: 'fast', killed: [] }
  if (mode === 'planned') throw await stopTimeoutError(site, timeoutMs)
  await pgCtlStop(site, epoch, 'immediate', LINGER_MS)
  const killed = await killSiteProcesses(site, epoch)
  return { clean: false, how: killed.length > 0 ? 'killed' : 'immediate', killed }
}

/**
 * Runs `pg_ctl stop` and returns its exit code, or undefined if no postmaster is running. Callers must also check for processes, because
 * the server may still be up.
 */
async function pgCtlStop(site: Site, epoch: number, mode: 'fast' | 'immediate', timeoutMs: number): Promise<number | undefined> {
  const postmaster = await readPidFile(site)
  if (!postmaster || !(await listSitePids(site)).includes(postmaster.pid)) return undefined
  const seconds = Math.max(1, Math.ceil(timeoutMs / 1000))
  const command: Command = {
    program: join(site.binDir, 'pg_ctl'),
    args: ['stop', '-D', site.dataDir, '-m', mode, '-t', String(seconds)],
    cwd: '/',
    user: siteUser(site),
  }
  return (await runUnderEpoch(site, epoch, command, { accept: [0, 1], timeoutMs: (seconds + 15) * 1000 })).exitCode
}

/** Sends SIGKILL to all processes in the data directory until none is left, and returns their PIDs. */
export async function killSiteProcesses(site: Site, epoch: number): Promise<number[]> {
  const killed = new Set<number>()
  await until(
    async () => {
      const left = await processesIn(site.dataDir)
      if (left.length === 0) return true
      await assertEpoch(site, epoch)
      for (const { pid } of left) killed.add(pid)
      signalAll(left, 'SIGKILL')
      return false
    },
    { timeoutMs: 30_000, everyMs: 20, what: `the killed processes of site ${site.name} to end`, signal: site.signal },
  )
  return [...killed]
}

function awaitNoProcesses(site: Site, timeoutMs: number): Promise<true> {
  return until(async () => (await listSitePids(site)).length === 0, {
    timeoutMs,
    everyMs: 20,
    what: `site ${site.name} to end`,
    signal: site.signal,
  })
}

async function stopTimeoutError(site: Site, timeoutMs: number): Promise<HoldfastError> {
  const left = await processesIn(site.dataDir)
  const names = left.map(({ pid, name }) => `${pid} (${name})`).join(', ')
  return new HoldfastError(
    'FENCE_UNPROVEN',
    `site ${site.name} did not stop within ${timeoutMs / 1000} s: these processes still run: ${names}`,
    {
      object: site.dataDir,
      details: { pids: left.map(({ pid }) => pid) },
      next: 'find out what it waits for (often a standby that hangs), then run: holdfast retry-step <run> <step> --reason <text>; or abort, and fail over without --planned, which stops it by force and may lose writes',
    },
  )
}
