/** Implements `holdfast dev`, which runs a Temporal server, a worker with all roles and the web page until Ctrl-C. */
import { once } from 'node:events'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { DevOptions } from '../src/cli/context.ts'
import { loadConfig } from '../src/config/load.ts'
import type { Config } from '../src/config/schema.ts'
import { errors, hasErrorCode } from '../src/core/errors.ts'
import { type Daemon, startDaemon } from '../src/process/run.ts'
import { ensureTemporal } from '../src/programs/required-programs.ts'
import { isPortOpen, until } from '../src/process/wait.ts'
import { connectClient } from '../src/temporal/connection.ts'
import { registerSearchAttributes } from '../src/temporal/search-attributes.ts'
import { DEFAULT_WEB_PORT } from '../src/server/urls.ts'
import { startWebServer } from '../src/server/listen.ts'
import { installRuntime, parseRoles, startWorker } from './worker.ts'
import { openServices } from './services.ts'

const STARTUP_TIMEOUT_MS = 60_000

/**
 * Runs a Temporal server, a worker and the web page until SIGINT or SIGTERM. Then stops them in reverse order.
 *
 * @throws TEMPORAL_UNREACHABLE if the server exits by itself.
 */
export async function dev({ configFile, dbFile, uiPort, onReady }: DevOptions): Promise<void> {
  const config = await loadConfig(configFile)
  const { address, namespace } = config.temporal
  const stopping = new AbortController()
  const stop = () => stopping.abort(new Error('stopped'))
  for (const signal of ['SIGINT', 'SIGTERM'] as const) process.on(signal, stop)
  const folder = await mkdtemp(join(tmpdir(), 'holdfast-dev-'))
  const logFile = join(folder, 'temporal.log')
  let server: Daemon | undefined
  try {
    const endpoint = await resolveServerAddress(config, uiPort)
    const { ip, port } = endpoint
    const args = ['server', 'start-dev', '--ip', ip, '--port', `${port}`, '--ui-port', `${endpoint.uiPort}`, '--log-level', 'error']
    if (dbFile) args.push('--db-filename', dbFile)
    if (namespace !== 'default') args.push('--namespace', namespace)
    server = await startDaemon({ program: await ensureTemporal({ signal: stopping.signal }), args }, { logFile })
    if (!(await waitUntilServerReady(config, server, logFile, stopping.signal))) return
    const roles = listAllRoles(config)
    installRuntime()
    const worker = await startWorker(config, parseRoles(roles))
    const services = openServices(config)
    try {
      const uiUrl = `http://${ip}:${endpoint.uiPort}`
      const pageOptions = { services, config: { ...config, temporal: { ui: uiUrl, ...config.temporal } } }
      const page = await startWebServer({ ...pageOptions, port: DEFAULT_WEB_PORT }).catch((error: unknown) => {
        // If the default port is in use, any free port will do.
        if (hasErrorCode(error, 'BUSY')) return startWebServer({ ...pageOptions, port: 0 })
        throw error
      })
      onReady({ address, uiUrl, pageUrl: page.url, canAct: page.canAct, roles })
      await Promise.race([waitForAbort(stopping.signal), worker.ended, server.exited])
      await page.stop()
      await services.close()
    } finally {
      await worker.stop()
    }
    if (!stopping.signal.aborted) throw await serverStoppedError(address, logFile)
  } finally {
    for (const signal of ['SIGINT', 'SIGTERM'] as const) process.off(signal, stop)
    await server?.stop()
    await rm(folder, { recursive: true, force: true })
  }
}

/** Returns the address for the dev server. The configured address must be on the loopback interface and not in use. */
async function resolveServerAddress(config: Config, uiPort: number | undefined): Promise<{ ip: string; port: number; uiPort: number }> {
  const { address } = config.temporal
  const match = /^(127\.[\d.]+|localhost|\[::1\]):(\d+)$/.exec(address)
  if (!match)
    throw errors.configInvalid(`Cannot start Temporal at ${address}: holdfast dev starts it on this machine only`, {
      object: address,
      next: 'set temporal.address to 127.0.0.1:7233, or run holdfast worker against the server there',
    })
  const ip = match[1] === 'localhost' ? '127.0.0.1' : (match[1] ?? '').replace(/[[\]]/g, '')
  const port = Number(match[2])
  if (await isPortOpen(ip, port)) {
    throw errors.busy(`Cannot start Temporal: another program uses the address ${address}`, {
      object: address,
      next: 'if it is a Temporal server, start holdfast worker instead; if not, change temporal.address in holdfast.yaml',
    })
  }
  return { ip, port, uiPort: uiPort ?? (port < 64_000 ? port + 1000 : port - 1000) }
}

/** Waits until the server is ready and registers the search attributes. Returns false if `signal` aborts first. */
async function waitUntilServerReady(config: Config, server: Daemon, logFile: string, signal: AbortSignal): Promise<boolean> {
  let hasExited = false
  void server.exited.then(() => {
    hasExited = true
  })
  const ready = async () => {
    if (hasExited) throw await serverStoppedError(config.temporal.address, logFile)
    const client = await connectClient(config.temporal).catch(() => undefined)
    if (!client) return false
    try {
      await client.connection.workflowService.describeNamespace({ namespace: config.temporal.namespace })
      await registerSearchAttributes(client)
      return true
    } catch {
      return false
    } finally {
      await client.connection.close()
    }
  }
  return until(ready, { timeoutMs: STARTUP_TIMEOUT_MS, label: `Temporal on ${config.temporal.address}`, signal }).catch(
    (error: unknown) => {
      if (signal.aborted) return false
      throw error
    },
  )
}

/** Returns all roles that the configuration needs, in the format of `--roles`. */
function listAllRoles({ sources, failoverGroups }: Config): string {
  const hosts = [
    ...Object.values(sources).flatMap(({ host }) => host ?? []),
    ...Object.values(failoverGroups).flatMap(({ sites }) => Object.values(sites).map(({ host }) => host)),
  ]
  return ['control', 'data', ...new Set(hosts.map((host) => `host:${host}`))].join(',')
}

/** Resolves when `signal` aborts, or immediately if it has already aborted. */
const waitForAbort = (signal: AbortSignal) => (signal.aborted ? Promise.resolve() : once(signal, 'abort'))

async function serverStoppedError(address: string, logFile: string): Promise<Error> {
  const logTail = (await readFile(logFile, 'utf8').catch(() => '')).trim().split('\n').slice(-5).join(' | ')
  return errors.temporalUnreachable(`The Temporal server at ${address} stopped: ${logTail || 'it printed no reason'}`, {
    object: address,
    next: 'if a port is in use, choose another: holdfast dev --ui-port <port>',
  })
}
