import { Agent, request } from 'undici'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { guardedLookup, requireAllowedAddress } from './addresses.ts'
import { toSingleLine } from './text.ts'

/** An HTTP request to a receiver. The URL may contain a secret, so errors show only its host. */
export interface PostRequest {
  url: string
  /** Sent as JSON. If undefined, the request has no body. */
  body?: object
  token?: string
  privateAddresses: boolean
  signal?: AbortSignal
}

const TIMEOUT_MS = 10_000
/** The maximum number of characters of a response body to include in an error. */
const MAX_RESPONSE_CHARS = 200

/**
 * Sends a POST request and resolves on a 2xx response.
 *
 * @throws RECEIVER_UNREACHABLE if a retry may succeed.
 * @throws MESSAGE_REFUSED if the failure is permanent.
 */
export async function post({ url, body, token, privateAddresses, signal }: PostRequest): Promise<void> {
  const { host, hostname } = parseReceiverUrl(url)
  requireAllowedAddress(hostname, privateAddresses)
  const dispatcher = new Agent({
    connect: { lookup: guardedLookup(privateAddresses), timeout: TIMEOUT_MS },
    headersTimeout: TIMEOUT_MS,
    bodyTimeout: TIMEOUT_MS,
  })
  try {
    const response = await request(url, {
      method: 'POST',
      dispatcher,
      headers: {
        'user-agent': 'holdfast',
        ...(body && { 'content-type': 'application/json' }),
        ...(token !== undefined && { authorization: `Bearer ${token}` }),
      },
      ...(body && { body: JSON.stringify(body) }),
      ...(signal && { signal }),
    })
    const responseText = toSingleLine(await readResponsePrefix(response.body))
    if (response.statusCode >= 200 && response.statusCode < 300) return
    throw statusError(host, response.statusCode, responseText)
  } catch (error) {
    if (error instanceof HoldfastError) throw error
    if (error instanceof Error && error.cause instanceof HoldfastError) throw error.cause
    throw new HoldfastError('RECEIVER_UNREACHABLE', `${host} does not answer: ${messageOf(error)}`, { object: host, cause: error })
  } finally {
    await dispatcher.destroy()
  }
}

/** Redirects count as failures, because they could lead to any address. */
function statusError(host: string, status: number, responseText: string): HoldfastError {
  const isRetryable = status >= 500 || status === 408 || status === 425 || status === 429
  const message = `${host} answers with status ${status}${responseText ? `: ${responseText}` : ''}`
  return new HoldfastError(isRetryable ? 'RECEIVER_UNREACHABLE' : 'MESSAGE_REFUSED', message, { object: host })
}

/** Parses an HTTP or HTTPS URL. The error omits the URL, which may contain a secret. */
export function parseReceiverUrl(url: string): URL {
  const address = URL.parse(url)
  if (address && ['http:', 'https:'].includes(address.protocol)) return address
  throw new HoldfastError('MESSAGE_REFUSED', 'The address of the receiver is not a URL that begins with https:// or http://')
}

async function readResponsePrefix(body: AsyncIterable<Buffer>): Promise<string> {
  let text = ''
  for await (const chunk of body) {
    text += chunk.toString('utf8')
    if (text.length >= MAX_RESPONSE_CHARS) break
  }
  return text.slice(0, MAX_RESPONSE_CHARS)
}
