/**
 * Manages the scratch instance of a restore: a namespace on a private Temporal dev server that keeps its state in the restore's directory.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { createServer, type AddressInfo } from 'node:net'
import { join } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { processesIn, stopProcessesIn } from '../../process/find-processes.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { type NamespaceEndpoint, type NamespaceSession, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from '../kit/scratch-dir.ts'
import type { TemporalSourceConfig } from './config.ts'

const namespaceFile = (dir: string): string => join(dir, 'namespace')

/** Removes any earlier instance in `dir`, creates the folder, and records the name of the scratch namespace in it. */
export async function createScratch(config: TemporalSourceConfig, dir: string): Promise<void> {
  await destroyScratch(dir)
  await createMarkedDir(dir)
  await writeFile(namespaceFile(dir), `${config.namespace}-restored`)
}

/** Runs `work` on the scratch namespace, and starts its server first if necessary. Throws NOT_FOUND if `dir` has no instance. */
export async function withScratch<T>(
  config: TemporalSourceConfig,
  dir: string,
  signal: AbortSignal | undefined,
  work: (session: NamespaceSession) => Promise<T>,
): Promise<T> {
  const namespace = await readFile(namespaceFile(dir), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'ENOENT' && error.code !== 'ENOTDIR') throw error
    throw errors.notFound(`Cannot find the restored namespace in ${dir}`, { object: dir, next: 'start the restore again' })
  })
  const address = await ensureDevServer(config.programs.temporal, dir, signal)
  return withNamespaceSession({ address, namespace, options: async () => ({ address }) }, signal, work)
}

/** Stops the server and removes the folder. Idempotent, and may be called from another process. */
export async function destroyScratch(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

const START_TIMEOUT_MS = 120_000
const serverLogPath = (dir: string): string => join(dir, 'server.log')
const addressFilePath = (dir: string): string => join(dir, 'address')

/** Starts a headless dev server on the loopback interface unless one is running in `dir`. Returns its address once it responds. */
async function ensureDevServer(program: string, dir: string, signal?: AbortSignal): Promise<string> {
  if ((await processesIn(dir)).length === 0) {
    const [port, http, metrics] = await findFreePorts(3)
    const serverArgs = [
      'server',
      'start-dev',
      '--ip',
      '127.0.0.1',
      '--headless',
      '--log-level',
      'error',
      '--db-filename',
      join(dir, 'temporal.db'),
    ]
    for (const [flag, value] of Object.entries({ port, 'http-port': http, 'metrics-port': metrics }))
      serverArgs.push(`--${flag}`, String(value))
    await writeFile(addressFilePath(dir), `127.0.0.1:${port}`)
    // Start it in its own session, so that it outlives the worker and users can inspect the instance.
    const script = 'log=$1; shift; exec setsid --fork "$0" "$@" >>"$log" 2>&1 </dev/null'
    await run({ program: 'sh', args: ['-c', script, program, serverLogPath(dir), ...serverArgs], cwd: dir }, { signal })
  }
  const address = await readFile(addressFilePath(dir), 'utf8')
  const place: NamespaceEndpoint = { address, namespace: 'default', options: async () => ({ address }) }
  const isResponding = async () => {
    const asking = withNamespaceSession(place, signal, ({ ask }) =>
      ask((connection) => connection.operatorService.listSearchAttributes({ namespace: 'default' })),
    )
    if (await asking.catch(() => undefined)) return true
    signal?.throwIfAborted()
    // Check for the process only after a failed request. If it exits just after this check, the next poll notices.
    if ((await processesIn(dir)).length === 0) throw await createStartupError(dir)
    return false
  }
  await until(isResponding, { timeoutMs: START_TIMEOUT_MS, everyMs: 50, what: `the Temporal server in ${dir}`, signal })
  return address
}

/** Returns distinct free ports by holding each one open until all are allocated. */
async function findFreePorts(count: number): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer())
  try {
    const listening = servers.map((server) => new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve)))
    await Promise.all(listening)
    return servers.map((server) => (server.address() as AddressInfo).port)
  } finally {
    await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))))
  }
}

async function createStartupError(dir: string): Promise<HoldfastError> {
  const log = await readFile(serverLogPath(dir), 'utf8').catch((error: unknown) => messageOf(error))
  const lines = log.trimEnd().split('\n').slice(-6).join(' | ')
  return errors.processFailed(`Cannot start a Temporal server in ${dir}: ${lines}`, { object: dir, next: `read ${serverLogPath(dir)}` })
}
