/** Connects to the Qdrant servers of a source through the official client and maps request failures to error codes. */
import { setTimeout as delay } from 'node:timers/promises'
import { QdrantClient } from '@qdrant/js-client-rest'
import type { Dispatcher } from 'undici'
import { errors, HoldfastError } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { getConnectionPool, readCaFile, startRequest, withResponse } from '../../util/network/http.ts'
import { allowSilence, watchRequest } from '../../util/concurrency/watchdog.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { QdrantSourceConfig } from './config.ts'

export type QdrantJob = Job<QdrantSourceConfig>
export type QdrantServer = Awaited<ReturnType<typeof openServer>>
/** The clients for all nodes of a source. Requests for cluster-wide state go to the first node. */
export type QdrantNodes = [QdrantServer, ...QdrantServer[]]

/** A server, and the secret reference of its API key. */
export interface QdrantEndpoint {
  url: string
  apiKey?: string
}

type Api = ReturnType<QdrantClient['api']>
type ResponseBody<Operation extends keyof Api> = Awaited<ReturnType<Api[Operation]>>['data']
/**
 * The result type of a Qdrant API operation: the `result` field of the response, or the whole response for the `root`
 * operation.
 */
type Result<Operation extends keyof Api> = Operation extends 'root'
  ? ResponseBody<Operation>
  : NonNullable<(ResponseBody<Operation> & { result?: unknown })['result']>

interface RequestOptions {
  /** The timeout setting to apply. Defaults to `request`. */
  timeout?: 'request' | 'snapshot'
  /**
   * If true, the request is sent even after the job was cancelled. Used to save the names of snapshots that must be
   * deleted later.
   */
  ignoresCancellation?: boolean
}

/** The longest time that one request waits for a rate limit. */
const RATE_LIMIT_WAIT_MS = 10 * 60_000

/** Creates a client for one server. No request is sent yet. */
export async function openServer(
  { config, secret, signal }: Pick<QdrantJob, 'config' | 'secret' | 'signal'>,
  endpoint: QdrantEndpoint,
) {
  const ca = await readCaFile(config.tls)
  const timeouts = {
    request: parseDurationMs(config.timeouts.request),
    snapshot: parseDurationMs(config.timeouts.snapshot),
    idle: parseDurationMs(config.timeouts.idle),
  }
  // Pass the key as a header. The client's own key option logs a console warning on unencrypted connections.
  const headers: Record<string, string> =
    endpoint.apiKey === undefined ? {} : { 'api-key': await secret(endpoint.apiKey) }
  const address = parseAddress(endpoint.url)
  const url = `${address.url}:${address.port}${address.prefix}`
  const api = new QdrantClient({
    ...address,
    headers,
    timeout: Number.POSITIVE_INFINITY,
    checkCompatibility: false,
  }).api()
  /**
   * Returns true if the server responds to `/healthz`. This is the only sign of activity during a snapshot, because
   * Qdrant reports no progress.
   */
  const isWorking = () =>
    withResponse(`${url}/healthz`, { ca, timeoutMs: timeouts.request }, ({ status }) => status < 500)

  /**
   * Calls an operation of the official client and returns its result. `action` describes the request in error messages.
   * If the server responds with 429 and Retry-After, waits for that long and sends the request again.
   */
  async function request<Operation extends keyof Api>(
    action: string,
    operation: Operation,
    parameters: Parameters<Api[Operation]>[0],
    options: RequestOptions = {},
  ): Promise<Result<Operation>> {
    for (let waitedMs = 0; ; ) {
      let waitMs = 0
      const pool = await getConnectionPool(ca, timeouts.idle)
      const dispatcher = pool.compose(takeRetryAfter((ms) => (waitMs = ms)))
      try {
        return (await sendOnce(action, operation, parameters, dispatcher, options)) as Result<Operation>
      } catch (error) {
        waitedMs += waitMs
        if (waitMs === 0 || waitedMs > RATE_LIMIT_WAIT_MS) throw error
        await allowSilence(delay(waitMs, undefined, { signal: options.ignoresCancellation ? undefined : signal }))
      }
    }
  }

  async function sendOnce(
    action: string,
    operation: keyof Api,
    parameters: unknown,
    dispatcher: Dispatcher,
    limits: RequestOptions,
  ) {
    const { timeout = 'request', ignoresCancellation } = limits
    const options = { peer: endpoint.url, action, timeoutMs: timeouts[timeout], timeoutKey: `timeouts.${timeout}` }
    const attempt = startRequest({ ...options, signal: ignoresCancellation ? undefined : signal })
    const send = api[operation] as (parameters: unknown, init: object) => Promise<{ data?: { result?: unknown } }>
    const watched = { label: `Qdrant at ${endpoint.url}`, isWorking: timeout === 'snapshot' ? isWorking : undefined }
    if (attempt.signal.aborted) throw attempt.toError(attempt.signal.reason)
    const sending = send(parameters, { signal: attempt.signal, dispatcher })
    const { data } = await watchRequest(watched, sending).catch((error: { status?: unknown; data?: unknown }) => {
      const { status } = error
      throw attempt.toError(
        typeof status === 'number'
          ? createHttpError(endpoint.url, action, status, extractErrorMessage(error.data))
          : error,
      )
    })
    const result = operation === 'root' ? data : data?.result
    if (result === undefined)
      throw errors.sourceUnfit(`${endpoint.url}: ${action}: the response has no result`, { object: endpoint.url })
    return result
  }
  return { url, headers, ca, timeouts, signal, isWorking, request }
}

