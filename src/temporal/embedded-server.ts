/**
 * Runs the Temporal server of `holdfast up`: a child process with its state in a SQLite file. The server has no
 * authentication, so it runs in a sandbox, whose ports only this user and root can reach.
 */
import { once } from 'node:events'
import { mkdir, readFile, rm } from 'node:fs/promises'
import { createServer } from 'node:net'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import { errors, type HoldfastError, hasErrorCode, messageOf } from '../core/errors.ts'
import { markerEnv, stopMarked } from '../util/process/find-processes.ts'
import { startDaemon } from '../util/process/run.ts'
import { findSandboxProblem, type SandboxProblem, sandboxed } from '../util/process/sandbox.ts'
import { findListenerUid } from '../util/process/socket-owner.mjs'
import { probeListener, until } from '../util/concurrency/wait.ts'
import { ensureTemporal } from '../util/programs/required-programs.ts'
import { connectClient, parseLocalPort, type TemporalEndpoint } from '../util/network/temporal-connection.ts'
import { readNotice, writeNotice } from './notices.ts'
import { registerSearchAttributes } from './search-attributes.ts'
import { describeReset, markStateFileComplete, prepareStateFile } from './state-file.ts'

const LOOPBACK = '127.0.0.1'
const STARTUP_TIMEOUT_MS = 120_000
const SHUTDOWN_TIMEOUT_MS = 10_000
const RESTART_PAUSE_MS = 10_000
const DAY_SECONDS = 86_400
/** How long finished runs are kept. The status must still show the failure of a weekly verification. */
const RETENTION_DAYS = 14

/**
 * Makes Go collect garbage earlier than its default of 100. Unlike GOMEMLIMIT, this does not slow down a server that
 * needs more memory.
 */
const GOGC = '40'

/** Temporal's dynamic configuration, with values as JSON. The defaults are made for clusters. */
const DYNAMIC_CONFIG = {
  'matching.numTaskqueueReadPartitions': '1',
  'matching.numTaskqueueWritePartitions': '1',
  // Hands a control activity to the worker that scheduled it, without a round trip through the task queue.
  'system.enableActivityEagerExecution': 'true',
}

interface EmbeddedServerOptions extends TemporalEndpoint {
  /** The directory for the state file and the log. The caller must hold its lock. */
  stateDir: string
  /** The port of the Temporal UI. If absent, the UI is disabled. */
  uiPort?: number
  signal: AbortSignal
  /**
   * Called if a start has moved a damaged state file away. `damage` continues a sentence that begins with the file's
   * path.
   */
  onDamage(damage: string): void
}

export interface EmbeddedServer {
  client: Client
  stateFile: string
  uiUrl?: string
  /** Set if the server runs without a sandbox, so that every local user can connect. */
  sandboxProblem?: SandboxProblem
  /**
   * Resolves once the server was stopped. Rejects with BUSY if another program took the port while the server was down.
   */
  ended: Promise<void>
  /** Returns true from the exit of the server until it is ready again. */
  isDown(): boolean
  /** Returns how often the server has become ready, including the first time. */
  getStartCount(): number
  /** Returns why the server is down, or why it was restarted since the last call. */
  takeFailure(): string | undefined
  /** Stops a server that hangs, so that it is started again. */
  restart(): void
  /** Closes the client and stops the server. */
  stop(): Promise<void>
}

/**
 * Starts the server, waits until its namespace is ready for Holdfast's workflows, and starts it again whenever it
 * exits. The kernel stops the server if this process dies.
 *
 * @throws CONFIG_INVALID if the address is not 127.0.0.1.
 * @throws BUSY if a port is in use.
 * @throws TEMPORAL_UNREACHABLE if the state file cannot be checked, or the server exits during start-up.
 */
