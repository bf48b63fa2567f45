/** Connects to the Qdrant servers of a source through the official client and maps request failures to error codes. */
import { readFile } from 'node:fs/promises'
import { QdrantClient } from '@qdrant/js-client-rest'
import { Agent } from 'undici'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { watchRequest, type WatchedResource } from '../../process/watchdog.ts'
import type { QdrantSourceConfig } from './config.ts'

type Api = ReturnType<QdrantClient['api']>
type Setting = keyof QdrantSourceConfig['timeouts']

export interface QdrantServer {
  /** Base URL including the port, without credentials. */
  url: string
  headers: Record<string, string>
  /** Custom CA certificate in PEM format. */
  ca: Buffer | undefined
  dispatcher: Agent
  timeouts: Record<Setting, number>
  signal: AbortSignal | undefined
  /** Sends one request and returns its result. `what` describes the request in error messages. */
  ask<T>(
    what: string,
    request: (api: Api, init: RequestInit) => Promise<{ data: { result?: T } }>,
    options?: QdrantRequestOptions,
  ): Promise<T>
}

export interface QdrantRequestOptions {
  /** The timeout setting to apply. Defaults to `request`. */
  timeout?: Setting
  /** If true, the request runs even after cancellation. Used for writes that must be recorded. */
  always?: boolean
}

export interface QdrantEndpoint {
  url: string
  apiKey: string | undefined
}

export interface QdrantConnectionSettings {
  config: Pick<QdrantSourceConfig, 'tls' | 'timeouts'>
  secret(reference: string): Promise<string>
}

/** Runs `use` with a server and always closes its connections afterwards. */
export async function withServer<T>(
  settings: QdrantConnectionSettings,
  endpoint: QdrantEndpoint,
  signal: AbortSignal | undefined,
  use: (server: QdrantServer) => Promise<T>,
): Promise<T> {
  const { config, secret } = settings
  const key = endpoint.apiKey === undefined ? undefined : await secret(endpoint.apiKey)
  const ca = config.tls.caFile === undefined ? undefined : await readCaFile(config.tls.caFile)
  const timeouts = {
    request: parseDurationSeconds(config.timeouts.request) * 1000,
    snapshot: parseDurationSeconds(config.timeouts.snapshot) * 1000,
    idle: parseDurationSeconds(config.timeouts.idle) * 1000,
  }
  const dispatcher = new Agent({ ...(ca && { connect: { ca } }), headersTimeout: 0, bodyTimeout: timeouts.idle })
  // Pass the key as a header. The client's own key option logs a console warning on unencrypted connections.
  const headers: Record<string, string> = key === undefined ? {} : { 'api-key': key }
  const { url, port, prefix } = parseAddress(endpoint.url)
  const client = new QdrantClient({ url, port, prefix, headers, timeout: Number.POSITIVE_INFINITY, checkCompatibility: false })
  const api = client.api()
  const ask: QdrantServer['ask'] = async (what, request, { timeout: setting = 'request', always = false } = {}) => {
    const cancel = always ? undefined : signal
    const timeout = { signal: AbortSignal.timeout(timeouts[setting]), ms: timeouts[setting], setting }
    const requestInfo = { url: endpoint.url, what, signal: cancel, timeout }
    const init = { signal: cancel ? AbortSignal.any([cancel, timeout.signal]) : timeout.signal, dispatcher } as RequestInit
    try {
      cancel?.throwIfAborted()
      const watched = setting === 'snapshot' ? createSnapshotProbe({ url: `${url}:${port}${prefix}`, dispatcher, timeouts }) : {}
      const { data } = await watchRequest({ label: `Qdrant at ${endpoint.url}`, ...watched }, request(api, init))
      if (data?.result === undefined)
        throw errors.sourceUnfit(`${endpoint.url}: ${what}: the answer has no result`, { object: endpoint.url })
      return data.result
    } catch (error) {
      throw toRequestError(error, requestInfo)
    }
  }
  try {
    return await use({ url: `${url}:${port}${prefix}`, headers, ca, dispatcher, timeouts, signal, ask })
  } finally {
    await dispatcher.destroy()
  }
}

/**
 * Returns a liveness probe for snapshot requests, during which Qdrant reports no progress. The server counts as working while `/healthz`
 * responds, up to `timeouts.snapshot`.
 */
export function createSnapshotProbe({ url, dispatcher, timeouts }: Pick<QdrantServer, 'url' | 'dispatcher' | 'timeouts'>): WatchedResource {
  return {
    async isWorking() {
      const reply = await fetch(`${url}/healthz`, { dispatcher, signal: AbortSignal.timeout(timeouts.request) } as RequestInit)
      await reply.body?.cancel()
      return reply.status < 500
    },
  }
}

/** Splits a server address. The port is read from the text, because `URL` drops default ports and the client would then use 6333. */
function parseAddress(text: string): { url: string; port: number; prefix: string } {
  const { protocol, hostname, pathname } = new URL(text)
  const port = /^https?:\/\/[^/]*:(\d+)(\/|$)/.exec(text)?.[1]
  return { url: `${protocol}//${hostname}`, port: Number(port ?? 6333), prefix: pathname.replace(/\/+$/, '') }
}

