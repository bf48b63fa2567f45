/** What goes wrong in talking to a Qdrant, as codes; every message names the server and never the key. */
import { HoldfastError, messageOf } from '../../core/errors.ts'

/** Returns the error for an HTTP status. Messages name the server and never include the API key. */
export function createHttpError(url: string, what: string, status: number, serverMessage: string): HoldfastError {
  const message = `${url}: ${what}: ${serverMessage || `status ${status}`}`
  const about = { object: url, details: { status } }
  if (status === 401)
    return new HoldfastError('SOURCE_UNREACHABLE', `${url} rejects the API key: ${serverMessage}`, {
      ...about,
      retryable: false,
      next: 'check apiKey and scratch.apiKey of the source',
    })
  if (status === 403)
    return new HoldfastError('SOURCE_UNFIT', message, { ...about, next: 'use a key that may manage collections and snapshots' })
  if (status === 404) return new HoldfastError('NOT_FOUND', message, { ...about, next: 'check that the collection still exists' })
  if (/no space left|not enough.*space/i.test(serverMessage)) return new HoldfastError('SPACE_SHORT', message, about)
  // Retryable: rate limits, timeouts, and errors of the server or a proxy.
  if (status === 429 || status === 408 || status >= 500) return new HoldfastError('SOURCE_UNREACHABLE', message, about)
  return new HoldfastError('SOURCE_UNFIT', message, { ...about, next: 'read the answer of the server in the message; its log has more' })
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
  if (signal?.aborted) return new HoldfastError('CANCELLED', `${what} was cancelled`, { object: url, cause: error })
  if (error instanceof HoldfastError) return error
  if (timeout?.signal.aborted)
    return new HoldfastError('SOURCE_UNREACHABLE', `${url} did not answer within ${timeout.ms / 1000} s: ${what}`, {
      object: url,
      cause: error,
      next: `check the load of the server; if it only needs more time, raise timeouts.${timeout.setting} of the source`,
    })
  const { status, data } = error as { status?: unknown; data?: unknown }
  if (typeof status === 'number') return createHttpError(url, what, status, extractErrorMessage(data))
  const cause = (error as { cause?: unknown }).cause
  return new HoldfastError(
    'SOURCE_UNREACHABLE',
    `Cannot connect to ${url}: ${what}: ${messageOf(cause instanceof Error ? cause : error)}`,
    {
      object: url,
      cause: error,
      next: 'check that the server runs, and that this worker can reach it',
    },
  )
}
