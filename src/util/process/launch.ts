/** Starts a program in its own process group, optionally as another user, and terminates that group. */
import { type ChildProcess, execFileSync, spawn, type StdioOptions } from 'node:child_process'
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { hasErrnoCode, errors, type HoldfastError } from '../../core/errors.ts'
import { type Command, describeCommand, findProgram, requireProgram } from './command.ts'
import { createUsageProbe, sendSignal } from './procfs.ts'
import { until } from '../concurrency/wait.ts'
import { currentWatchdog, progressWatchdog } from '../concurrency/watchdog.ts'

const KILL_AFTER_MS = 10_000

export interface Exit {
  code: number | null
  signal: NodeJS.Signals | null
}

export interface LaunchedProgram {
  command: Command
  child: ChildProcess
  /** The process ID of the program, which is also the ID of its process group. */
  pid: number
  /** Resolves when the program exits. Never rejects. */
  exited: Promise<Exit>
  /**
   * Returns true if the program has exited and left no process in its group. The group ID may then have been reused, so
   * no signal may be sent to that ID.
   */
  allGone(): boolean
}

/**
 * Spawns a program and registers it with the progress watchdog.
 *
 * If `tied` is true, the kernel sends SIGTERM to the program when the starting thread ends, even if the worker is
 * killed with SIGKILL. Otherwise a dump that waits for a table lock would outlive its worker.
 */
export function launch(command: Command, stdio: StdioOptions, { tied = true, isServer = false } = {}): LaunchedProgram {
  const user = resolveRunAsUser(command.user)
  const [program, ...args] = buildArgv(command, user, tied)
  // The other user may not have access to the worker's working directory, which makes some programs print errors.
  const cwd = command.cwd ?? (user ? '/' : undefined)
  if (cwd && !existsSync(cwd))
    throw errors.processFailed(`Cannot run ${describeCommand(command)}: its working folder ${cwd} does not exist`, {
      object: cwd,
      retryable: false,
      details: { isDataAtFault: false },
    })
  const child = spawn(program, args, { cwd, env: buildEnvironment(command, user), stdio, detached: true })
  // If the kernel refuses to start the program, the reason arrives later as an `error` event.
  let gone = false
  const exited = new Promise<Exit>((done) => {
    child.once('exit', (code, signal) => {
      gone = child.pid === undefined || !isGroupAlive(child.pid)
      done({ code, signal })
    })
    child.once('error', () => done({ code: null, signal: null }))
  })
  if (child.pid === undefined) throw spawnFailedError(command)
  const launched = { command, child, pid: child.pid, exited, allGone: () => gone }
  watchProgram(launched, isServer)
  return launched
}

/**
 * Registers a program with the watchdog of the current attempt. The program's CPU time, I/O and successful exit count
 * as progress. If the attempt stalls, the program is killed.
 */
function watchProgram({ command, pid, exited, allGone }: LaunchedProgram, isServer: boolean): void {
  const watchdog = currentWatchdog()
  if (!watchdog) return
  const isCounted = progressWatchdog() !== undefined
  const isBusy = createUsageProbe(isServer ? 'server' : command.program === process.execPath ? 'helper' : 'tool')
  const unwatch = watchdog.watch({
    label: basename((command.displayed ?? command).program),
    isWorking: () => isCounted && isBusy(pid),
    async stop() {
      if (isGroupAlive(pid)) process.kill(-pid, 'SIGTERM')
      await Promise.race([exited, delay(KILL_AFTER_MS, undefined, { ref: false })])
      if (!allGone() && isGroupAlive(pid)) process.kill(-pid, 'SIGKILL')
    },
  })
  void exited.then(({ code }) => {
    unwatch()
    if (isCounted && code === 0) watchdog.noteProgress()
  })
}

// setpriv sets the parent-death signal after it changes the user, because a change of user clears that signal.
function buildArgv(command: Command, user: OsUser | undefined, tied: boolean): [string, ...string[]] {
  const program = requireProgram(command)
  if (process.platform !== 'linux' || !(user || tied)) return [program, ...command.args]
  const groups = user?.name === SCRATCH_USER ? '--clear-groups' : '--init-groups'
  const userArgs = user ? ['--reuid', String(user.uid), '--regid', String(user.gid), groups] : []
  const deathSignalArgs = tied ? ['--pdeathsig', 'TERM'] : []
  const stdbuf = command.hasBulkOutput && findProgram({ program: 'stdbuf' })
  const bufferArgs = stdbuf ? [stdbuf, '-o64K'] : []
  return [
    requireProgram({ program: 'setpriv' }),
    ...userArgs,
    ...deathSignalArgs,
    '--',
    ...bufferArgs,
    program,
    ...command.args,
  ]
}

function buildEnvironment(command: Command, user: OsUser | undefined): NodeJS.ProcessEnv {
  const userEnv = user ? { HOME: user.home, USER: user.name, LOGNAME: user.name } : {}
  return { ...process.env, ...userEnv, ...command.env }
}

function spawnFailedError(command: Command): HoldfastError {
  return errors.processFailed(
    `Cannot run ${describeCommand(command)}: the system is out of processes or file descriptors, or denied execution`,
    { object: command.program },
  )
}