async function readCaFile(file: string): Promise<Buffer> {
  return readFile(file).catch((error: NodeJS.ErrnoException) => {
    throw errors.secretMissing(`Cannot read tls.caFile ${file}: ${error.code}`, { object: file, next: "let the worker's user read it" })
  })
}

/** Returns the error for an HTTP status. Messages name the server and never include the API key. */
export function createHttpError(url: string, what: string, status: number, serverMessage: string): HoldfastError {
  const message = `${url}: ${what}: ${serverMessage || `status ${status}`}`
  const about = { object: url, details: { status } }
  if (status === 401)
    return errors.sourceUnreachable(`${url} rejects the API key: ${serverMessage}`, {
      ...about,
      retryable: false,
      next: 'check apiKey and scratch.apiKey of the source',
    })
  if (status === 403) return errors.sourceUnfit(message, { ...about, next: 'use a key that may manage collections and snapshots' })
  if (status === 404) return errors.notFound(message, { ...about, next: 'check that the collection still exists' })
  if (/no space left|not enough.*space/i.test(serverMessage)) return errors.spaceShort(message, about)
  // Retryable: rate limits, timeouts, and errors of the server or a proxy.
  if (status === 429 || status === 408 || status >= 500) return errors.sourceUnreachable(message, about)
  return errors.sourceUnfit(message, { ...about, next: 'read the answer of the server in the message; its log has more' })
}

export const isStatus = (error: unknown, status: number): boolean => error instanceof HoldfastError && error.details['status'] === status

/** Extracts the error message from a response body: `status.error` from JSON, or the first 500 characters of other text. */
export function extractErrorMessage(body: unknown): string {
  if (typeof body === 'string') {
    try {
      return extractErrorMessage(JSON.parse(body))
    } catch {
      return body.trim().slice(0, 500)
    }
  }
  const status = (body as { status?: { error?: unknown } } | null)?.status
  return typeof status?.error === 'string' ? status.error : ''
}

export interface QdrantRequestInfo {
  url: string
  what: string
  /** The caller's abort signal. */
  signal: AbortSignal | undefined
  timeout?: { signal: AbortSignal; ms: number; setting: string }
}

/** Converts any error thrown by a request to a `HoldfastError`. */
export function toRequestError(error: unknown, { url, what, signal, timeout }: QdrantRequestInfo): unknown {
  if (signal?.aborted) return errors.cancelled(`${what} was cancelled`, { object: url, cause: error })
  if (error instanceof HoldfastError) return error
  if (timeout?.signal.aborted)
    return errors.sourceUnreachable(`${url} did not answer within ${timeout.ms / 1000} s: ${what}`, {
      object: url,
      cause: error,
      next: `check the load of the server; if it only needs more time, raise timeouts.${timeout.setting} of the source`,
    })
  const { status, data } = error as { status?: unknown; data?: unknown }
  if (typeof status === 'number') return createHttpError(url, what, status, extractErrorMessage(data))
  const cause = (error as { cause?: unknown }).cause
  return errors.sourceUnreachable(`Cannot connect to ${url}: ${what}: ${messageOf(cause instanceof Error ? cause : error)}`, {
    object: url,
    cause: error,
    next: 'check that the server runs, and that this worker can reach it',
  })
}

export interface QdrantContext {
  config: QdrantSourceConfig
  /** The name of the source. */
  source: string
  secret(reference: string): Promise<string>
}

/** All nodes of a source. Requests for cluster-wide state go to the first. */
export type QdrantNodes = readonly [QdrantServer, ...QdrantServer[]]

/** Returns the endpoints of all nodes, in configuration order. */
export const listNodeEndpoints = ({ config }: Pick<QdrantContext, 'config'>): QdrantEndpoint[] =>
  (config.nodes ?? [config.url ?? '']).map((url) => ({ url, apiKey: config.apiKey }))

/** Returns the endpoint for scratch restores: `scratch.url`, or the source's first node by default. */
export function getScratchEndpoint({ config }: Pick<QdrantContext, 'config'>): QdrantEndpoint {
  const { url, apiKey } = config.scratch
  return url === undefined ? (listNodeEndpoints({ config })[0] as QdrantEndpoint) : { url, apiKey }
}

/** Runs `use` with connections to all nodes, in configuration order. */
export async function withNodes<T>(
  work: QdrantContext,
  signal: AbortSignal | undefined,
  use: (nodes: QdrantNodes) => Promise<T>,
): Promise<T> {
  const open = async (places: readonly QdrantEndpoint[], opened: QdrantServer[]): Promise<T> => {
    const [place, ...rest] = places
    if (!place) return use(opened as unknown as QdrantNodes)
    return withServer(work, place, signal, (server) => open(rest, [...opened, server]))
  }
  return open(listNodeEndpoints(work), [])
}
