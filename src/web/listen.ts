/** Starts, reloads and stops the web server for `holdfast serve` and `holdfast up`. */
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import { createServer, type IncomingMessage, type Server, type ServerResponse } from 'node:http'
import { createServer as createTlsServer } from 'node:https'
import type { AddressInfo } from 'node:net'
import { hostname } from 'node:os'
import { recordPageUrl } from './sessions.ts'
import { readTokens } from './tokens.ts'
import { errors } from '../core/errors.ts'
import { createOverviewCollector } from '../monitoring/status/collect.ts'
import { assessHealth, type Overview } from '../monitoring/status/health.ts'
import { createRefreshingCache, type RefreshingCache } from '../util/concurrency/cache.ts'
import { isLoopback } from '../util/network/local-address.ts'
import { createConnection } from '../util/network/temporal-connection.ts'
import type { WebContext } from './api.ts'
import { createWebServer } from './server.ts'
import { STOP_SIGNALS } from '../util/process/stop-signals.ts'

const REFRESH_INTERVAL_MS = 10_000
const LOOPBACK = '127.0.0.1'
/** Longer than the usual idle timeout of load balancers, which is 60 seconds. */
const KEEP_ALIVE_MS = 72_000

/** The parts of the web server that a reload replaces. */
interface WebSettings extends Pick<WebContext, 'services' | 'config' | 'listProblems'> {
  /** Called when no request uses `services` any more. */
  onClose?(): Promise<void>
}

interface WebServerOptions extends WebSettings {
  host?: string
  port: number
  /** Paths of the PEM files with the certificate chain and the private key. */
  tls?: { cert: string; key: string }
}

/** A listening web server. */
export interface RunningWebServer {
  url: string
  /**
   * True if users can sign in and start runs. If no token, OIDC provider or proxy is configured, the web UI is
   * read-only.
   */
  canAct: boolean
  /**
   * Serves new requests with other settings. Requests in progress, such as downloads, finish with the old settings.
   *
   * @throws INPUT_INVALID if the settings would leave a non-loopback address unprotected. The old settings then stay in
   *   use.
   */
  reload(settings: WebSettings): Promise<void>
  stop(): Promise<void>
}

/**
 * Starts the web server. It listens on the loopback address by default.
 *
 * @throws INPUT_INVALID if a non-loopback address lacks authentication or encryption, or a TLS file is unreadable.
 * @throws BUSY if the port is in use.
 */
export async function startWebServer({
  host = LOOPBACK,
  port,
  tls,
  ...settings
}: WebServerOptions): Promise<RunningWebServer> {
  const server = tls ? await createRenewingTlsServer(tls) : createServer()
  server.keepAliveTimeout = KEEP_ALIVE_MS
  let handler = await createRequestHandler(settings, host, tls !== undefined)
  server.on('request', (request, response) => handler.handle(request, response))
  const stop = async () => {
    server.close().closeAllConnections()
    await handler.close()
  }
  let url: string
  try {
    await listen(server, host, port)
    url = formatUrl(server.address() as AddressInfo, tls ? 'https' : 'http')
    await recordPageUrl(settings.config.access, url)
  } catch (error) {
    await stop()
    throw error
  }
  return {
    url,
    canAct: handler.canAct,
    async reload(next) {
      const previous = handler
      handler = await createRequestHandler(next, host, tls !== undefined)
      // Closing only releases connections, so a failure does not affect the new handler.
      previous.close().catch(() => {})
    },
    stop,
  }
}

/**
 * Throws the error of {@link startWebServer} if the address is unavailable, so that a caller can fail before it starts
 * other servers.
 */
export async function checkListenAddress({
  host = LOOPBACK,
  port,
}: Pick<WebServerOptions, 'host' | 'port'>): Promise<void> {
  const server = createServer()
  await listen(server, host, port)
  server.close().closeAllConnections()
}

async function listen(server: Server, host: string, port: number): Promise<void> {
  await once(server.listen({ host, port }), 'listening').catch((cause: NodeJS.ErrnoException) => {
    const details = { object: String(port), cause }
    if (cause.code !== 'EADDRINUSE')
      throw errors.inputInvalid(`Cannot listen on ${host}:${port}: ${cause.code}`, {
        ...details,
        next: 'correct --host or --port',
      })
    const next = `stop the program that listens there, or choose another port: --port ${port + 1}`
    throw errors.busy(`Cannot listen on ${host}:${port}: the port is in use`, { ...details, next })
  })
}

/**
 * A wildcard address cannot be opened in a browser. With TLS, the host name replaces it, because the certificate must
 * match.
 */