/**
 * True if the process group has a running member. Zombies, which accumulate in a container without init, do not count.
 */
export function isGroupAlive(group: number): boolean {
  if (!groupExists(group)) return false
  if (process.platform !== 'linux') return true
  const states = readdirSync('/proc').flatMap((entry) => (/^\d+$/.test(entry) ? (memberState(entry, group) ?? []) : []))
  // If no member is visible, the members have either just ended or /proc hides them.
  return states.length === 0 ? groupExists(group) : states.some((state) => state !== 'Z' && state !== 'X')
}

function groupExists(group: number): boolean {
  try {
    return process.kill(-group, 0)
  } catch (error) {
    return !hasErrnoCode(error, 'ESRCH')
  }
}

/**
 * Returns the state letter of a process from /proc, such as `Z`. Returns undefined if the process is in another group
 * or is unreadable.
 */
function memberState(pid: string, group: number): string | undefined {
  try {
    // The process name, in parentheses, may itself contain spaces and parentheses.
    const stat = readFileSync(`/proc/${pid}/stat`, 'utf8')
    const [state, , processGroup] = stat.slice(stat.lastIndexOf(')') + 2).split(' ')
    return Number(processGroup) === group ? state : undefined
  } catch {
    return undefined
  }
}

export interface TerminateOptions {
  /** Time between the first signal and SIGKILL. The default is 10 s. */
  graceMs?: number
  /** The signal that asks the program to stop, before SIGKILL is used. The default is SIGTERM. */
  signal?: NodeJS.Signals
}

const SIGKILL_TIMEOUT_MS = 10_000

/**
 * Stops a program and all members of its process group, even if the program itself has already exited. It is
 * idempotent.
 *
 * @throws PROCESS_TIMEOUT if a member is still running 10 s after SIGKILL.
 */
export async function terminate(
  launched: LaunchedProgram,
  { graceMs = 10_000, signal = 'SIGTERM' }: TerminateOptions = {},
): Promise<void> {
  const { pid, command } = launched
  if (launched.allGone()) return
  sendSignal(-pid, signal)
  if (await waitForGroupExit(pid, graceMs)) return
  sendSignal(-pid, 'SIGKILL')
  if (await waitForGroupExit(pid, SIGKILL_TIMEOUT_MS)) return
  throw errors.processTimeout(
    `${describeCommand(command)} (process group ${pid}) is still running ${SIGKILL_TIMEOUT_MS / 1000} s after SIGKILL`,
    { object: command.program, next: `see where it is blocked: cat /proc/${pid}/stack` },
  )
}

async function waitForGroupExit(group: number, timeoutMs: number): Promise<boolean> {
  const label = `process group ${group} to exit`
  return until(() => !isGroupAlive(group), { timeoutMs, everyMs: 20, label }).catch(() => !isGroupAlive(group))
}

interface OsUser {
  name: string
  uid: number
  gid: number
  home: string
}

/**
 * The user that runs restored data if the worker is root. It needs no account: without one, it gets an ID that neither
 * Debian nor systemd assigns. `nobody` would not do, because unrelated services run as that user.
 *
 * @see https://systemd.io/UIDS-GIDS/
 */
export const SCRATCH_USER = 'holdfast-scratch'
export const SCRATCH_PASSWD_ENTRY = `${SCRATCH_USER}:x:65521:65521::/:/bin/false`
/** An entry for the user of this process, who may have none in /etc/passwd, as on a NAS or in a container. */
export const OWN_PASSWD_ENTRY = `holdfast-worker:x:${process.getuid?.()}:${process.getgid?.()}::/:/bin/false`

/**
 * Looks up an operating system user by name.
 *
 * @throws CONFIG_INVALID if the user does not exist.
 */
export function lookUpOsUser(name: string): OsUser {
  const line = readPasswdEntry(name) ?? (name === SCRATCH_USER ? SCRATCH_PASSWD_ENTRY : queryGetent(name))
  const [, , uid, gid, , home] = line?.split(':') ?? []
  if (uid === undefined || gid === undefined) {
    throw errors.configInvalid(`this machine has no operating system user "${name}"`, {
      object: name,
      next: `create the user "${name}", or correct osUser in holdfast.yaml`,
    })
  }
  return { name, uid: Number(uid), gid: Number(gid), home: home || '/' }
}

/**
 * Returns the user to switch to, or undefined if no name is given, the worker is not root, or the user is root.
 *
 * @throws CONFIG_INVALID if the worker is root and the user does not exist.
 */
export function resolveRunAsUser(name: string | undefined): OsUser | undefined {
  if (!name || process.getuid?.() !== 0) return undefined
  const user = lookUpOsUser(name)
  return user.uid === 0 ? undefined : user
}

function readPasswdEntry(name: string): string | undefined {
  return readFileSync('/etc/passwd', 'utf8')
    .split('\n')
    .find((line) => line.startsWith(`${name}:`))
}

// Users from a directory service such as LDAP are not in /etc/passwd.
function queryGetent(name: string): string | undefined {
  try {
    return execFileSync('getent', ['passwd', '--', name], {
      encoding: 'utf8',
      stdio: ['ignore', 'pipe', 'ignore'],
    }).trim()
  } catch {
    return undefined
  }
}
