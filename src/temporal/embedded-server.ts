/**
 * Runs the Temporal server of `holdfast up`: a child process with its state in a SQLite file. The server has no authentication, so it runs in
 * a sandbox, whose ports only this user and root can reach.
 */
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { errors, type HoldfastError } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { markerEnv, stopMarked } from '../process/find-processes.ts'
import { run, startDaemon } from '../process/run.ts'
import { findSandboxProblem, type SandboxProblem, sandboxed } from '../process/sandbox.ts'
import { findListenerUid } from '../process/socket-owner.mjs'
import { isPortOpen, until } from '../process/wait.ts'
import { ensureTemporal } from '../programs/required-programs.ts'
import { pathExists } from '../repository/stores/missing-files.ts'
import { connectClient, parseLocalPort, type TemporalEndpoint } from './connection.ts'
import { registerSearchAttributes } from './search-attributes.ts'

const LOOPBACK = '127.0.0.1'
const STARTUP_TIMEOUT_MS = 120_000
const SHUTDOWN_TIMEOUT_MS = 10_000
const DAY_SECONDS = 86_400
/** How long finished runs are kept. The status must still show the failure of a weekly verification. */
const RETENTION_DAYS = 14

/** Makes Go collect garbage earlier than its default of 100. Unlike GOMEMLIMIT, this does not slow down a server that needs more memory. */
const GOGC = '40'

/** Temporal's dynamic configuration, with values as JSON. The defaults are made for clusters. */
const DYNAMIC_CONFIG = {
  'matching.numTaskqueueReadPartitions': '1',
  'matching.numTaskqueueWritePartitions': '1',
  // Hands a control activity to the worker that scheduled it, without a round trip through the task queue.
  'system.enableActivityEagerExecution': 'true',
}

export interface EmbeddedServerOptions extends TemporalEndpoint {
  /** The directory for the state file and the log. The caller must hold its lock. */
  stateDir: string
  /** The port of the Temporal UI. If absent, the UI is disabled. */
  uiPort?: number
  signal: AbortSignal
}

export interface EmbeddedServer {
  client: Client
  stateFile: string
  uiUrl?: string
  /** Set if the server runs without a sandbox, so that every local user can connect. */
  sandboxProblem?: SandboxProblem
  /** Resolves with an error to report when the server has exited. */
  exited: Promise<HoldfastError>
  /** Closes the client and stops the server. */
  stop(): Promise<void>
}

/**
 * Starts the server, and waits until its namespace is ready for Holdfast's workflows. The kernel stops the server if this process dies.
 *
 * @throws CONFIG_INVALID if the address is not 127.0.0.1.
 * @throws BUSY if a port is in use.
 * @throws INTEGRITY if the state file is corrupt.
 * @throws TEMPORAL_UNREACHABLE if the server exits during start-up.
 */
