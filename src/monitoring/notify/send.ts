/**
 * Delivers notifications and monitoring pings, and blocks receiver addresses that would allow server-side request
 * forgery.
 */
import { lookup, type LookupOptions } from 'node:dns'
import { lookup as resolveHost } from 'node:dns/promises'
import type { LookupFunction } from 'node:net'
import { getConfigEntry } from '../../config/lookup.ts'
import type { ChannelConfig, Config } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import type { NotificationMessage, BackupPing } from '../../contract/notify.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import { withResponse } from '../../util/network/http.ts'
import { fillPlaceholders, ntfyBody, pagerdutyBody, slackBody, toSingleLine, webhookBody } from './format.ts'
import { isMetadataAddress, matchAddressRanges } from '../../util/network/local-address.ts'
import { findProxy } from '../../util/network/proxy.ts'

type NotifyConfig = Pick<Config, 'notifications' | 'sources'>

/**
 * Sends a notification through its channel. Returns a warning if only some of the recipients were accepted.
 *
 * @throws RECEIVER_UNREACHABLE if a retry may succeed.
 * @throws MESSAGE_REFUSED if the failure is permanent.
 */
export async function send(
  config: NotifyConfig,
  message: NotificationMessage,
  signal?: AbortSignal,
): Promise<string | undefined> {
  const { channels, allowPrivateAddresses } = config.notifications
  const channel = getConfigEntry('channel', channels, message.channel)
  if (channel.type === 'email') {
    // Imported lazily, so that the SMTP library loads only if an email channel is used.
    const { sendEmail } = await import('./email.ts')
    return sendEmail(channel, message)
  }
  await sendRequest({ ...(await buildChannelRequest(channel, message)), allowPrivateAddresses, signal })
  return undefined
}

async function buildChannelRequest(channel: Exclude<ChannelConfig, { type: 'email' }>, message: NotificationMessage) {
  const url = await resolveSecret(channel.url)
  const token = 'token' in channel && channel.token !== undefined ? await resolveSecret(channel.token) : undefined
  switch (channel.type) {
    case 'slack':
      return { url, body: slackBody(message) }
    case 'webhook': {
      const body = channel.body ? ((await fillBody(channel.body, message)) as object) : webhookBody(message)
      return { url, body: channel.encoding === 'form' ? encodeForm(body) : body, token }
    }
    case 'pagerduty':
      return {
        url: new URL('/v2/enqueue', parseReceiverUrl(url)).href,
        body: pagerdutyBody(message, await resolveSecret(channel.routingKey)),
      }
    case 'ntfy': {
      // ntfy expects JSON messages at its root URL, so move the topic from the last path segment into the body.
      const { href } = parseReceiverUrl(url)
      const at = href.lastIndexOf('/')
      return { url: href.slice(0, at + 1), body: ntfyBody(message, href.slice(at + 1)), token }
    }
  }
}

/** Fills the texts of a webhook's body. References are resolved first, so a message cannot read a secret. */
async function fillBody(template: unknown, message: NotificationMessage): Promise<unknown> {
  if (typeof template === 'string')
    return fillPlaceholders(template.includes('$' + '{') ? await resolveSecret(template) : template, message)
  if (typeof template !== 'object' || template === null) return template
  const entries = await Array.fromAsync(Object.entries(template), async ([key, value]) => [
    key,
    await fillBody(value, message),
  ])
  return Array.isArray(template) ? entries.map(([, value]) => value) : Object.fromEntries(entries)
}

/** A form has no lists or mappings, so those are sent as JSON. */
const encodeForm = (body: object): URLSearchParams =>
  new URLSearchParams(
    Object.entries(body).flatMap(([key, value]): [string, string][] =>
      value === undefined ? [] : [[key, typeof value === 'string' ? value : JSON.stringify(value)]],
    ),
  )

/**
 * Pings the monitoring URL of a source, or the heartbeat URL if `source` is undefined. A push monitor like Uptime Kuma
 * gets `status=up` or `status=down` in the query. Any other URL follows the Healthchecks convention: the plain URL
 * means success, and `/start` or `/fail` is appended otherwise.
 */
export async function sendPing(
  { notifications, sources }: NotifyConfig,
  { source, signal }: Partial<BackupPing>,
): Promise<void> {
  const configured = source === undefined ? notifications.heartbeat : getConfigEntry('source', sources, source).ping
  if (configured === undefined) return
  const url = parseReceiverUrl(await resolveSecret(configured))
  const { allowPrivateAddresses } = notifications
  if (!url.searchParams.has('status') && !url.pathname.includes('/api/push/')) {
    if (signal !== 'success') url.pathname = `${url.pathname.replace(/\/$/, '')}/${signal}`
    return sendRequest({ url: url.href, allowPrivateAddresses })
  }

  // A push monitor would take a start for a success.
  if (signal === 'start') return
  url.searchParams.set('status', signal === 'success' ? 'up' : 'down')
  if (signal === 'fail')
    url.searchParams.set('msg', source === undefined ? 'A notification was not sent' : `The backup of ${source} failed`)
  await sendRequest({ url: url.href, method: 'GET', allowPrivateAddresses })
}

