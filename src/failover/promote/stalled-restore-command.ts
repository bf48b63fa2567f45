/**
 * Keeps a hanging `restore_command` from blocking a promotion, during which PostgreSQL calls it about five times
 * without a timeout.
 *
 * Killing the command would shut the server down, and a reload does not interrupt it. So the standby is restarted
 * without the command.
 *
 * @see RestoreArchivedFile in
 *   https://github.com/postgres/postgres/blob/REL_15_STABLE/src/backend/access/transam/xlogarchive.c
 */
import { readdir, readFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { editConfigFile, reloadConfigFiles } from '../../postgres/server/config-files.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { until } from '../../util/concurrency/wait.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { sendSignal } from '../../util/process/procfs.ts'
import { readSiteControlData } from '../control-data.ts'
import { listDescendants } from '../epoch.ts'
import { runSupervisorCommand } from '../fence/fence-site.ts'
import { awaitServerStart, killSiteProcesses, listServerProcesses, STARTUP_TITLE } from '../fence/stop-server.ts'
import { readPosition, type Site, withSite } from '../site.ts'

const POLL_MS = 1_000
/**
 * The command has stalled if one call runs for this long without fetching or replaying WAL. On a busy machine, a
 * healthy call can take several seconds to find that a file does not exist.
 */
const STALL_MS = 20_000
const RESTART_TIMEOUT_MS = 180_000

/** The second line marks the first as temporary. ALTER SYSTEM would discard a comment. */
const OVERRIDE = "restore_command = ''\nholdfast.restore_command_suspended = 'on'\n"
const OVERRIDE_LINES = /^(restore_command = ''\n)?holdfast\.restore_command_suspended = .*\n?/gm

const autoConfPath = (site: Site) => join(site.dataDir, 'postgresql.auto.conf')
const removeOverride = (text: string) => text.replace(OVERRIDE_LINES, '')
const isSuspended = async (site: Site) =>
  (await readFile(autoConfPath(site), 'latin1').catch(ifMissing(''))).search(OVERRIDE_LINES) >= 0

/**
 * Runs `promote`. If `restore_command` stalls meanwhile, aborts it, restarts the standby without the command, and runs
 * it again. Call `resumeRestoreCommand` after the promotion.
 */
export async function bypassStalledRestoreCommand(
  site: Site,
  epoch: number,
  promote: (site: Site) => Promise<void>,
): Promise<void> {
  const race = new AbortController()
  const racing = { ...site, signal: site.signal ? AbortSignal.any([site.signal, race.signal]) : race.signal }
  const outcomes = [promote(racing).then(() => false), awaitStall(racing).then(() => true)]
  const hasStalled = await Promise.race(outcomes).finally(() => {
    race.abort()
    return Promise.allSettled(outcomes)
  })
  if (!hasStalled) return
  await editConfigFile(autoConfPath(site), site.osUser, (text) => `${removeOverride(text).trimEnd()}\n${OVERRIDE}`)
  await restartStandby(site, epoch)
  await promote(site)
}

/** Repeats the restart if an earlier attempt was interrupted during it, and left the server down. */
export async function finishInterruptedRestart(site: Site, epoch: number): Promise<void> {
  if (!(await isSuspended(site)) || (await isAnswering(site))) return
  // A promoted server may only be too busy to answer.
  const isPromoted =
    (await readSiteControlData(site)).state === 'in production' && (await listServerProcesses(site)).length > 0
  if (!isPromoted) await restartStandby(site, epoch)
}

/** Puts the site's own `restore_command` back into effect. Returns false if it was not suspended. */
export async function resumeRestoreCommand(site: Site): Promise<boolean> {
  if (!(await isSuspended(site))) return false
  await editConfigFile(autoConfPath(site), site.osUser, removeOverride)
  await reloadConfigFiles(site.dataDir)
  return true
}

/** Resolves when a call has stalled, and leaves that call suspended. */
async function awaitStall(site: Site): Promise<void> {
  const measureIdle = createChangeTimer()
  while (true) {
    await delay(POLL_MS, undefined, { signal: site.signal })
    // A failed inspection must not end the promotion.
    const progress = await readProgress(site).catch(() => undefined)
    const call = await findRestoreCall(site).catch(() => undefined)
    if (measureIdle(`${call} ${progress}`) >= STALL_MS && call !== undefined && (await suspendCall(call))) return
  }
}

/**
 * Suspends a call, and returns false if it has already ended. The promotion waits for the call, so it can no longer
 * succeed between this decision and the restart.
 */
async function suspendCall(pid: number): Promise<boolean> {
  sendSignal(pid, 'SIGSTOP')
  // A process that is exiting has no command line.
  return (await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')) !== ''
}

/** Returns a function that returns the milliseconds since its argument last changed. */
function createChangeTimer(): (value: unknown) => number {
  let last: unknown
  let changedAt = performance.now()
  return (value) => {
    if (value !== last) changedAt = performance.now()
    last = value
    return performance.now() - changedAt
  }
}

/** Returns a text that changes while WAL is replayed or downloaded. PostgreSQL downloads to `pg_wal/RECOVERYXLOG`. */
async function readProgress(site: Site): Promise<string> {
  const walDir = join(site.dataDir, 'pg_wal')
  const downloads = (await readdir(walDir)).filter((name) => name.includes('RECOVERYXLOG'))
  const files = await Promise.all(downloads.map((name) => stat(join(walDir, name)).catch(ifMissing({ size: 0 }))))
  return `${(await withSite(site, readPosition)).lsn} ${files.reduce((sum, { size }) => sum + size, 0)}`
}

/** Returns the PID of the running `restore_command`, which is a child of the startup process. */
async function findRestoreCall(site: Site): Promise<number | undefined> {
  const startup = (await listServerProcesses(site)).find(({ title }) => STARTUP_TITLE.test(title))
  return startup && (await listDescendants([startup.pid]))[0]
}

async function restartStandby(site: Site, epoch: number): Promise<void> {
  const timeoutMs = RESTART_TIMEOUT_MS
  const hasStopped = async () => !(await listServerProcesses(site)).some(({ title }) => title.startsWith('postgres: '))
  await runSupervisorCommand(site, epoch, 'stop')
  await until(hasStopped, { timeoutMs, label: `site ${site.name} to stop`, signal: site.signal })
  // The command may ignore SIGTERM.
  await killSiteProcesses(site, epoch)
  // PostgreSQL removes standby.signal before its last call of the command. Without the file, it would become a primary
  // on the old timeline.
  if ((await readSiteControlData(site)).state.includes('recovery')) {
    const signalFile = join(site.dataDir, 'standby.signal')
    await writeDurably(signalFile, '')
    await giveToPostgres(signalFile, site.osUser)
  }
  await runSupervisorCommand(site, epoch, 'start')
  const label = `site ${site.name} to answer after its restart without restore_command`
  await awaitServerStart(site, () => isAnswering(site), { timeoutMs, label })
}

const isAnswering = (site: Site) => withSite(site, readPosition).then(Boolean, () => false)
