/** A private dev server: on loopback, without its UI, its state on a file. It outlives the worker, for those who look at it. */
import { readFile, writeFile } from 'node:fs/promises'
import { createServer, type AddressInfo } from 'node:net'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { processesIn } from '../../process/in-folder.ts'
import { type NamespaceEndpoint, withNamespaceSession } from '../../temporal/namespace-session.ts'

const START_TIMEOUT_MS = 120_000
const serverLogPath = (dir: string): string => join(dir, 'server.log')
const addressFilePath = (dir: string): string => join(dir, 'address')

/** Starts a headless dev server on the loopback interface unless one is running in `dir`. Returns its address once it responds. */
export async function ensureDevServer(program: string, dir: string, signal?: AbortSignal): Promise<string> {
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
  return new HoldfastError('PROCESS_FAILED', `Cannot start a Temporal server in ${dir}: ${lines}`, {
    object: dir,
    next: `read ${serverLogPath(dir)}`,
  })
}