/** Loopback and private networks. They are blocked unless `notifications.allowPrivateAddresses` is set. */
const isPrivateAddress = matchAddressRanges([
  ...['0.0.0.0/8', '10.0.0.0/8', '100.64.0.0/10', '127.0.0.0/8', '172.16.0.0/12', '192.168.0.0/16'],
  ...['::/128', '::1/128', 'fc00::/7'],
])

/**
 * Checks that notifications may be sent to an IP address. Host names are accepted here, and are checked later during
 * DNS resolution.
 *
 * @throws MESSAGE_REFUSED if the address is blocked.
 */
function requireAllowedAddress(host: string, allowPrivateAddresses: boolean): void {
  const address = host.replace(/^\[|\]$/g, '')
  const refuse = (reason: string, next: string) => {
    throw errors.messageRefused(`Cannot send to ${address}: ${reason}`, { object: address, next })
  }
  if (isMetadataAddress(address))
    refuse('it is a link-local or metadata address', 'configure a different receiver address')
  if (!allowPrivateAddresses && isPrivateAddress(address))
    refuse(
      'it is on this machine or in a private network, and notifications.allowPrivateAddresses is not set',
      'set notifications.allowPrivateAddresses: true if the receiver is yours',
    )
}

/**
 * Returns a DNS lookup function that fails for blocked addresses. Checking at connection time prevents DNS rebinding.
 */
function guardedLookup(allowPrivateAddresses: boolean): LookupFunction {
  return (host, options, callback) => {
    lookup(host, { ...(options as LookupOptions), all: true }, (error, addresses) => {
      if (error) return callback(error, '')
      try {
        for (const { address } of addresses) requireAllowedAddress(address, allowPrivateAddresses)
      } catch (refusal) {
        return callback(refusal as NodeJS.ErrnoException, '')
      }
      const [first] = addresses
      if (options.all) callback(null, addresses)
      else callback(null, first?.address ?? '', first?.family)
    })
  }
}

/** An HTTP request to a receiver. The URL may contain a secret, so errors show only its host. */
interface ReceiverRequest {
  url: string
  method?: 'POST' | 'GET'
  /** The request body, which is sent as JSON unless it is a form. If undefined, the request has no body. */
  body?: object
  token?: string
  allowPrivateAddresses: boolean
  signal?: AbortSignal
}

const TIMEOUT_MS = 10_000
/** The maximum number of characters of a response body to include in an error. */
const MAX_RESPONSE_CHARS = 200

/**
 * Sends a request, by default a POST, and resolves on a 2xx response.
 *
 * @throws RECEIVER_UNREACHABLE if a retry may succeed.
 * @throws MESSAGE_REFUSED if the failure is permanent.
 */
async function sendRequest({
  url,
  method = 'POST',
  body,
  token,
  allowPrivateAddresses,
  signal,
}: ReceiverRequest): Promise<void> {
  const { host, hostname } = parseReceiverUrl(url)
  requireAllowedAddress(hostname, allowPrivateAddresses)

  // A proxy resolves the name itself. Behind one, this machine may be unable to, and then only the proxy can check.
  const addresses = findProxy(url) ? await resolveHost(hostname, { all: true }).catch(() => []) : []
  for (const { address } of addresses) requireAllowedAddress(address, allowPrivateAddresses)

  const isForm = body instanceof URLSearchParams
  const request = {
    method,
    headers: {
      'user-agent': 'holdfast',
      ...(token !== undefined && { authorization: `Bearer ${token}` }),
      ...(isForm && { 'content-type': 'application/x-www-form-urlencoded' }),
    },
    ...(isForm ? { body: Buffer.from(body.toString()) } : { json: body }),
    signal,
    idleMs: TIMEOUT_MS,
    newConnection: { lookup: guardedLookup(allowPrivateAddresses) },
    peer: host,
    errorCode: 'RECEIVER_UNREACHABLE',
  } as const
  await withResponse(url, request, async (response) => {
    const responseText = toSingleLine(await readResponsePrefix(response.body))
    // Redirects count as failures, because they could lead to any address.
    if (response.ok) return
    const { status } = response
    const isRetryable = status >= 500 || status === 408 || status === 425 || status === 429
    const message = `${host} responded with status ${status}${responseText ? `: ${responseText}` : ''}`
    throw new HoldfastError(isRetryable ? 'RECEIVER_UNREACHABLE' : 'MESSAGE_REFUSED', message, { object: host })
  })
}

/** Parses an HTTP or HTTPS URL. The error omits the URL, which may contain a secret. */
function parseReceiverUrl(url: string): URL {
  const address = URL.parse(url)
  if (address && ['http:', 'https:'].includes(address.protocol)) return address
  throw errors.messageRefused('The address of the receiver is not a URL that begins with https:// or http://')
}

async function readResponsePrefix(body: AsyncIterable<Buffer>): Promise<string> {
  let text = ''
  for await (const chunk of body) {
    text += chunk.toString('utf8')
    if (text.length >= MAX_RESPONSE_CHARS) break
  }
  return text.slice(0, MAX_RESPONSE_CHARS)
}