export async function startEmbeddedServer(options: EmbeddedServerOptions): Promise<EmbeddedServer> {
  const { address, namespace, stateDir, uiPort, signal } = options
  const port = parseLoopbackPort(address)
  const program = await ensureTemporal({ signal })
  // The server gets a folder of its own, because the state directory may also have the configuration and the keys.
  const dir = join(stateDir, 'temporal')
  const [stateFile, logFile] = [join(dir, 'temporal.db'), join(stateDir, 'temporal.log')]
  // The server of a killed `holdfast up` may still be shutting down.
  await stopMarked(stateFile)
  await requireFreePort(port, 'if it is a Temporal server, use holdfast worker; otherwise change temporal.address in holdfast.yaml')
  if (uiPort) await requireFreePort(uiPort, 'choose another port with --ui-port')
  await mkdir(dir, { recursive: true, mode: 0o700 })
  await prepareStateFile(stateFile)
  const args = [
    ...['server', 'start-dev', '--ip', LOOPBACK, '--port', String(port), '--namespace', namespace, '--log-level', 'error'],
    ...['--db-filename', stateFile, '--sqlite-pragma', 'journal_mode=WAL'],
    ...(uiPort ? ['--ui-port', String(uiPort)] : ['--headless']),
    ...Object.entries(DYNAMIC_CONFIG).flatMap(([name, value]) => ['--dynamic-config-value', `${name}=${value}`]),
  ]
  await rm(logFile, { force: true })
  const sandboxProblem = await findSandboxProblem()
  // Only the server is marked. A signal to the sandbox's own processes would kill the server before it has shut down.
  const variables = Object.entries({ GOGC, ...markerEnv(stateFile) }).map((entry) => entry.join('='))
  const listens = [{ port }, ...(uiPort ? [{ port: uiPort }] : [])]
  const sandbox = { dir, listens, readable: [program], keepsRoot: true }
  const daemon = await startDaemon(await sandboxed({ program: 'env', args: [...variables, program, ...args] }, sandbox), { logFile })
  const stop = () => stopMarked(stateFile, SHUTDOWN_TIMEOUT_MS).finally(daemon.stop)
  const exited = daemon.exited.then(() => serverExitedError(stateFile, logFile))
  try {
    const client = await connectWhenReady(options, exited)
    await rm(incompleteMarker(stateFile), { force: true })
    const uiUrl = uiPort ? `http://${LOOPBACK}:${uiPort}` : undefined
    return { client, stateFile, uiUrl, sandboxProblem, exited, stop: () => client.connection.close().finally(stop) }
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
  if (await isPortOpen(LOOPBACK, port)) throw errors.busy(`Cannot start Temporal: another program listens on ${object}`, { object, next })
}

/** Returns the path of a file that exists while Temporal creates its schema. Temporal cannot start on a partly created schema. */
const incompleteMarker = (stateFile: string): string => `${stateFile}.incomplete`

/** Checks an existing state file, or prepares the creation of a new one. */
async function prepareStateFile(file: string): Promise<void> {
  if ((await pathExists(file)) && !(await pathExists(incompleteMarker(file)))) return checkStateFile(file)
  await writeFile(incompleteMarker(file), '')
  for (const suffix of ['', '-wal', '-shm']) await rm(`${file}${suffix}`, { force: true })
}

const QUICK_CHECK = `
  try {
    const database = new (require('node:sqlite').DatabaseSync)(process.argv[1])
    database.prepare('select 1 from namespaces').get()
    console.log(database.prepare('pragma quick_check(1)').get().quick_check)
  } catch (error) {
    console.log(error.message)
  }`

/**
 * Temporal starts on a partly corrupt file, and then fails only the affected workflows and schedules. The check runs in a child process,
 * because `node:sqlite` blocks and prints a warning that it is experimental.
 */
async function checkStateFile(file: string): Promise<void> {
  const { stdout } = await run({ program: process.execPath, args: ['--eval', QUICK_CHECK, file] })
  const verdict = stdout.trim().split('\n').at(-1)
  if (verdict === 'ok') return
  throw errors.integrity(`Cannot use Temporal's state file ${file}: ${verdict}`, { object: file, next: describeReset(file) })
}

const describeReset = (file: string): string =>
  `start again after mv ${quoteShellArg(file)} ${quoteShellArg(`${file}.old`)}. This loses the history of runs, but no backups`

async function connectWhenReady({ address, namespace, signal }: EmbeddedServerOptions, exited: Promise<Error>): Promise<Client> {
  const port = parseLoopbackPort(address)
  let failure: Error | undefined
  void exited.then((error) => {
    failure = error
  })
  const connect = async () => {
    if (failure) throw failure
    // Another user may have taken the port first, and could then send tasks to the worker.
    if (findListenerUid(port) !== process.getuid?.()) return undefined
    const client = await connectClient({ address, namespace }).catch(() => undefined)
    if (!client) return undefined
    try {
      await prepareNamespace(client)
      return client
    } catch {
      // The server accepts connections before it has loaded its namespaces.
      await client.connection.close()
      return undefined
    }
  }
  return until(connect, { timeoutMs: STARTUP_TIMEOUT_MS, label: `Temporal on ${address}`, signal })
}

async function prepareNamespace(client: Client): Promise<void> {
  const { namespace } = client.options
  const { config } = await client.workflowService.describeNamespace({ namespace })
  // Replace only Temporal's default, so that users can set their own retention.
  const retention = config?.workflowExecutionRetentionTtl?.seconds
  if (retention?.equals(DAY_SECONDS)) {
    const workflowExecutionRetentionTtl = { seconds: retention.multiply(RETENTION_DAYS) }
    await client.workflowService.updateNamespace({ namespace, config: { workflowExecutionRetentionTtl } })
  }
  await registerSearchAttributes(client)
}

async function serverExitedError(stateFile: string, logFile: string): Promise<HoldfastError> {
  const lastLine = (await readFile(logFile, 'utf8').catch(() => '')).trim().split('\n').at(-1)
  return errors.temporalUnreachable(`The Temporal server exited. The last line of its log is: ${lastLine}`, {
    object: logFile,
    next: `read ${logFile}. If it blames the database, ${describeReset(stateFile)}`,
  })
}