/**
 * Reports the Retry-After header of a 429 response in milliseconds, and removes the header. The official client would
 * keep only its first digit, and discard the status and the server's message.
 */
function takeRetryAfter(onWait: (ms: number) => void): Dispatcher.DispatcherComposeInterceptor {
  return (dispatch) => (options, handler) => {
    const onResponseStart = handler.onResponseStart?.bind(handler)
    handler.onResponseStart = (controller, status, { 'retry-after': retryAfter, ...headers }, statusText) => {
      if (status === 429 && retryAfter !== undefined) onWait(Math.max(1, Number(retryAfter) || 1) * 1000)
      onResponseStart?.(controller, status, headers, statusText)
    }
    return dispatch(options, handler)
  }
}

/**
 * Splits a server address. The port is read from the text, because `URL` drops default ports and the client would then
 * use 6333.
 */
function parseAddress(text: string): { url: string; port: number; prefix: string } {
  const { protocol, hostname, pathname } = new URL(text)
  const port = /^https?:\/\/[^/]*:(\d+)(\/|$)/.exec(text)?.[1]
  return { url: `${protocol}//${hostname}`, port: Number(port ?? 6333), prefix: pathname.replace(/\/+$/, '') }
}

/** Creates clients for all nodes, in configuration order. */
export async function openNodes(job: QdrantJob): Promise<QdrantNodes> {
  const { nodes, url = '', apiKey } = job.config
  return (await Promise.all((nodes ?? [url]).map((node) => openServer(job, { url: node, apiKey })))) as QdrantNodes
}

/** Returns the error for an HTTP status. Messages name the server and never include the API key. */
export function createHttpError(url: string, action: string, status: number, serverMessage: string): HoldfastError {
  const message = `${url}: ${action}: ${serverMessage || `status ${status}`}`
  const options = { object: url, details: { status } }
  if (status === 401) {
    const next = 'check apiKey and scratch.apiKey of the source'
    return errors.sourceUnreachable(`${url} rejects the API key: ${serverMessage}`, {
      ...options,
      retryable: false,
      next,
    })
  }
  if (status === 403)
    return errors.sourceUnfit(message, { ...options, next: 'use a key that may manage collections and snapshots' })
  if (status === 404) return errors.notFound(message, { ...options, next: 'check that the collection still exists' })
  if (/no space left|not enough.*space/i.test(serverMessage)) return errors.spaceShort(message, options)
  if (/name too long/i.test(serverMessage))
    return errors.sourceUnfit(message, {
      ...options,
      next: 'give the collection a shorter name: Qdrant uses it in the names of files',
    })
  if (/larger than rate limiter capacity/.test(serverMessage))
    return errors.sourceUnfit(message, {
      ...options,
      next: "raise the rate limit in the collection's strict_mode_config",
    })
  // Retryable: rate limits, timeouts, and errors of the server or a proxy.
  if (status === 429 || status === 408 || (status >= 500 && status !== 501))
    return errors.sourceUnreachable(message, options)
  return errors.sourceUnfit(message, { ...options, next: 'check the log of the Qdrant server for details' })
}

/** Returns the HTTP status of the response that caused an error, or undefined if the error has another cause. */
export const getHttpStatus = (error: unknown) =>
  error instanceof HoldfastError ? (error.details['status'] as number | undefined) : undefined

/** Returns the result of a request, or undefined if the request fails with HTTP status 404. */
export const ignoreNotFound = <T>(request: Promise<T>): Promise<T | undefined> =>
  request.catch((error: unknown) => {
    if (getHttpStatus(error) === 404) return undefined
    throw error
  })

/**
 * Extracts the error message from a response body: `status.error` from JSON, or the first 500 characters of other text.
 */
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
