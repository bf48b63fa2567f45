/** Runs scripts on a remote host with the system's ssh, over one shared connection that opens on first use. */
import { existsSync } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import type { SshRepositoryConfig } from './config.ts'
import { errors, type ErrorCode, HoldfastError, hasErrorCode, messageOf } from '../../../core/errors.ts'
import { explainHostKeyFailure } from '../../../util/network/ssh-host-key.ts'
import { buildSshArgs, SSH_CONNECT_SECONDS } from '../../../util/network/ssh-options.ts'
import { startChain } from '../../../util/process/pipeline.ts'
import type { Command } from '../../../util/process/command.ts'
import { type Daemon, run, startDaemon } from '../../../util/process/run.ts'
import { quoteShellArg } from '../../../core/shell.ts'
import { until } from '../../../util/concurrency/wait.ts'
import { withoutWatchdog } from '../../../util/concurrency/watchdog.ts'
import { FULL_STORE_ADVICE } from '../store.ts'
import { EXIT_CODES, OUTPUT_MARKER } from './scripts.ts'

export type SshConnection = ReturnType<typeof createSshConnection>

type ScriptInput = { body?: Buffer; signal?: AbortSignal }

interface ControlMaster {
  socket: string
  stop(): Promise<void>
}

/**
 * Maximum number of short scripts that run at once. sshd allows 10 sessions per connection by default, and the
 * remaining sessions are reserved for downloads and listings.
 */
const MAX_CONCURRENT_CALLS = 6

/**
 * Creates the SSH connection for a store. Every remote script receives the repository's root directory as its first
 * argument.
 */
export function createSshConnection(config: SshRepositoryConfig, name: string) {
  const limit = createLimiter(MAX_CONCURRENT_CALLS)
  let master: Promise<ControlMaster> | undefined
  let closing = new AbortController()

  const forgetMaster = () => {
    master = undefined
  }
  const connect = (): Promise<ControlMaster> => {
    const opening = withoutWatchdog(() => openMaster(config, name, forgetMaster, closing.signal))
    opening.catch(forgetMaster)
    return opening
  }

  const command = async (script: string, args: readonly string[], stdin?: Buffer): Promise<Command> => {
    master ??= connect()
    const { socket } = await master
    const remoteCommand = buildRemoteCommand(script, [config.path, ...args])
    return { program: 'ssh', args: [...buildSshArgs(config), '-S', socket, '--', config.host, remoteCommand], stdin }
  }

  const toStoreError = (error: unknown, action: string, key: string): unknown => {
    if (!hasErrorCode(error, 'PROCESS_FAILED')) return error
    const { exitCode, stderr } = error.details as { exitCode?: number; stderr?: string }
    if (exitCode === EXIT_CODES.noRoot) return missingRootError(config, name)
    const reason = stderr || error.message
    if (exitCode === 255) return connectionError(name, reason, error)
    const code = CODE_BY_STDERR.find(([pattern]) => pattern.test(reason))?.[1] ?? 'STORE_UNREACHABLE'
    const next = code === 'SPACE_SHORT' ? FULL_STORE_ADVICE : undefined
    return new HoldfastError(code, `Cannot ${action} ${key} in ${name}: ${reason}`, { object: key, next, cause: error })
  }

  return {
    name,
    /**
     * Runs a shell script on the remote host. `action` and `key` describe the operation in error messages. Throws if
     * the repository directory is missing, or if the script's exit code is neither 0 nor listed in `EXIT_CODES`.
     */
    call(action: string, key: string, script: string, args: readonly string[], { body, signal }: ScriptInput = {}) {
      const closed = closing.signal
      return limit(async () => {
        try {
          closed.throwIfAborted()
          const result = await run(await command(script, args, body), {
            accept: [0, ...Object.values(EXIT_CODES)],
            signal,
          })
          if (result.exitCode === EXIT_CODES.noRoot) throw missingRootError(config, name)
          const start = result.stdout.indexOf(OUTPUT_MARKER)
          if (start < 0) throw noShellError(name)
          return { ...result, stdout: result.stdout.slice(start + OUTPUT_MARKER.length) }
        } catch (error) {
          throw toStoreError(error, action, key)
        }
      })
    },
    /** Starts a script and streams its output. The caller converts failures with `toStoreError`. */
    async open(script: string, args: readonly string[]) {
      const chain = startChain([await command(script, args)])
      return {
        stdout: Readable.from(skipGreeting(chain.stdout, name), { objectMode: false }),
        stop: () => chain.stop(),
      }
    },
    toStoreError,
    /**
     * Returns true if the host runs a command, refuses the connection or denies access. Does not queue behind other
     * scripts.
     */
    async probe(signal: AbortSignal): Promise<boolean> {
      try {
        await run(await command(':', []), { signal })
        return true
      } catch (error) {
        return hasErrorCode(error, 'STORE_DENIED') || /refused/.test(messageOf(error))
      }
    },
    close() {
      closing.abort(connectionError(name, 'the connection was closed'))
      closing = new AbortController()
      void master?.then(({ stop }) => stop()).catch(() => {})
    },
  }
}

