/**
 * Fences a site: stops its PostgreSQL server and prevents any restart, so that it cannot accept writes after a
 * failover.
 *
 * Fencing first raises the site's epoch, a counter that locks out older failover runs. It then masks (disables) the
 * service, stops the server, verifies the stop, renames the control file, and verifies that a start fails.
 */
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import type { Command } from '../../util/process/command.ts'
import {
  blockedControlFile,
  controlFile,
  isStartBlocked,
  readSiteControlData,
  type SiteControlData,
} from '../control-data.ts'
import { raiseEpoch, runUnderEpoch } from '../epoch.ts'
import { removePromotionIntents } from '../promotion-records.ts'
import { buildScratchSupervisorCommand } from '../rehearsal/supervisor.ts'
import { listSitePids, type Site, siteUser } from '../site.ts'
import { ALL_EXIT_CODES } from './command-fence.ts'
import { type ConnectionProbes, openConnectionProbes, probePort } from './connection-probes.ts'
import { withFenceLock } from './fence-lock.ts'
import { disconnectReplicationClients } from './replication-clients.ts'
import {
  countAttachedProcesses,
  killSiteProcesses,
  readPidFile,
  removeSharedMemory,
  type SharedMemorySegment,
  type SiteStopOptions,
  type SiteStopResult,
  stopSite,
} from './stop-server.ts'
import { run } from '../../util/process/run.ts'
import { isPatroni, isPatroniListening, type PatroniSite, pauseForFence } from '../patroni/cluster.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'

export interface FenceOptions extends SiteStopOptions {
  /** The standby that will be promoted. If set, all other replication clients are disconnected before the stop. */
  standby?: Site
  onStep?(name: string): void
}

interface FenceStep {
  name: string
  seconds: number
  detail: string
}

export interface FenceReport {
  verified: true
  site: string
  epoch: number
  mode: 'planned' | 'unplanned'
  steps: FenceStep[]
  /** Processes that had to be killed. */
  killed: number[]
  /** The replication clients that were disconnected before the stop. */
  disconnected: string[]
  cleanShutdown: boolean
  controlState: string
  /** Start of the latest checkpoint record. After a clean shutdown, the standby must replay past it. */
  lsn: string
  timeline: number
  systemId: string
  /** IDs of the site's prepared transactions, or undefined if the site could not be queried before the stop. */
  preparedTransactions: string[] | undefined
  isFenced: true
  /**
   * Exit code and output of the supervisor's start command, which the fence runs to verify that the server cannot
   * start.
   */
  startRefused: { exitCode: number; message: string }
}

/**
 * Fences the site. Idempotent: all checks are repeated on a site that is already fenced or partly fenced.
 *
 * @throws FENCE_UNVERIFIED if the fence cannot be verified. An operator must then decide how to continue.
 * @throws EPOCH_STALE if a newer run owns the failover group.
 */
export function fenceSite(site: Site, options: FenceOptions): Promise<FenceReport> {
  // A newer epoch does not wait, because it locks the older fence out.
  return withFenceLock(site, `epoch ${options.epoch}`, () => runFenceSteps(site, options))
}

async function runFenceSteps(site: Site, options: FenceOptions): Promise<FenceReport> {
  const { epoch, mode, standby } = options
  const steps: FenceStep[] = []
  const step = async <T>(name: string, work: () => Promise<T>, describeResult: (result: T) => string): Promise<T> => {
    options.onStep?.(name)
    const startedAt = performance.now()
    const result = await work()
    steps.push({ name, seconds: secondsSince(startedAt), detail: describeResult(result) })
    return result
  }
  await step(
    'epoch',
    () => raiseEpoch(site, epoch),
    ({ killed }) => `${epoch}${killed.length > 0 ? `, killed holders ${killed.join(', ')}` : ''}`,
  )
  await step(
    'mask',
    () => (isPatroni(site) ? stopPatroni(site, epoch) : runSupervisorCommand(site, epoch, 'mask').then(() => {})),
    () => 'the service is masked',
  )
  const segment = (await readPidFile(site))?.segment
  const probes = await step(
    'open test connections',
    () => openConnectionProbes(site),
    (found) => `session ${found.session}, socket ${found.socket}`,
  )
  try {
    // A failure only delays the stop. It is expected on a retry, when the server no longer accepts connections.
    const disconnected = standby ? await disconnectReplicationClients(site, standby, epoch).catch(() => []) : []
    const stopped = await step(
      'stop',
      () => stopSite(site, options),
      ({ method, clean, killed }) =>
        `${method}${clean ? ', clean' : ''}${killed.length > 0 ? `, killed ${killed.join(', ')}` : ''}`,
    )
    await step(
      'verify',
      () => verifyStopped(site, probes, segment),
      (found) => found.join('; '),
    )
    await step(
      'block start',
      () => blockStartAndRecheck(site, options, stopped),
      () => 'the control file is renamed',
    )
    const startRefused = await step(
      'test start',
      () => verifyStartFails(site, epoch),
      ({ exitCode, message }) => `start exits ${exitCode}: ${message}`,
    )
    // Remove the intents of earlier promotions, so that a later abort does not mistake them for a pending promotion.
    await removePromotionIntents(site, epoch)
    const control = await readSiteControlData(site)
    if (mode === 'planned' && !(stopped.clean && control.state === 'shut down'))
      throw uncleanShutdownError(site, control)
    return {
      verified: true,
      site: site.name,
      epoch,
      mode,
      steps,
      killed: stopped.killed,
      disconnected,
      cleanShutdown: stopped.clean,
      controlState: control.state,
      lsn: control.checkpointLsn,
      timeline: control.timeline,
      systemId: control.systemId,
      preparedTransactions: probes.prepared,
      isFenced: true,
      startRefused,
    }
  } finally {
    probes.close()
  }
}

