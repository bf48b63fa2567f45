/** Starts and stops the web server for `holdfast serve` and `holdfast dev`. */
import { readFile } from 'node:fs/promises'
import { isIP } from 'node:net'
import { recordPageUrl } from './sessions.ts'
import { readTokens } from './tokens.ts'
import { errors } from '../core/errors.ts'
import { createOverviewCollector } from '../status/collect.ts'
import { assessHealth, type Overview } from '../status/health.ts'
import { createRefreshingCache, type RefreshingCache } from '../status/cache.ts'
import { createConnection } from '../temporal/connection.ts'
import type { WebContext } from './api.ts'
import { createWebServer, type TlsCredentials } from './server.ts'

const REFRESH_INTERVAL_MS = 10_000
const LOOPBACK = '127.0.0.1'

export interface WebServerOptions extends Pick<WebContext, 'services' | 'config'> {
  host?: string
  port: number
  /** Paths of the PEM files with the certificate chain and the private key. */
  tls?: { cert: string; key: string } | undefined
}

/** A listening web server. */
export interface RunningWebServer {
  url: string
  /** True if users can sign in and start runs. If neither a token nor a proxy is configured, the web UI is read-only. */
  canAct: boolean
  stop(): Promise<void>
}

/**
 * Starts the web server. It listens on the loopback address by default.
 *
 * @throws INPUT_INVALID if a non-loopback address lacks authentication or encryption, or a TLS file is unreadable.
 * @throws BUSY if the port is in use.
 */
export async function startWebServer({ services, config, host = LOOPBACK, port, tls }: WebServerOptions): Promise<RunningWebServer> {
  const canAct = config.access.proxy !== undefined || (await readTokens(config.access.tokensFile)).length > 0
  if (!isLoopback(host)) requireSecureListener(host, { canAct, isEncrypted: tls !== undefined || config.access.proxy !== undefined })
  const client = createConnection(config.temporal)
  const state = createOverviewCache(createOverviewCollector({ config, services, client: client.connected }))
  // Warm the cache, so that the first visitor does not wait.
  state.read().catch(() => {})
  const server = await createWebServer({ state, config, services, client: client.connected }, tls && (await readTls(tls)))
  const stop = async () => {
    state.close()
    await server.close()
    await client.close()
  }
  try {
    const url = await server.listen({ host, port })
    await recordPageUrl(config.access, url)
    return { url, canAct, stop }
  } catch (error) {
    await stop()
    if ((error as NodeJS.ErrnoException).code !== 'EADDRINUSE') throw error
    const next = `stop the program that listens there, or choose another port: holdfast serve --port ${port + 1}`
    throw errors.busy(`Cannot listen on ${host}:${port}: the port is in use`, { object: String(port), next, cause: error })
  }
}

/** Creates a cache for the status overview. Each read reassesses the health, so that the result accounts for the age of the cached data. */
export function createOverviewCache(collect: () => Promise<Overview>): RefreshingCache<Overview> {
  const cached = createRefreshingCache(collect, REFRESH_INTERVAL_MS, isCompleteOverview)
  return { ...cached, read: async () => assessHealth(await cached.read(), Date.now()) }
}

/** Runs the web server until the process receives SIGINT or SIGTERM. */
export async function servePage(options: WebServerOptions, onReady: (served: RunningWebServer) => void): Promise<void> {
  const stopped = new Promise<void>((stop) => {
    for (const signal of ['SIGINT', 'SIGTERM'] as const) process.once(signal, () => stop())
  })
  const served = await startWebServer(options)
  onReady(served)
  await stopped
  await served.stop()
}

const isCompleteOverview = ({ temporal, unreachable }: Overview): boolean => temporal === undefined && Object.keys(unreachable).length === 0

const isLoopback = (host: string): boolean => host === 'localhost' || host === '::1' || (isIP(host) === 4 && host.startsWith('127.'))

function requireSecureListener(host: string, { canAct, isEncrypted }: { canAct: boolean; isEncrypted: boolean }): void {
  const refuse = (reason: string, next: string) => errors.inputInvalid(`Cannot listen on ${host}: ${reason}`, { object: host, next })
  if (!canAct) throw refuse('no token exists yet, so access would be unauthenticated', 'holdfast token create --name ana --role admin')
  if (!isEncrypted)
    throw refuse('tokens would be sent unencrypted', 'pass --tls-cert and --tls-key, or use a reverse proxy and set access.proxy')
}

async function readTls({ cert, key }: { cert: string; key: string }): Promise<TlsCredentials> {
  const read = (file: string) =>
    readFile(file).catch((cause: unknown) => {
      throw errors.inputInvalid(`Cannot read ${file}`, { object: file, next: 'specify a PEM file that this user can read', cause })
    })
  return { cert: await read(cert), key: await read(key) }
}
