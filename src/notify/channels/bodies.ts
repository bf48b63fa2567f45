/** One message in the shape that each kind of receiver takes. Pure. */
import type { NotificationMessage } from '../../contract/notify.ts'
import { formatBody, formatHeadline, toSingleLine } from '../text.ts'

/** Escapes the three characters that Slack needs to interpret `<!channel>` and `<http://…|text>`. */
const escapeSlackText = (text: string): string => text.replaceAll('&', '&amp;').replaceAll('<', '&lt;').replaceAll('>', '&gt;')
/** Slack-compatible services treat a bare `@channel` as a mention. A word joiner after the `@` prevents that. */
const disableMentions = (text: string): string => text.replace(/@(?=(channel|here|everyone|all)\b)/gi, '@\u2060')

/** Returns the request body for a Slack-compatible webhook. */
export const slackBody = (message: NotificationMessage): object => ({
  text: disableMentions(escapeSlackText(`${formatHeadline(message)}\n\n${formatBody(message)}`)),
  mrkdwn: false,
})

/** Returns the request body for a generic webhook, as documented in docs/notifications.md. */
export function webhookBody(message: NotificationMessage): object {
  const { event, key, title, what, openedAt, endedAt, customers } = message
  const common = {
    event,
    thread: key,
    title: toSingleLine(title),
    what: toSingleLine(what),
    openedAt,
    ...(endedAt !== undefined && { endedAt }),
  }
  if (customers) return common
  const { id, severity, meaning, commands, link, owner, contacts } = message
  return { ...common, incident: id, severity, meaning, commands, link, owner, contacts }
}

const PAGERDUTY_SEVERITY = { P1: 'critical', P2: 'error', P3: 'warning', P4: 'info' } as const

/** Returns a PagerDuty event. The thread key is the `dedup_key`, which links later events to the same incident. */
export function pagerdutyBody(message: NotificationMessage, routingKey: string): object {
  const { event, key, severity, link, id } = message
  const about = { routing_key: routingKey, dedup_key: key }
  if (event === 'ended') return { ...about, event_action: 'resolve' }
  return {
    ...about,
    event_action: 'trigger',
    client: 'Holdfast',
    ...(link !== undefined && { links: [{ href: link, text: 'Holdfast' }] }),
    payload: {
      summary: formatHeadline(message).slice(0, 1024),
      source: id,
      severity: PAGERDUTY_SEVERITY[severity],
      custom_details: { message: formatBody(message) },
    },
  }
}

const NTFY_PRIORITY = { P1: 5, P2: 4, P3: 3, P4: 2 } as const

/** Returns an ntfy message. It uses JSON because ntfy's headers allow only one line. The thread key becomes a tag. */
export function ntfyBody(message: NotificationMessage, topic: string): object {
  const { event, key, severity, link } = message
  return {
    topic,
    title: formatHeadline(message),
    message: formatBody(message),
    priority: event === 'ended' ? 3 : NTFY_PRIORITY[severity],
    tags: [key],
    ...(link !== undefined && { click: link }),
  }
}
