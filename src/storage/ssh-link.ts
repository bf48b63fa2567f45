/** Runs scripts on a remote host with the system's ssh, over one shared connection that opens on first use. */
import { existsSync } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { SshRepositoryConfig } from '../config/schema.ts'
import { type ErrorCode, HoldfastError, messageOf } from '../core/errors.ts'
import { type Chain, startChain } from '../process/chain.ts'
import type { Command } from '../process/command.ts'
import { type Daemon, startDaemon } from '../process/daemon.ts'
import { run } from '../process/run.ts'
import { shellWord } from '../core/shell.ts'
import { until } from '../process/wait.ts'
import { withoutWatchdog } from '../process/watchdog.ts'
import { FAR } from './ssh-far.ts'

export interface Link {
  /** Runs a script with the root and `args` as arguments. The codes in `SCRIPT_EXIT_CODES` are returned, except `noRoot`, which throws. */
  call(script: string, args: readonly string[], options?: { body?: Buffer; signal?: AbortSignal | undefined }): Promise<Answer>
  /** Like `call`, but streams the output instead of buffering it. */
  open(script: string, args: readonly string[]): Promise<Chain>
  /** Converts the failure of a script to a store error. */
  problem(error: unknown, action: string, key: string): unknown
  close(): void
}

export interface Answer {
  exitCode: number
  stdout: string
}

interface Master {
  socket: string
  stop(): Promise<void>
}

/** sshd allows 10 sessions per connection by default. This limit leaves some for downloads and listings. */
const AT_ONCE = 6
const CONNECT_SECONDS = 15

export function createLink(config: SshRepositoryConfig, name: string): Link {
  const limit = limiter(AT_ONCE)
  let master: Promise<Master> | undefined

  const forgetMaster = () => {
    master = undefined
  }
  const connected = (): Promise<Master> => {
    if (master) return master
    const opening = withoutWatchdog(() => openMaster(config, name, forgetMaster))
    opening.catch(forgetMaster)
    master = opening
    return opening
  }

  const command = async (script: string, args: readonly string[], stdin?: Buffer): Promise<Command> => {
    const { socket } = await connected()
    const far = ['sh', '-c', script, 'holdfast', config.path, ...args].map(shellWord).join(' ')
    return { program: 'ssh', args: [...optionsOf(config), '-S', socket, '--', config.host, far], ...(stdin && { stdin }) }
  }

  return {
    call: (script, args, { body, signal } = {}) =>
      limit(async () => {
        const { exitCode, stdout } = await run(await command(script, args, body), { accept: [0, ...Object.values(FAR)], signal })
        if (exitCode === FAR.noRoot) throw noRoot(config, name)
        return { exitCode, stdout }
      }),
    open: async (script, args) => startChain([await command(script, args)]),
    problem: (error, action, key) => problemOf(error, { config, name, action, key }),
    close() {
      void master?.then(({ stop }) => stop()).catch(() => {})
    },
  }
}

function optionsOf({ port, user, identityFile, knownHostsFile }: SshRepositoryConfig): string[] {
  const options = {
    // Never prompt, because no user is present, and reject unknown host keys.
    BatchMode: 'yes',
    StrictHostKeyChecking: 'yes',
    ConnectTimeout: CONNECT_SECONDS,
    ServerAliveInterval: 10,
    ServerAliveCountMax: 3,
    LogLevel: 'ERROR',
    ...(port !== undefined && { Port: port }),
    ...(user !== undefined && { User: user }),
    ...(identityFile !== undefined && { IdentityFile: identityFile, IdentitiesOnly: 'yes' }),
    ...(knownHostsFile !== undefined && { UserKnownHostsFile: knownHostsFile }),
  }
  return ['-T', ...Object.entries(options).flatMap(([key, value]) => ['-o', `${key}=${value}`])]
}

/** Opens the shared master connection. If it is lost, ssh connects separately for each command until it is reopened. */
async function openMaster(config: SshRepositoryConfig, name: string, onLost: () => void): Promise<Master> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-ssh-'))
  const [socket, logFile] = [join(dir, 's'), join(dir, 'log')]
  const forget = () => rm(dir, { recursive: true, force: true })
  let daemon: Daemon | undefined
  let [ready, ended] = [false, false]
  try {
    const args = [...optionsOf(config), '-N', '-M', '-S', socket, '--', config.host]
    daemon = await startDaemon({ program: 'ssh', args }, { logFile })
    void daemon.exited.then(() => {
      ended = true
      onLost()
      if (ready) return forget()
    })
    const what = `ssh to ${config.host}`
    await until(() => ended || existsSync(socket), { timeoutMs: 2 * CONNECT_SECONDS * 1000, everyMs: 10, what })
    if (ended) throw refused(name, (await readFile(logFile, 'utf8')).trim())
    ready = true
    const { stop } = daemon
    return { socket, stop: () => stop() }
  } catch (error) {
    await daemon?.stop()
    await forget()
    throw error instanceof HoldfastError && error.code === 'PROCESS_TIMEOUT' ? refused(name, 'it does not answer', error) : error
  }
}

const DENIED =
  /Permission denied|Host key verification failed|No matching host key|REMOTE HOST IDENTIFICATION|Identity file .* not accessible/i

function refused(name: string, said: string, cause?: unknown): HoldfastError {
  const denied = DENIED.test(said)
  return new HoldfastError(denied ? 'STORE_DENIED' : 'STORE_UNREACHABLE', `Cannot connect to ${name}: ${said}`, {
    object: name,
    cause,
    ...(denied && { next: 'add the key of the host to knownHostsFile, and the public key of identityFile to authorized_keys on the host' }),
  })
}

function noRoot({ path, host }: SshRepositoryConfig, name: string): HoldfastError {
  return new HoldfastError(
    'STORE_UNREACHABLE',
    `Cannot open ${name}: the folder ${path} does not exist on ${host}, or may not be entered`,
    {
      object: path,
      retryable: false,
      next: 'create the folder on that host, or mount its disk',
    },
  )
}

interface Failing {
  config: SshRepositoryConfig
  name: string
  action: string
  key: string
}

const SAID: [RegExp, ErrorCode][] = [
  [/No space left|Disk quota exceeded/i, 'SPACE_SHORT'],
  [/Permission denied|Read-only file system|Operation not permitted/i, 'STORE_DENIED'],
  [/not found|unrecognized option|invalid option|Operation not supported/i, 'STORE_UNSUPPORTED'],
  // A path is used both as a file and as a directory.
  [/Not a directory|File exists|Is a directory|cannot overwrite/i, 'STORE_CONFLICT'],
]

function problemOf(error: unknown, { config, name, action, key }: Failing): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') return error
  const { exitCode, stderr } = error.details as { exitCode?: number; stderr?: string }
  if (exitCode === FAR.noRoot) return noRoot(config, name)
  const said = stderr || messageOf(error)
  if (exitCode === 255) return refused(name, said, error)
  const [, code] = SAID.find(([words]) => words.test(said)) ?? [undefined, 'STORE_UNREACHABLE' as const]
  return new HoldfastError(code, `Cannot ${action} ${key} in ${name}: ${said}`, { object: key, cause: error })
}

/** Returns a function that runs at most `limit` tasks concurrently and queues the others in arrival order. */
function limiter(most: number): <T>(task: () => Promise<T>) => Promise<T> {
  const waiting: (() => void)[] = []
  let running = 0
  return async (task) => {
    if (running >= most) await new Promise<void>((next) => waiting.push(next))
    else running += 1
    try {
      return await task()
    } finally {
      const next = waiting.shift()
      if (next) next()
      else running -= 1
    }
  }
}
