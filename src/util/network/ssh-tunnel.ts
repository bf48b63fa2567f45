/**
 * Forwards a loopback port of this process to a destination behind an SSH bastion.
 *
 * The port belongs to this process, and so stays the same when ssh is restarted. Its connections are piped to the Unix
 * socket of `ssh -L` in a private folder. ssh starts on demand, stops when it is idle, and never keeps the process from
 * exiting.
 */
import { once } from 'node:events'
import { existsSync, mkdtempSync, rmSync } from 'node:fs'
import { type AddressInfo, connect, createServer, isIPv6, type Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { becomesTrue } from '../concurrency/wait.ts'
import { withoutWatchdog } from '../concurrency/watchdog.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { requireProgram } from '../process/command.ts'
import { launch } from '../process/launch.ts'
import { drainStreams } from '../process/output.ts'
import { explainHostKeyFailure } from './ssh-host-key.ts'
import { buildSshArgs, SSH_CONNECT_SECONDS, type SshHost } from './ssh-options.ts'

/** A route to one destination through one bastion. */
export interface SshTunnel {
  /** The port on 127.0.0.1. It stays open until the process exits. */
  port: number
  /**
   * Starts ssh unless it runs. Throws SOURCE_UNREACHABLE, which is not retryable for a problem with a key, TOOL_MISSING
   * or CANCELLED.
   */
  start(signal?: AbortSignal): Promise<unknown>
  /**
   * Returns an error if the bastion has refused to forward a connection after `since`, which is a value of
   * `performance.now()`.
   */
  findFailure(since: number): Promise<HoldfastError | undefined>
}

const IDLE_MS = 60_000
/** How long to wait for the message of ssh about a connection that it has closed. */
const MESSAGE_WAIT_MS = 200

const tunnels = new Map<string, Promise<SshTunnel>>()
/** A function for each ssh process that stops it and removes its folder. */
const cleanups = new Set<() => void>()
const cleanUpAll = () => {
  for (const cleanUp of cleanups) cleanUp()
}

/**
 * Returns the tunnel to a destination. The first call opens its port.
 *
 * @param host - A name that the bastion resolves, an address, or the path of a Unix socket on the bastion.
 */
export function openTunnel(bastion: SshHost, host: string, port: string): Promise<SshTunnel> {
  const destination = host.startsWith('/') ? host : `${isIPv6(host) ? `[${host}]` : host}:${port}`
  const key = JSON.stringify([bastion, destination])
  const tunnel = tunnels.get(key) ?? withoutWatchdog(() => createTunnel(bastion, destination))
  tunnels.set(key, tunnel)
  tunnel.catch(() => tunnels.delete(key))
  return tunnel
}

async function createTunnel(bastion: SshHost, destination: string): Promise<SshTunnel> {
  /** The last process takes new connections. An earlier one has lost its socket, but may still carry connections. */
  let processes: SshProcess[] = []
  let refusal = { at: Number.NEGATIVE_INFINITY, reason: '' }
  let connections = 0
  const stopIfIdle = () => {
    if (connections === 0) for (const ssh of processes) ssh.stop()
  }
  const idleTimer = setTimeout(stopIfIdle, IDLE_MS).unref()
  const onRefusal = (reason: string) => {
    refusal = { at: performance.now(), reason }
  }
  const start = async (signal?: AbortSignal) => {
    idleTimer.refresh()
    const last = processes.at(-1)
    if (last?.isRunning() && !last.hasLostSocket()) return last.waitForLogin(signal)

    // The process is shared, so the watchdog of one attempt must not stop it.
    const next = withoutWatchdog(() => startSsh(bastion, destination, onRefusal))
    processes = [...processes.filter((ssh) => ssh.isRunning()), next]
    return next.waitForLogin(signal)
  }

  const server = createServer({ allowHalfOpen: true, noDelay: true }, (client) => {
    connections += 1
    client.unref().on('error', () => {})
    client.once('close', () => {
      connections -= 1
      idleTimer.refresh()
    })
    start().then(
      (path) => pipeToSocket(client, path),
      () => client.destroy(),
    )
  })
  await once(server.listen(0, '127.0.0.1').unref(), 'listening')

  return {
    port: (server.address() as AddressInfo).port,
    start,
    async findFailure(since) {
      const isRefused = await becomesTrue(async () => refusal.at >= since, {
        timeoutMs: MESSAGE_WAIT_MS,
        everyMs: 10,
        label: 'ssh',
      })
      return isRefused ? tunnelError(bastion, destination, refusal.reason) : undefined
    },
  }
}

function pipeToSocket(client: Socket, path: string): void {
  if (client.destroyed) return
  const upstream = connect(path).unref()
  client.pipe(upstream).pipe(client)
  upstream.on('error', () => client.destroy())
  client.once('close', () => upstream.destroy())
  // A closed destination reads nothing more. Discarding the input lets the client's end arrive.
  upstream.once('close', () => client.resume())
}

interface SshProcess {
  /**
   * Resolves with the path of the forwarded socket after the login. Only a caller that waits here keeps this process
   * alive.
   */
  waitForLogin(signal?: AbortSignal): Promise<string>
  isRunning(): boolean
  /** True if the socket was deleted after the login, as by a cleaner of the temporary folder. */
  hasLostSocket(): boolean
  stop(): void
}

function startSsh(bastion: SshHost, destination: string, onRefusal: (reason: string) => void): SshProcess {
  const program = requireProgram({ program: 'ssh' })
  const folder = mkdtempSync(join(tmpdir(), 'holdfast-ssh-'))
  const path = join(folder, 's')

  // A refused forwarding is logged at the level INFO. A shared connection from ssh_config would outlive this process.
  const options = ['-oLogLevel=INFO', '-oControlPath=none', '-oClearAllForwardings=no', ...buildSshArgs(bastion)]
  const args = [...options, '-N', '-L', `${path}:${destination}`, '--', bastion.host]
  const { child, exited } = launch({ program, args }, ['ignore', 'ignore', 'pipe'])
  const stderr = child.stderr as Socket
  child.unref()
  let output = ''
  stderr.unref().on('data', (chunk: Buffer) => {
    output = (output + chunk).slice(-2_000)
    const reason = /open failed: (.*)/.exec(String(chunk))?.[1]
    if (reason) onRefusal(reason)
  })

  const isRunning = () => cleanups.has(stop)
  const stop = () => {
    child.kill()
    rmSync(folder, { recursive: true, force: true })
    cleanups.delete(stop)
    if (cleanups.size === 0) process.off('exit', cleanUpAll)
  }
  if (cleanups.size === 0) process.on('exit', cleanUpAll)
  cleanups.add(stop)
  void exited.then(stop)

  let isLoggedIn = false
  const waitForLogin = async (signal?: AbortSignal) => {
    const limits = { timeoutMs: 2_000 * SSH_CONNECT_SECONDS, everyMs: 10, label: `ssh to ${bastion.host}`, signal }
    await becomesTrue(async () => !isRunning() || existsSync(path), limits)
    isLoggedIn = isRunning() && existsSync(path)
    if (isLoggedIn) return path
    stop()
    await drainStreams(stderr)
    throw tunnelError(bastion, destination, output.trim().replace(/\s+/g, ' ') || 'the connection timed out')
  }
  return { waitForLogin, isRunning, hasLostSocket: () => isLoggedIn && !existsSync(path), stop }
}

/** The messages of ssh, each with the next step. */
const CAUSES = [
  {
    pattern: /Host key verification failed/,
    next: "verify the bastion's host key, and add it to knownHostsFile",
    retryable: false,
  },
  {
    pattern: /Permission denied \(|Too many authentication failures/,
    next: 'check ssh.user, and add the public key of identityFile to authorized_keys on the bastion',
    retryable: false,
  },
  {
    pattern: /^administratively prohibited/,
    next: "allow forwarding to this address in the bastion's sshd_config (AllowTcpForwarding, PermitOpen) and authorized_keys",
    retryable: false,
  },
  {
    pattern: /^connect failed/,
    next: 'check that the server is running, and that the bastion can reach it',
    retryable: true,
  },
]

function tunnelError({ host }: SshHost, destination: string, reason: string): HoldfastError {
  const hostKey = explainHostKeyFailure(reason)
  const cause = hostKey ? { next: hostKey.next, retryable: false } : CAUSES.find(({ pattern }) => pattern.test(reason))
  const { next = 'check ssh.host and ssh.port, and that this machine can reach the bastion', retryable = true } =
    cause ?? {}
  const problem = hostKey?.reason ?? `ssh: ${reason.trim()}`
  const message = `Cannot connect to ${destination} through the bastion ${host}: ${problem}`
  return errors.sourceUnreachable(message, { object: host, next, retryable, details: { problem } })
}