function formatUrl({ address, family, port }: AddressInfo, scheme: string): string {
  if (address === '0.0.0.0' || address === '::')
    return `${scheme}://${scheme === 'https' ? hostname() : LOOPBACK}:${port}`
  return `${scheme}://${family === 'IPv6' ? `[${address}]` : address}:${port}`
}

/** Creates the routes for one version of the configuration. `close` waits for the requests in progress. */
async function createRequestHandler(
  { services, config, listProblems, onClose }: WebSettings,
  host: string,
  hasTls: boolean,
) {
  const { proxy, oidc, tokensFile } = config.access
  const canAct = proxy !== undefined || oidc !== undefined || (await readTokens(tokensFile)).length > 0
  const isBehindProxy = proxy !== undefined || oidc?.redirectUrl.startsWith('https:') === true
  if (!isLoopback(host)) requireSecureListener(host, { canAct, isEncrypted: hasTls || isBehindProxy })
  const client = createConnection(config.temporal)
  const state = createOverviewCache(createOverviewCollector({ config, services, client: client.connected }))
  // Warm the cache, so that the first visitor does not wait.
  state.read().catch(() => {})
  const routes = await createWebServer({ state, config, services, listProblems, client: client.connected })
  await routes.ready()
  const responses = new Set<ServerResponse>()
  return {
    canAct,
    handle(request: IncomingMessage, response: ServerResponse) {
      responses.add(response.once('close', () => responses.delete(response)))
      routes.routing(request, response)
    },
    async close() {
      // Event streams never end by themselves. Browsers reconnect, and then reach the new handler.
      for (const response of responses)
        if ([response.req.headers.accept, response.getHeader('content-type')].includes('text/event-stream'))
          response.destroy()
      await Promise.allSettled([...responses].map((response) => once(response, 'close')))
      state.close()
      await routes.close()
      await client.close()
      await onClose?.()
    },
  }
}

/**
 * Creates a cache for the status overview. Each read reassesses the health, so that the result accounts for the age of
 * the cached data.
 */
export function createOverviewCache(collect: () => Promise<Overview>): RefreshingCache<Overview> {
  // The primary of a failover group can fail at any moment, so a slow collection must not lengthen the pause.
  const canPause = (overview: Overview) => isCompleteOverview(overview) && overview.groups.length === 0
  const cached = createRefreshingCache(collect, REFRESH_INTERVAL_MS, canPause)
  return { ...cached, read: async (maxWaitMs) => assessHealth(await cached.read(maxWaitMs), Date.now()) }
}

/** Runs the web server until the process receives SIGINT, SIGTERM or SIGHUP. */
export async function servePage(
  options: WebServerOptions,
  onReady: (served: RunningWebServer) => Promise<void>,
): Promise<void> {
  const stopped = new Promise<void>((stop) => {
    for (const signal of STOP_SIGNALS) process.once(signal, () => stop())
  })
  const served = await startWebServer(options)
  await onReady(served)
    .then(() => stopped)
    .finally(served.stop)
}

const isCompleteOverview = ({ temporal, unreachable }: Overview): boolean =>
  temporal === undefined && Object.keys(unreachable).length === 0

function requireSecureListener(host: string, { canAct, isEncrypted }: { canAct: boolean; isEncrypted: boolean }): void {
  const refuse = (reason: string, next: string) =>
    errors.inputInvalid(`Cannot listen on ${host}: ${reason}`, { object: host, next })
  if (!canAct)
    throw refuse(
      'no token exists yet, so access would be unauthenticated',
      'holdfast token create --name ana --role admin',
    )
  if (!isEncrypted)
    throw refuse(
      'tokens would be sent unencrypted',
      'pass --tls-cert and --tls-key, or use a reverse proxy and set access.proxy or access.oidc',
    )
}

/** Creates a server that reads its certificate again whenever a client connects, for use by the later connections. */
async function createRenewingTlsServer(files: { cert: string; key: string }): Promise<Server> {
  let current = await readTls(files)
  const server = createTlsServer(current)
  const renew = async () => {
    const latest = await readTls(files)
    if (latest.cert.equals(current.cert)) return
    server.setSecureContext(latest)
    current = latest
  }
  // While only one of the files is replaced, they do not match, and the old certificate stays in use.
  return server.on('connection', () => void renew().catch(() => {}))
}

async function readTls({ cert, key }: { cert: string; key: string }): Promise<{ cert: Buffer; key: Buffer }> {
  const read = (file: string) =>
    readFile(file).catch((cause: unknown) => {
      throw errors.inputInvalid(`Cannot read ${file}`, {
        object: file,
        next: 'specify a PEM file that this user can read',
        cause,
      })
    })
  return { cert: await read(cert), key: await read(key) }
}
