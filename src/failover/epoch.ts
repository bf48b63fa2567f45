/**
 * Manages the fencing epoch of a failover site: a counter stored next to the PostgreSQL data directory. A workflow run
 * raises the counter, and the site then rejects commands from older runs, which carry a lower number.
 *
 * Each action that could create two primaries runs in a child process, which takes a file lock, checks the epoch and
 * then acts. The lock belongs to the child and not to the worker, so a newer run can free the lock by killing only the
 * child.
 */
import { chmod, mkdir, readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { amendError, errors, HoldfastError, ignoreErrno } from '../core/errors.ts'
import { type Command, describeCommand } from '../util/process/command.ts'
import { DENIED, listPids, readAsOwners, readProc, readStatus, sendSignal } from '../util/process/procfs.ts'
import { run, type RunOptions, type RunResult } from '../util/process/run.ts'
import { until } from '../util/concurrency/wait.ts'
import { syncFolder, writeSynced } from '../util/filesystem/durable-files.ts'
import { ifMissing } from '../util/filesystem/missing-files.ts'

/** The fields of a site that the epoch functions need. */
export interface EpochSite {
  name: string
  dataDir: string
  signal?: AbortSignal
}

export const epochFolder = (site: { dataDir: string }): string => `${site.dataDir}.holdfast`
const lockFile = (site: { dataDir: string }) => join(epochFolder(site), 'lock')
const epochFile = (site: { dataDir: string }) => join(epochFolder(site), 'epoch')

const EXIT_BUSY = 75
const EXIT_STALE = 76
/**
 * Prefix of the messages with which the epoch check refuses to run a command. The prefix distinguishes a refusal from a
 * command that fails with the same exit code.
 */
const GUARD_MESSAGE_PREFIX = 'holdfast-epoch:'

// The lock is on descriptor 9, opened for reading so that any user may take it.
const LOCK_SCRIPT = `folder=$1 epoch=$2 wait=$3; shift 3
exec 9<"$folder/lock" || exit 1
flock -x -w "$wait" 9 || { echo "${GUARD_MESSAGE_PREFIX} busy" >&2; exit ${EXIT_BUSY}; }
now=$(cat "$folder/epoch" 2>/dev/null || echo 0)`
const CHECK_EPOCH_SCRIPT = `${LOCK_SCRIPT}
[ "$now" = "$epoch" ] || { echo "${GUARD_MESSAGE_PREFIX} is $now" >&2; exit ${EXIT_STALE}; }`
// With `exec`, the command inherits the lock and holds it exactly as long as it runs.
const GUARD_SCRIPT = `${CHECK_EPOCH_SCRIPT}
exec "$@"`
// A server that inherited the descriptor would hold the lock forever, so the shell holds it instead. The shell traps
// the SIGTERM that follows the death of the worker, so that it does not exit before the command.
const GUARD_START_SCRIPT = `${CHECK_EPOCH_SCRIPT}
trap : TERM
"$@" 9<&-`
const RAISE_EPOCH_SCRIPT = `${LOCK_SCRIPT}
[ "$now" -gt "$epoch" ] && { echo "${GUARD_MESSAGE_PREFIX} is $now" >&2; exit ${EXIT_STALE}; }
[ "$now" = "$epoch" ] && exit 0
printf '%s\\n' "$epoch" >"$folder/epoch.new" && sync "$folder/epoch.new" && mv "$folder/epoch.new" "$folder/epoch" && sync "$folder"`

/** Returns the site's fencing epoch, a counter that locks out older runs. Returns 0 if no run has set it yet. */
export async function readEpoch(site: { dataDir: string }): Promise<number> {
  const text = await readFile(epochFile(site), 'utf8').catch(ignoreErrno('ENOENT'))
  const epoch = Number(text?.trim() ?? 0)
  if (!Number.isSafeInteger(epoch) || epoch < 0)
    throw errors.integrity(`Cannot read the epoch in ${epochFile(site)}`, {
      object: epochFile(site),
      next: 'write the highest epoch of both sites into it',
    })
  return epoch
}

/**
 * Throws EPOCH_STALE if the site's fencing epoch (a counter that locks out older runs) differs from `epoch`. Takes no
 * lock, so the epoch can change right afterwards. Use `runUnderEpoch` to protect a command.
 */
export async function assertEpoch(site: EpochSite, epoch: number): Promise<void> {
  const now = await readEpoch(site)
  if (now !== epoch) throw staleEpochError(site, epoch, now)
}

interface EpochGuardOptions extends RunOptions {
  /** How long to wait for the lock. Default: 10 s. */
  waitMs?: number
  /**
   * Set to true if the command starts a background server. The server would otherwise inherit the epoch's file lock and
   * never release it.
   */
  leavesServer?: boolean
}

/**
 * Runs a command under the site's lock, and only if the site's epoch equals `epoch`. Errors of the command are thrown
 * as by `run`.
 *
 * @throws EPOCH_STALE if the site has another epoch.
 * @throws BUSY if another process holds the lock for longer than `waitMs`.
 */
export async function runUnderEpoch(
  site: EpochSite,
  epoch: number,
  command: Command,
  options: EpochGuardOptions = {},
): Promise<RunResult> {
  await ensureEpochFolder(site)
  const accept = options.accept ?? [0]
  const script = options.leavesServer ? GUARD_START_SCRIPT : GUARD_SCRIPT
  const guarded = buildGuardedCommand(script, site, epoch, options.waitMs ?? 10_000, command)
  try {
    const result = await run(guarded, { signal: site.signal, ...options, accept: [...accept, EXIT_BUSY, EXIT_STALE] })
    throwIfGuardRefused(site, epoch, result)
    if (accept.includes(result.exitCode)) return result
    throw errors.processFailed(`${describeCommand(guarded)} exited with ${result.exitCode}: ${result.stderr.trim()}`, {
      object: command.program,
    })
  } catch (error) {
    throw hideGuardInError(error, guarded, command)
  }
}

/**
 * Shortens an error message by replacing the shell script that checks the epoch with the command that the script wraps.
 */
function hideGuardInError(error: unknown, guarded: Command, command: Command): unknown {
  if (!(error instanceof HoldfastError) || !error.message.includes(describeCommand(guarded))) return error
  const message = error.message.replace(describeCommand(guarded), describeCommand(command))
  return amendError(error, { message, object: command.program, cause: error.cause })
}

/**
 * Raises the site's fencing epoch to `to`. The site then rejects commands from older workflow runs, which carry a lower
 * epoch. Waits up to `patienceMs` for a running command to release the epoch's file lock, and then kills that command.
 *
 * @throws EPOCH_STALE if the epoch is already higher than `to`.
 */
export async function raiseEpoch(
  site: EpochSite,
  to: number,
  { patienceMs = 3_000 } = {},
): Promise<{ epoch: number; killed: number[] }> {
  await ensureEpochFolder(site)
  const killed: number[] = []
  for (const waitMs of [patienceMs, 5_000]) {
    const command = buildGuardedCommand(RAISE_EPOCH_SCRIPT, site, to, waitMs)
    const result = await run(command, { signal: site.signal, accept: [0, EXIT_BUSY, EXIT_STALE] })
    if (result.exitCode === 0) return { epoch: to, killed }
    if (result.exitCode === EXIT_STALE) throwIfGuardRefused(site, to, result)
    killed.push(...(await killLockHolders(lockFile(site))))
  }
  throw errors.busy(
    `Cannot lock the epoch of site ${site.name}: the lock is still held after its holders were killed`,
    {
      object: lockFile(site),
      details: { killed },
      next: `see who holds it: fuser -v ${lockFile(site)}`,
    },
  )
}

function buildGuardedCommand(
  script: string,
  site: EpochSite,
  epoch: number,
  waitMs: number,
  command?: Command,
): Command {
  if (!Number.isSafeInteger(epoch) || epoch < 1)
    throw errors.inputInvalid(`an epoch must be a positive integer, not ${epoch}`, { object: 'epoch' })
  const words = command ? [command.program, ...command.args] : []
  const args = ['-c', script, 'holdfast-epoch', epochFolder(site), String(epoch), String(waitMs / 1000), ...words]
  return { ...command, program: 'sh', args }
}

function throwIfGuardRefused(site: EpochSite, epoch: number, { exitCode, stderr }: RunResult): void {
  const line = stderr.split('\n').find((text) => text.startsWith(GUARD_MESSAGE_PREFIX))
  if (!line) return
  if (exitCode === EXIT_STALE) throw staleEpochError(site, epoch, Number(/is (\d+)/.exec(line)?.[1] ?? Number.NaN))
  if (exitCode === EXIT_BUSY)
    throw errors.busy(`another step holds the epoch lock of site ${site.name}`, {
      object: lockFile(site),
      retryable: true,
    })
}

function staleEpochError(site: EpochSite, epoch: number, now: number): HoldfastError {
  return errors.epochStale(`this run is stale: site ${site.name} is at epoch ${now}, and the run has ${epoch}`, {
    object: epochFile(site),
    details: { now, epoch },
  })
}

/** Creates `<dataDir>.holdfast`, which holds the epoch and other state of the site that a rebuild must not replace. */
export async function ensureEpochFolder(site: EpochSite): Promise<void> {
  await stat(site.dataDir).catch((cause: unknown) => {
    throw errors.notFound(`site ${site.name} has no data directory ${site.dataDir}`, {
      object: site.dataDir,
      cause,
      next: 'check dataDir in holdfast.yaml',
    })
  })
  await mkdir(epochFolder(site), { recursive: true })
  await writeFile(lockFile(site), '', { flag: 'a' })
  // The database user also takes the lock, so the permissions must not depend on the worker's umask.
  await chmod(epochFolder(site), 0o755)
  await chmod(lockFile(site), 0o644)
}

/** Writes and syncs a small file in `<dataDir>.holdfast`, the directory that holds the site's fencing epoch. */
export async function writeEpochFolderFile(site: EpochSite, name: string, text: string): Promise<void> {
  await ensureEpochFolder(site)
  await writeSynced(join(epochFolder(site), name), text, 0o644)
  await syncFolder(epochFolder(site))
}

export async function readEpochFolderFile(site: { dataDir: string }, name: string): Promise<string | undefined> {
  return readFile(join(epochFolder(site), name), 'utf8').catch(ifMissing(undefined))
}

/**
 * Lists the processes that hold a flock on the file, excluding waiters. Reads /proc instead of a stored PID, which
 * could have been reused.
 */
export async function listLockHolders(path: string): Promise<number[]> {
  const { dev, ino } = await stat(path)
  const holders: number[] = []
  const denied: number[] = []
  for (const pid of await listPids()) {
    const isHolder = await holdsLock(pid, { dev, ino })
    if (isHolder === DENIED) denied.push(pid)
    else if (isHolder) holders.push(pid)
  }
  const { records } = await readAsOwners(denied, 'sh', (pids) => ['-c', PRINT_HOLDERS, 'sh', path, ...pids.map(String)])
  return [...new Set([...holders, ...records.map(Number)])]
}

/**
 * A shell script that prints which of the given processes hold a flock on a file. Its arguments are the file, followed
 * by the PIDs.
 */
const PRINT_HOLDERS = `file=$1; shift
for pid; do for fd in /proc/$pid/fd/*; do
  [ "$fd" -ef "$file" ] && grep -q '^lock:.*FLOCK' "/proc/$pid/fdinfo/\${fd##*/}" && printf '%s\\0' "$pid"
done; done`

async function holdsLock(pid: number, file: { dev: number; ino: number }): Promise<boolean | typeof DENIED> {
  const descriptors = await readProc(readdir(`/proc/${pid}/fd`))
  if (descriptors === DENIED) return DENIED
  for (const fd of descriptors ?? []) {
    // A descriptor on another file system can fail in other ways, such as ESTALE. It is not the lock file then.
    const found = await readProc(stat(`/proc/${pid}/fd/${fd}`)).catch(() => undefined)
    if (found === DENIED) return DENIED
    if (found?.ino !== file.ino || found.dev !== file.dev) continue
    const info = await readProc(readFile(`/proc/${pid}/fdinfo/${fd}`, 'utf8'))
    if (info === DENIED) return DENIED
    if (/^lock:.*FLOCK/m.test(info ?? '')) return true
  }
  return false
}

/**
 * Kills the lock holders and their descendants, and waits until they have released the lock. Returns the killed PIDs.
 */
async function killLockHolders(path: string): Promise<number[]> {
  const holders = await listLockHolders(path)
  // Suspend the holders first, so that they cannot start new children while the existing children are killed.
  for (const pid of holders) sendSignal(pid, 'SIGSTOP')
  const all = [...new Set([...(await listDescendants(holders)), ...holders])]
  for (const pid of all) sendSignal(pid, 'SIGKILL')
  const isReleased = async () => (await listLockHolders(path)).every((pid) => !holders.includes(pid))
  await until(isReleased, { timeoutMs: 10_000, everyMs: 20, label: `the holders of ${path} to end` })
  return all
}

/** Lists the processes below `roots`, the direct children first. */
export async function listDescendants(roots: number[]): Promise<number[]> {
  const parents = new Map<number, number>()
  for (const pid of await listPids()) {
    const status = await readStatus(pid)
    if (status && status !== DENIED) parents.set(pid, status.parent)
  }
  const found: number[] = []
  for (let level = roots; level.length > 0; ) {
    const above = level
    level = [...parents].filter(([, parent]) => above.includes(parent)).map(([pid]) => pid)
    found.push(...level)
  }
  return found
}