export async function startEmbeddedServer(options: EmbeddedServerOptions): Promise<EmbeddedServer> {
  const stopping = new AbortController()
  const signal = AbortSignal.any([options.signal, stopping.signal])
  const stopped = once(stopping.signal, 'abort')
  await rm(getLogFile(options), { force: true })
  let server = await startServer(options)
  const { client, stateFile, uiUrl, sandboxProblem } = server
  let failure: string | undefined
  let isDown = false
  let startCount = 1
  let restarting: Promise<void> | undefined
  const supervise = async () => {
    for (;;) {
      const exit = await Promise.race([server.exited, stopped])
      if (signal.aborted) return
      failure ??= messageOf(exit)
      isDown = true
      while (isDown && !signal.aborted)
        try {
          await Promise.all([restarting, server.stop()])
          server = await startServer({ ...options, signal })
          await server.client.connection.close()
          startCount += 1
          isDown = false
        } catch (error) {
          if (hasErrorCode(error, 'BUSY')) throw error
          failure = messageOf(error)
          await holdPort(parseLoopbackPort(options.address), signal)
        }
    }
  }
  const ended = supervise()
  // The caller may not be waiting yet.
  ended.catch(() => {})
  return {
    ...{ client, stateFile, uiUrl, sandboxProblem, ended },
    isDown: () => isDown,
    getStartCount: () => startCount,
    takeFailure() {
      const last = failure
      if (!isDown) failure = undefined
      return last
    },
    restart() {
      if (isDown) return
      isDown = true
      failure = 'Holdfast stopped the server, because it made no progress'
      restarting = server.stop().catch(() => {})
    },
    async stop() {
      stopping.abort()
      await Promise.allSettled([ended, client.connection.close()])
      await server.stop()
    },
  }
}

/** Waits before the next start. Meanwhile, no other user can take the port and send tasks to the worker. */
async function holdPort(port: number, signal: AbortSignal): Promise<void> {
  const placeholder = createServer((socket) => socket.destroy()).listen(port, LOOPBACK)
  // The next start reports a port that is in use.
  await once(placeholder, 'listening')
    .then(() => delay(RESTART_PAUSE_MS, undefined, { signal }))
    .catch(() => {})
  placeholder.close()
}

const getLogFile = ({ stateDir }: EmbeddedServerOptions): string => join(stateDir, 'temporal.log')

async function startServer(options: EmbeddedServerOptions) {
  const { address, namespace, stateDir, uiPort, signal } = options
  const port = parseLoopbackPort(address)
  const program = await ensureTemporal({ signal })
  // The server gets a folder of its own, because the state directory may also have the configuration and the keys.
  const dir = join(stateDir, 'temporal')
  const stateFile = join(dir, 'temporal.db')
  const logFile = getLogFile(options)
  // The server of a killed `holdfast up` may still be shutting down.
  await stopMarked(stateFile)
  await requireFreePort(
    port,
    "if it is this installation's Temporal server, use holdfast worker; otherwise change temporal.address in holdfast.yaml",
  )
  if (uiPort) await requireFreePort(uiPort, 'choose another port with --ui-port')
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const damage = await prepareStateFile(stateFile)
  if (damage) options.onDamage(damage)
  const args = [
    ...[
      'server',
      'start-dev',
      '--ip',
      LOOPBACK,
      '--port',
      String(port),
      '--namespace',
      namespace,
      '--log-level',
      'error',
    ],
    ...['--db-filename', stateFile, '--sqlite-pragma', 'journal_mode=WAL'],
    ...(uiPort ? ['--ui-port', String(uiPort)] : ['--headless']),
    ...Object.entries(DYNAMIC_CONFIG).flatMap(([name, value]) => ['--dynamic-config-value', `${name}=${value}`]),
  ]
  const sandboxProblem = await findSandboxProblem()
  // Only the server is marked. A signal to the sandbox's own processes would kill the server before it has shut down.
  // Without USER and HOME, Temporal does not start for a user who has no entry in /etc/passwd.
  const env = { GOGC, USER: 'holdfast', HOME: dir, ...markerEnv(stateFile) }
  const variables = Object.entries(env).map((entry) => entry.join('='))
  const listens = [{ port }, ...(uiPort ? [{ port: uiPort }] : [])]
  const sandbox = { dir, listens, readable: [program], keepsRoot: true }
  const daemon = await startDaemon(
    await sandboxed({ program: 'env', args: [...variables, program, ...args] }, sandbox),
    { logFile },
  )
  const stop = () => stopMarked(stateFile, SHUTDOWN_TIMEOUT_MS).finally(daemon.stop)
  const exited = daemon.exited.then((code) => serverExitedError(code, stateFile, logFile))
  try {
    const client = await connectWhenReady(options, exited)
    await markStateFileComplete(stateFile)
    const uiUrl = uiPort ? `http://${LOOPBACK}:${uiPort}` : undefined
    return { client, stateFile, uiUrl, sandboxProblem, exited, stop }
  } catch (error) {
    await stop()
    throw error
  }
}