/**
 * Runs the site's configured command to start, stop, mask or unmask the PostgreSQL service. The command holds a file
 * lock, and runs only if `epoch` is still the site's current epoch. This prevents an outdated failover run from
 * changing the site.
 */
export async function runSupervisorCommand(
  site: Site,
  epoch: number,
  verb: 'start' | 'stop' | 'mask' | 'unmask',
  accept = [0],
) {
  const [program, ...args] = site.supervisor[verb] as [string, ...string[]]
  const command = site.sandbox ? await buildScratchSupervisorCommand(site, site.sandbox.peer, verb) : { program, args }
  return runUnderEpoch(site, epoch, command, { accept, timeoutMs: 180_000, leavesServer: verb === 'start' })
}

/**
 * Masks and stops the Patroni of a node. A paused Patroni leaves its server running, which the fence then stops like
 * any other.
 */
async function stopPatroni(node: PatroniSite, epoch: number): Promise<void> {
  await pauseForFence(node)
  for (const verb of ['mask', 'stop'] as const) await runSupervisorCommand(node, epoch, verb)
  const isStopped = async () => !(await isPatroniListening(node))
  if (!(await becomesTrue(isStopped, { timeoutMs: 30_000, label: 'Patroni to stop', signal: node.signal })))
    throw fenceUnverifiedError(node, `the Patroni of ${node.host} still answers after supervisor.stop`)
}

/**
 * Throws FENCE_UNVERIFIED if any part of the server is still alive. Otherwise removes the PID file and shared memory
 * that a killed server left behind.
 */
async function verifyStopped(
  site: Site,
  probes: ConnectionProbes,
  segment: SharedMemorySegment | undefined,
): Promise<string[]> {
  const pids = await listSitePids(site)
  if (pids.length > 0) throw fenceUnverifiedError(site, `the processes ${pids.join(', ')} use ${site.dataDir}`)
  const attached = (segment && (await countAttachedProcesses(segment))) ?? 0
  if (attached > 0) throw fenceUnverifiedError(site, `${attached} processes use its shared memory ${segment?.id}`)
  const answer = await probePort(site)
  if (answer !== 'refused')
    throw fenceUnverifiedError(site, `${site.address}:${site.port} answers "${answer}" instead of refusing`)
  const survivors = await probes.survivors(5_000)
  if (survivors.length > 0) throw fenceUnverifiedError(site, `${survivors.join(' and ')} remained open after the stop`)
  // pg_ctl and postgres treat a zombie process as alive, so remove the PID file now that it is known to be stale.
  await rm(join(site.dataDir, 'postmaster.pid'), { force: true })
  if (segment) await removeSharedMemory(segment)
  return [
    'no process',
    segment ? 'shared memory free' : 'no shared memory known',
    'port refuses',
    'test connections are closed',
  ]
}

/**
 * Prevents PostgreSQL from starting by renaming its control file. Then kills any server that was started between the
 * shutdown and the rename.
 */
