/** Starts a program in its own process group, optionally as another user, and terminates that group. */
import { type ChildProcess, type StdioOptions, spawn } from 'node:child_process'
import { existsSync } from 'node:fs'
import { basename } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { type Command, describeCommand } from './command.ts'
import { HoldfastError } from '../core/errors.ts'
import { requireProgram } from './find.ts'
import { isGroupAlive } from './group.ts'
import { type OsUser, resolveRunAsUser } from './user.ts'
import { createUsageProbe } from './usage.ts'
import { currentWatchdog, progressWatchdog } from './watchdog.ts'

const KILL_AFTER_MS = 10_000

export interface Exit {
  code: number | null
  signal: NodeJS.Signals | null
}

export interface LaunchedProgram {
  command: Command
  child: ChildProcess
  /** Also the ID of its process group. */
  pid: number
  /** Resolves when the program exits. Never rejects. */
  exited: Promise<Exit>
  /**
   * True if the program has exited and its group was empty at that time. The ID may have been reused since, so it must not be signalled.
   */
  allGone(): boolean
}

/**
 * Spawns a program and registers it with the progress watchdog.
 *
 * With `tied`, the kernel sends it SIGTERM when the starting thread ends, even if the worker is killed with SIGKILL. Otherwise a dump that
 * waits for a table lock would outlive its worker.
 */
export function launch(command: Command, stdio: StdioOptions, { tied = true, isServer = false } = {}): LaunchedProgram {
  const user = resolveRunAsUser(command.user)
  const [program, ...args] = buildArgv(command, user, tied)
  // The other user may not have access to the worker's working directory, which makes some programs print errors.
  const cwd = command.cwd ?? (user ? '/' : undefined)
  if (cwd && !existsSync(cwd))
    throw new HoldfastError('PROCESS_FAILED', `Cannot run ${describeCommand(command)}: its working folder ${cwd} does not exist`, {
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

/** The CPU time, I/O and successful end of a program are progress of the attempt that started it. After a stall it is killed. */
function watchProgram({ command, pid, exited, allGone }: LaunchedProgram, isServer: boolean): void {
  const watchdog = currentWatchdog()
  if (!watchdog) return
  const counts = progressWatchdog() !== undefined
  const isBusy = createUsageProbe(isServer ? 'server' : command.program === process.execPath ? 'helper' : 'tool')
  const unwatch = watchdog.watch({
    label: basename(command.program),
    isWorking: () => counts && isBusy(pid),
    async stop() {
      if (isGroupAlive(pid)) process.kill(-pid, 'SIGTERM')
      await Promise.race([exited, delay(KILL_AFTER_MS, undefined, { ref: false })])
      if (!allGone() && isGroupAlive(pid)) process.kill(-pid, 'SIGKILL')
    },
  })
  void exited.then(({ code }) => {
    unwatch()
    if (counts && code === 0) watchdog.noteProgress()
  })
}

// setpriv sets the parent-death signal after it changes the user, because a change of user clears that signal.
function buildArgv(command: Command, user: OsUser | undefined, tied: boolean): [string, ...string[]] {
  const program = requireProgram(command)
  if (process.platform !== 'linux' || !(user || tied)) return [program, ...command.args]
  const become = user ? ['--reuid', String(user.uid), '--regid', String(user.gid), '--init-groups'] : []
  const tie = tied ? ['--pdeathsig', 'TERM'] : []
  return [requireProgram({ program: 'setpriv' }), ...become, ...tie, '--', program, ...command.args]
}

function buildEnvironment(command: Command, user: OsUser | undefined): NodeJS.ProcessEnv {
  const ofUser = user ? { HOME: user.home, USER: user.name, LOGNAME: user.name } : {}
  return { ...process.env, ...ofUser, ...command.env }
}

function spawnFailedError(command: Command): HoldfastError {
  return new HoldfastError(
    'PROCESS_FAILED',
    `Cannot run ${describeCommand(command)}: the machine has no free process or file handle, or refuses the program`,
    { object: command.program },
  )
}