/**
 * Returns a command that runs `script` in sh, whatever the account's shell is. That shell parses the command first, and
 * shells treat four characters differently inside single quotes: csh the newline and `!`, fish the backslash and the
 * quote. These become octal escapes.
 */
function buildRemoteCommand(script: string, args: readonly string[]): string {
  const program = `set -- ${args.map(quoteShellArg).join(' ')}\n${script}`
  const escaped = program.replace(
    /[\n!\\']/g,
    (character) => `\\0${character.charCodeAt(0).toString(8).padStart(3, '0')}`,
  )
  return `sh -c 'eval "$(printf %b "$1")"' holdfast '${escaped}'`
}

/** Yields the bytes that follow the marker. */
async function* skipGreeting(output: AsyncIterable<Buffer>, name: string): AsyncGenerator<Buffer> {
  let greeting: Buffer | undefined = Buffer.alloc(0)
  for await (let chunk of output) {
    if (greeting) {
      greeting = Buffer.concat([greeting.subarray(-OUTPUT_MARKER.length), chunk])
      const start = greeting.indexOf(OUTPUT_MARKER)
      if (start < 0) continue
      chunk = greeting.subarray(start + OUTPUT_MARKER.length)
      greeting = undefined
    }
    if (chunk.length > 0) yield chunk
  }
  if (greeting) throw noShellError(name)
}

const noShellError = (name: string) =>
  errors.storeUnsupported(`Cannot use ${name}: the account did not run the command`, {
    object: name,
    next: 'give the account a shell, and remove its forced command',
  })

/**
 * Opens the shared SSH master connection. If that connection is lost, ssh connects separately for each command until a
 * new master is open.
 */
async function openMaster(
  config: SshRepositoryConfig,
  name: string,
  onLost: () => void,
  closed: AbortSignal,
): Promise<ControlMaster> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-ssh-'))
  const socket = join(dir, 's')
  const logFile = join(dir, 'log')
  const removeSocketDir = () => rm(dir, { recursive: true, force: true })
  let daemon: Daemon | undefined
  let ready = false
  let ended = false
  try {
    const args = [...buildSshArgs(config), '-N', '-M', '-S', socket, '--', config.host]
    daemon = await startDaemon({ program: 'ssh', args }, { logFile })
    void daemon.exited.then(() => {
      ended = true
      onLost()
      if (ready) return removeSocketDir()
    })
    const label = `ssh to ${config.host}`
    await until(() => ended || closed.aborted || existsSync(socket), {
      timeoutMs: 2 * SSH_CONNECT_SECONDS * 1000,
      everyMs: 10,
      label,
    })
    closed.throwIfAborted()
    if (ended) throw connectionError(name, (await readFile(logFile, 'utf8')).trim())
    ready = true
    const { stop } = daemon
    return { socket, stop: () => stop() }
  } catch (error) {
    await daemon?.stop()
    await removeSocketDir()
    throw hasErrorCode(error, 'PROCESS_TIMEOUT') ? connectionError(name, 'the connection timed out', error) : error
  }
}

const ACCESS_DENIED_PATTERN =
  /Permission denied|Host key verification failed|No matching host key|REMOTE HOST IDENTIFICATION|Identity file .* not accessible/i

function connectionError(name: string, reason: string, cause?: unknown): HoldfastError {
  const hostKey = explainHostKeyFailure(reason)
  if (hostKey)
    return errors.storeDenied(`Cannot connect to ${name}: ${hostKey.reason}`, { object: name, next: hostKey.next })
  const denied = ACCESS_DENIED_PATTERN.test(reason)
  return new HoldfastError(denied ? 'STORE_DENIED' : 'STORE_UNREACHABLE', `Cannot connect to ${name}: ${reason}`, {
    object: name,
    cause,
    next: denied
      ? 'add the key of the host to knownHostsFile, and the public key of identityFile to authorized_keys on the host'
      : undefined,
  })
}

function missingRootError({ path, host }: SshRepositoryConfig, name: string): HoldfastError {
  return errors.storeUnreachable(
    `Cannot open ${name}: the folder ${path} does not exist on ${host}, or is not accessible`,
    {
      object: path,
      retryable: false,
      next: 'create the folder on that host, or mount its disk',
    },
  )
}

const CODE_BY_STDERR: [RegExp, ErrorCode][] = [
  [/No space left|Disk quota exceeded/i, 'SPACE_SHORT'],
  [/Permission denied|Read-only file system|Operation not permitted/i, 'STORE_DENIED'],
  [/not found|unrecognized option|invalid option|Operation not supported/i, 'STORE_UNSUPPORTED'],
  // A path is used both as a file and as a directory.
  [/Not a directory|File exists|Is a directory|cannot overwrite/i, 'STORE_CONFLICT'],
]

/** Returns a function that runs at most `limit` tasks concurrently and queues the others in arrival order. */
function createLimiter(limit: number): <T>(task: () => Promise<T>) => Promise<T> {
  const waiting: (() => void)[] = []
  let running = 0
  return async (task) => {
    if (running >= limit) await new Promise<void>((next) => waiting.push(next))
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