async function blockStartAndRecheck(site: Site, { epoch, mode }: FenceOptions, stopped: SiteStopResult): Promise<void> {
  await blockStart(site, epoch)
  // This finds processes by working directory. It misses no server: PostgreSQL enters the data directory before reading
  // the control file.
  const latePids = await listSitePids(site)
  if (latePids.length === 0) return
  stopped.killed.push(...(await killSiteProcesses(site, epoch)))
  stopped.clean = false
  if (mode === 'planned')
    throw fenceUnverifiedError(site, `the processes ${latePids.join(', ')} were started after the stop`)
}

/**
 * Verifies that PostgreSQL cannot start while its control file is renamed. Temporarily unmasks (enables) the service,
 * runs the start command, and expects it to fail. If the worker dies before it masks the service again, the renamed
 * file still prevents a start.
 */
async function verifyStartFails(site: Site, epoch: number): Promise<{ exitCode: number; message: string }> {
  const { exitCode, stdout, stderr } = await (site.patroni ? tryStartServer(site) : tryStartService(site, epoch))
  const message = (stderr.trim() || stdout.trim()).split('\n').slice(-4).join(' ')
  const pids = await listSitePids(site)
  const answer = await probePort(site)
  if (exitCode === 0 || pids.length > 0 || answer !== 'refused') {
    await killSiteProcesses(site, epoch)
    throw fenceUnverifiedError(
      site,
      `its supervisor can still start it: exit code ${exitCode} (processes: ${pids.join(', ') || 'none'}; port: ${answer})`,
    )
  }
  if (!(await isStartBlocked(site))) throw fenceUnverifiedError(site, 'its control file was restored')
  return { exitCode, message }
}

async function tryStartService(site: Site, epoch: number) {
  await runSupervisorCommand(site, epoch, 'unmask')
  return runSupervisorCommand(site, epoch, 'start', ALL_EXIT_CODES).finally(() =>
    runSupervisorCommand(site, epoch, 'mask'),
  )
}

/**
 * Starts the server's program as Patroni would. Patroni's service starts even if its server cannot, so starting the
 * service would be inconclusive.
 */
function tryStartServer(site: Site) {
  const args = ['-D', site.dataDir, `--config-file=${join(site.configDir ?? site.dataDir, 'postgresql.conf')}`]
  const command = { program: join(site.binDir, 'postgres'), args, cwd: '/', user: siteUser(site) }
  return run(command, { accept: ALL_EXIT_CODES, timeoutMs: 30_000, signal: site.signal })
}

function fenceUnverifiedError(site: Site, reason: string): HoldfastError {
  return errors.fenceUnverified(`Cannot verify that site ${site.name} is fenced: ${reason}`, {
    object: site.dataDir,
    next: 'fix the reported problem, then run: holdfast run retry-step <run> <step> --reason <text>',
  })
}

function uncleanShutdownError(site: Site, control: SiteControlData): HoldfastError {
  return errors.fenceUnverified(
    `site ${site.name} is fenced, but was not stopped cleanly (its control file says "${control.state}")`,
    {
      object: site.dataDir,
      details: { fenced: true, controlState: control.state, lsn: control.checkpointLsn },
      next: 'holdfast run continue-unplanned <run> --reason <text>',
    },
  )
}

// The rename and the directory sync are one command, so that both happen under the epoch lock.
const durableRenameCommand = (from: string, to: string): Command => ({
  program: 'sh',
  args: ['-c', 'mv -f "$1" "$2" && sync "$3"', 'holdfast-pin', from, to, dirname(to)],
})

/**
 * Renames the control file `pg_control`, so that PostgreSQL cannot start by any means. Idempotent, and reversible with
 * `unblockStart`.
 * @throws EPOCH_STALE if a newer failover run has taken over the site.
 */
async function blockStart(site: Site, epoch: number): Promise<void> {
  if (!(await isStartBlocked(site)))
    await runUnderEpoch(site, epoch, durableRenameCommand(controlFile(site), blockedControlFile(site)))
  if (!(await isStartBlocked(site)))
    throw errors.fenceUnverified(`Cannot block the start of site ${site.name}: ${controlFile(site)} still exists`, {
      object: controlFile(site),
    })
}

/**
 * Allows a fenced PostgreSQL server to start again, by renaming its control file back to `pg_control`. Idempotent.
 * Fails if `epoch` differs from the site's current epoch, a counter that prevents outdated failover runs from changing
 * the site.
 */
export async function unblockStart(site: Site, epoch: number): Promise<void> {
  if (await isStartBlocked(site))
    await runUnderEpoch(site, epoch, durableRenameCommand(blockedControlFile(site), controlFile(site)))
}
