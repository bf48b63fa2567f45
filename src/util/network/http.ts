/**
 * The HTTP client for all outgoing requests: timeouts, TLS, cancellation, streaming, and errors that never contain a
 * secret.
 */
import { readFile } from 'node:fs/promises'
import type { LookupFunction } from 'node:net'
import type { Readable } from 'node:stream'
import { text } from 'node:stream/consumers'
import type { Agent, Dispatcher } from 'undici'
import { type ErrorCode, errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { isLoopback } from './local-address.ts'
import { findProxy } from './proxy.ts'
import { explainNetworkError, toErrorOptions } from './network-errors.ts'

/** The options of one request. Without `timeoutMs` and `idleMs`, only `signal` limits its duration. */
export interface HttpRequest {
  /** The HTTP method. Defaults to GET. */
  method?: Dispatcher.HttpMethod
  /** The request headers. Undefined values are not sent. */
  headers?: Record<string, string | undefined>
  /** An object to send as a JSON request body, with the matching content type. */
  json?: object
  /** The request body. A stream is destroyed when the request ends. */
  body?: Readable | Buffer
  signal?: AbortSignal
  /** The timeout of the whole request, including the response body. */
  timeoutMs?: number
  /** The idle timeout: the request fails if no data is transferred for this long. */
  idleMs?: number
  /** The timeout for receiving the response headers. Defaults to the idle timeout `idleMs`. */
  headersMs?: number
  /** The trusted certificate authority in PEM format, instead of the system's. */
  ca?: string
  /**
   * If set, the request uses its own connection instead of the pool, so the host name is resolved again. `lookup`
   * replaces the DNS resolver, unless a proxy is used. `cert` and `key` are a client certificate and its private key, in
   * PEM format.
   */
  newConnection?: { lookup?: LookupFunction; cert?: string; key?: string }
  followRedirects?: boolean
  /**
   * The name of the server in error messages. Defaults to the origin of the URL, because the rest of the URL may be
   * secret.
   */
  peer?: string
  /** A description of the request for error messages. */
  action?: string
  /** The error code to throw after a connection failure or timeout. Defaults to SOURCE_UNREACHABLE. */
  errorCode?: ErrorCode
  /**
   * The name of the source setting that controls the timeout. A timeout error advises the operator to raise this
   * setting.
   */
  timeoutKey?: string
}

/** A response with any status. Reading `body` throws the same errors as sending the request. */
interface HttpResponse {
  status: number
  /** True for a 2xx status. */
  ok: boolean
  headers: Dispatcher.ResponseData['headers']
  body: AsyncIterable<Buffer>
}

const MAX_REDIRECTS = 20
/** Where each kind of peer gets its certificate authority. */
const CA_SETTINGS: Partial<Record<ErrorCode, string>> = {
  SOURCE_UNREACHABLE: 'tls.caFile',
  RECEIVER_UNREACHABLE: 'the variable NODE_EXTRA_CA_CERTS',
}

/** Loaded on first use, because many workers never send a request. */
const loadUndici = () => import('undici')

/**
 * Sends a request and passes the response to `read`. Any unread part of the body is discarded afterwards.
 *
 * @throws CANCELLED if the signal is aborted.
 * @throws SOURCE_UNREACHABLE, or `errorCode`, if the connection fails or times out.
 */
export async function withResponse<T>(
  url: string,
  options: HttpRequest,
  read: (response: HttpResponse) => Promise<T> | T,
): Promise<T> {
  const { method, json, idleMs = 0, headersMs = idleMs, ca, newConnection } = options
  const { interceptors, request } = await loadUndici()
  const address = new URL(url)
  const proxy = findProxy(address)
  const route = proxy ? ` through the proxy ${new URL(proxy).host}` : ''
  const { signal, toError } = startRequest({ ...options, peer: `${options.peer ?? address.origin}${route}` })
  const agent = newConnection ? await createAgent({ ca, ...newConnection }) : await getConnectionPool(ca)
  const dispatcher = options.followRedirects
    ? agent.compose(interceptors.redirect({ maxRedirections: MAX_REDIRECTS }))
    : agent
  const headers = { ...basicAuthHeader(address), 'content-type': json && 'application/json', ...options.headers }
  const body = json ? JSON.stringify(json) : options.body
  const fail = (error: unknown): never => {
    throw toError(error)
  }
  async function* readBody(stream: Readable): AsyncGenerator<Buffer> {
    try {
      yield* stream
    } catch (error) {
      fail(error)
    }
  }
  let response: Dispatcher.ResponseData | undefined
  try {
    if (signal.aborted) fail(signal.reason)
    response = await request(url, {
      method,
      headers,
      body,
      signal,
      dispatcher,
      headersTimeout: headersMs,
      bodyTimeout: idleMs,
    }).catch(fail)
    const status = response.statusCode
    return await read({
      status,
      ok: status >= 200 && status < 300,
      headers: response.headers,
      body: readBody(response.body),
    })
  } finally {
    // Destroying an unread body emits an abort error.
    response?.body.on('error', () => {}).destroy()
    if (!Buffer.isBuffer(options.body)) options.body?.destroy()
    if (newConnection) await agent.destroy()
  }
}

/**
 * Sends a request, and returns the response with its whole body as UTF-8 text. Throws the same errors as
 * `withResponse`.
 */
export const requestText = (url: string, options: HttpRequest) =>
  withResponse(url, options, async ({ body, ...response }) => ({ ...response, text: await text(body) }))

/** Returns a basic authentication header for the user name and password in a URL, if present, as curl does. */
function basicAuthHeader({ username, password }: URL): { authorization?: string } {
  if (!username && !password) return {}
  return { authorization: `Basic ${Buffer.from(decodeURIComponent(`${username}:${password}`)).toString('base64')}` }
}

/** Creates a connection pool that chooses the proxy for each origin, and so also after a redirect. */
async function createAgent(connect: { ca?: string } & HttpRequest['newConnection'], bodyTimeout = 0): Promise<Agent> {
  const { Agent, Pool, ProxyAgent } = await loadUndici()
  const timeouts = { headersTimeout: 0, bodyTimeout }
  const factory = (origin: string | URL) => {
    const uri = findProxy(origin)
    // Most proxies allow a tunnel only to port 443, so plain HTTP is sent without one.
    return uri
      ? new ProxyAgent({ ...timeouts, uri, requestTls: connect, proxyTunnel: false })
      : new Pool(origin, { ...timeouts, connect })
  }
  return new Agent({ factory })
}

/** Like `fetch`, but with the proxy of the environment. */
export const fetchWithProxy = async (url: string, init: object): Promise<Response> =>
  fetch(url, { ...init, dispatcher: await getConnectionPool(undefined, FETCH_IDLE_MS) } as RequestInit)

/** The default of `fetch`. */
const FETCH_IDLE_MS = 300_000

const pools = new Map<string, Promise<Agent>>()

/**
 * Returns a shared HTTP connection pool. Idle connections close after a few seconds, and do not keep the process alive.
 *
 * @param ca - The CA certificate to trust, or undefined for the default certificates.
 * @param bodyTimeout - The longest pause in a response body, in milliseconds. 0 means no limit.
 */
export function getConnectionPool(ca: string | undefined, bodyTimeout = 0): Promise<Agent> {
  const key = `${bodyTimeout} ${ca}`
  const pool = pools.get(key) ?? createAgent({ ca }, bodyTimeout)
  pools.set(key, pool)
  return pool
}

/**
 * Starts the timeout of an HTTP request. Also usable for requests that a third-party library sends.
 *
 * @returns The signal to send the request with, and a function that converts its failure to a `HoldfastError`.
 */
export function startRequest(options: HttpRequest & { peer: string }) {
  const { peer, action, timeoutMs, idleMs, headersMs = idleMs, timeoutKey, errorCode = 'SOURCE_UNREACHABLE' } = options
  const timeout = timeoutMs === undefined ? undefined : AbortSignal.timeout(timeoutMs)
  const detail = action === undefined ? '' : `: ${action}`
  const toError = (cause: unknown): HoldfastError => {
    if (options.signal?.aborted)
      return errors.cancelled(`The request to ${peer} was cancelled${detail}`, { object: peer, cause })
    if (cause instanceof HoldfastError) return cause
    // `fetch` wraps the reason in a generic error.
    const reason = cause instanceof Error && cause.cause instanceof Error ? cause.cause : cause
    if (reason instanceof HoldfastError) return reason
    const { code } = reason as NodeJS.ErrnoException
    const idleLimits: Record<string, number | undefined> = {
      UND_ERR_HEADERS_TIMEOUT: headersMs,
      UND_ERR_BODY_TIMEOUT: idleMs,
    }
    const expiredMs = timeout?.aborted ? timeoutMs : idleLimits[code ?? '']
    if (expiredMs) {
      const next = timeoutKey && `check the server's load, or raise ${timeoutKey} of the source`
      return new HoldfastError(errorCode, `${peer} did not answer within ${expiredMs / 1000} s${detail}`, {
        object: peer,
        cause,
        next,
      })
    }
    const caSetting = CA_SETTINGS[errorCode]
    const advice = caSetting ? explainNetworkError(code, caSetting) : undefined
    // If all addresses of a host fail, the error has only a code.
    return new HoldfastError(errorCode, `Cannot connect to ${peer}${detail}: ${messageOf(reason) || code}`, {
      object: peer,
      cause,
      ...toErrorOptions(advice),
    })
  }
  return { signal: AbortSignal.any([options.signal, timeout].filter((signal) => signal !== undefined)), toError }
}

/** True if requests to the URL leave this machine without TLS. */
export const isUnencryptedRemoteUrl = (url: string | undefined): boolean =>
  url?.startsWith('http:') === true && !isLoopback(new URL(url).hostname)

/**
 * Reads the certificate authority that `caFile` names, if it is set.
 *
 * @throws SECRET_MISSING if the file cannot be read.
 */
export async function readCaFile({ caFile }: { caFile?: string }): Promise<string | undefined> {
  if (caFile === undefined) return undefined
  return readFile(caFile, 'utf8').catch((error: NodeJS.ErrnoException) => {
    throw errors.secretMissing(`Cannot read the CA certificate ${caFile}: ${error.code}`, {
      object: caFile,
      next: "let the worker's user read it",
    })
  })
}

/** Parses a response that should be a JSON object. Returns an empty object if it is not JSON. */
export function parseJsonObject(text: string): Record<string, unknown> {
  try {
    return { ...JSON.parse(text) }
  } catch {
    return {}
  }
}