/** Other loopback addresses do not work, because the server's internal services always call each other at 127.0.0.1. */
function parseLoopbackPort(address: string): number {
  const port = parseLocalPort(address)
  if (port) return port
  throw errors.configInvalid(`Cannot start Temporal at ${address}: holdfast up starts it on ${LOOPBACK} only`, {
    object: address,
    next: 'set temporal.address to 127.0.0.1:7233; to use the server at that address, run holdfast worker and holdfast serve',
  })
}

async function requireFreePort(port: number, next: string): Promise<void> {
  const object = `${LOOPBACK}:${port}`
  if ((await probeListener(LOOPBACK, port)) === 'yes')
    throw errors.busy(`Cannot start Temporal: another program listens on ${object}`, { object, next })
}

async function connectWhenReady(
  { address, namespace, signal }: EmbeddedServerOptions,
  exited: Promise<Error>,
): Promise<Client> {
  const port = parseLoopbackPort(address)
  let failure: Error | undefined
  void exited.then((error) => {
    failure = error
  })
  const milestones = new Set<'listens' | 'answers'>()
  const connect = async () => {
    if (failure) throw failure
    // Another user may have taken the port first, and could then send tasks to the worker.
    const owner = findListenerUid(port)
    if (owner === undefined) return undefined
    if (owner !== process.getuid?.()) await requireFreePort(port, 'stop that program, and start holdfast up again')
    milestones.add('listens')
    const client = await connectClient({ address, namespace }).catch(() => undefined)
    if (!client) return undefined
    milestones.add('answers')
    try {
      await prepareNamespace(client)
      return client
    } catch {
      // The server accepts connections before it has loaded its namespaces.
      await client.connection.close()
      return undefined
    }
  }
  return until(connect, {
    timeoutMs: STARTUP_TIMEOUT_MS,
    label: `Temporal on ${address}`,
    signal,
    getProgress: () => milestones.size,
  })
}

async function prepareNamespace(client: Client): Promise<void> {
  const { namespace } = client.options
  // This comes first, because it keeps retention from running until the new state was compared with the repositories.
  if (!(await readNotice(client, 'stateCreatedAt')))
    await writeNotice(client, 'stateCreatedAt', new Date().toISOString())

  const { config } = await client.workflowService.describeNamespace({ namespace })
  // Replace only Temporal's default, so that users can set their own retention.
  const retention = config?.workflowExecutionRetentionTtl?.seconds
  if (retention?.equals(DAY_SECONDS)) {
    const workflowExecutionRetentionTtl = { seconds: retention.multiply(RETENTION_DAYS) }
    await client.workflowService.updateNamespace({ namespace, config: { workflowExecutionRetentionTtl } })
  }
  await registerSearchAttributes(client)
}

/** Quotes the log only if it has a fatal error. Its other lines say nothing about the exit. */
async function serverExitedError(code: number | null, stateFile: string, logFile: string): Promise<HoldfastError> {
  const log = await readFile(logFile, 'utf8').catch(() => '')
  const fatal = log.match(/^(Error|panic|fatal error):.*|^.*level=(FATAL|PANIC).*/gim)?.at(-1)
  // The sandbox reports a signal as an exit code above 128.
  const ending =
    code === null || code > 128 ? 'was killed' : `exited with code ${code}${code && fatal ? `: ${fatal}` : ''}`
  const hasOtherCause = fatal !== undefined && !/sql|database|schema|persistence/i.test(fatal)
  return errors.temporalUnreachable(`The Temporal server ${ending}`, {
    object: logFile,
    next: hasOtherCause ? `read ${logFile}` : `read ${logFile}. If it blames the database, ${describeReset(stateFile)}`,
  })
}
