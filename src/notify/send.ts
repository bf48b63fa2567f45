/** Delivers notifications and monitoring pings, and blocks receiver addresses that would allow server-side request forgery. */
import type { ChannelConfig, Config } from '../config/schema.ts'
import { getConfigEntry } from '../config/named.ts'
import { resolveSecret } from '../config/secrets.ts'
import type { NotificationMessage, BackupPing } from '../contract/notify.ts'
import { ntfyBody, pagerdutyBody, slackBody, webhookBody } from './channels/bodies.ts'
import { parseReceiverUrl, type PostRequest, post } from './post.ts'

export type NotifyConfig = Pick<Config, 'notifications' | 'sources'>

/**
 * Sends a message through its channel. Returns a warning if it was delivered only in part.
 *
 * @throws RECEIVER_UNREACHABLE if a retry may succeed.
 * @throws MESSAGE_REFUSED if the failure is permanent.
 */
export async function send(
  { notifications }: NotifyConfig,
  message: NotificationMessage,
  signal?: AbortSignal,
): Promise<string | undefined> {
  const { channels, privateAddresses } = notifications
  const channel = getConfigEntry('channel', channels, message.channel)
  if (channel.type === 'email') {
    // Imported lazily, so that the SMTP library loads only if an email channel is used.
    const { sendEmail } = await import('./channels/email.ts')
    return sendEmail(channel, message)
  }
  await post({ ...(await buildChannelRequest(channel, message)), privateAddresses, ...(signal && { signal }) })
  return undefined
}

type ChannelRequest = Pick<PostRequest, 'url' | 'body' | 'token'>

async function buildChannelRequest(
  channel: Exclude<ChannelConfig, { type: 'email' }>,
  message: NotificationMessage,
): Promise<ChannelRequest> {
  const url = await resolveSecret(channel.url)
  const token = 'token' in channel && channel.token !== undefined ? { token: await resolveSecret(channel.token) } : {}
  switch (channel.type) {
    case 'slack':
      return { url, body: slackBody(message) }
    case 'webhook':
      return { url, body: webhookBody(message), ...token }
    case 'pagerduty':
      return {
        url: new URL('/v2/enqueue', parseReceiverUrl(url)).href,
        body: pagerdutyBody(message, await resolveSecret(channel.routingKey)),
      }
    case 'ntfy': {
      // ntfy expects JSON messages at its root URL, so move the topic from the last path segment into the body.
      const { href } = parseReceiverUrl(url)
      const at = href.lastIndexOf('/')
      return { url: href.slice(0, at + 1), body: ntfyBody(message, href.slice(at + 1)), ...token }
    }
  }
}

/**
 * Pings the monitoring URL of a source, or the heartbeat URL if `source` is undefined. Follows the Healthchecks convention: the plain URL
 * means success, and `/start` or `/fail` is appended otherwise.
 */
export async function sendPing({ notifications, sources }: NotifyConfig, { source, signal }: Partial<BackupPing>): Promise<void> {
  const configured = source === undefined ? notifications.heartbeat : getConfigEntry('source', sources, source).ping
  if (configured === undefined) return
  const url = parseReceiverUrl(await resolveSecret(configured))
  if (signal !== 'success') url.pathname = `${url.pathname.replace(/\/$/, '')}/${signal}`
  await post({ url: url.href, privateAddresses: notifications.privateAddresses })
}
