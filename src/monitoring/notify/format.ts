/** Formats a notification as plain text and as the request body for each channel type. Performs no I/O. */
import { type NotificationMessage, PLACEHOLDER } from '../../contract/notify.ts'
import { formatLocalTime, formatTimeSpan } from '../../core/format.ts'

/** Matches Unicode control and format characters, which could move a terminal cursor, hide text or inject a header. */
const CONTROL_CHARACTERS = /[\p{Cc}\p{Cf}\u2028\u2029]+/gu
/** Replaces control characters and runs of whitespace with single spaces. */
export const toSingleLine = (text: string): string => text.replace(CONTROL_CHARACTERS, ' ').replace(/\s+/g, ' ').trim()
/** The maximum length of a paragraph in a notification. Longer paragraphs are truncated. */
const MAX_PARAGRAPH_CHARS = 1_000
const formatParagraph = (text: string): string => {
  const line = toSingleLine(text)
  return line.length > MAX_PARAGRAPH_CHARS ? `${line.slice(0, MAX_PARAGRAPH_CHARS)}…` : line
}

const EVENT_PREFIXES = { opened: '', changed: 'Update: ', ended: 'Resolved: ', announced: '' } as const

/**
 * Returns the subject line of a notification. The line has no prefix such as `Update:`, so that mail clients group the
 * messages about an incident.
 */
export const formatSubject = ({ severity, title, customers, event }: NotificationMessage): string =>
  customers || event === 'announced' ? toSingleLine(title) : `[${severity}] ${toSingleLine(title)}`

/** Announces the end of an incident. Its title states the problem in the present tense, so it is marked as past. */
export const formatResolvedTitle = (title: string): string => `Resolved (was: ${title})`

/** Returns the subject with a prefix that marks updates and resolved incidents. */
const formatHeadline = (message: NotificationMessage): string =>
  message.event === 'ended'
    ? formatResolvedTitle(formatSubject(message))
    : `${EVENT_PREFIXES[message.event]}${formatSubject(message)}`

/** Returns the text of a message: the event, its impact, the commands to run, the contacts and the times. */
export function formatBody(message: NotificationMessage): string {
  const { summary, impact, commands = [], link, owner, contacts = [], customers } = message
  const parts = [
    `${customers ? '' : EVENT_PREFIXES[message.event]}${formatParagraph(summary)}`,
    impact && formatParagraph(impact),
    commands.length > 0 && ['What to do:', ...commands.map((command) => `  ${toSingleLine(command)}`)].join('\n'),
    [
      link,
      owner && `Owner: ${toSingleLine(owner)}`,
      ...contacts.map((contact) => `Emergency contact: ${toSingleLine(contact)}`),
    ]
      .filter(Boolean)
      .join('\n'),
    message.event !== 'announced' && formatIncidentTimes(message),
  ]
  return parts.filter(Boolean).join('\n\n')
}

function formatIncidentTimes({ openedAt, endedAt, customers, id, key }: NotificationMessage): string {
  const since = formatLocalTime(openedAt)
  const lasted = endedAt !== undefined && endedAt !== openedAt ? `, lasted ${formatTimeSpan(openedAt, endedAt)}` : ''
  return customers ? `${since}${lasted}` : `Since ${since}${lasted}. Incident ${toSingleLine(id)} ${key}`
}

/** Escapes `&`, `<` and `>`, so that Slack does not interpret text as a mention such as `<!channel>` or as a link. */
const escapeSlackText = (text: string): string =>
  text.replaceAll('&', '&amp;').replaceAll('<', '&lt;').replaceAll('>', '&gt;')
/**
 * Inserts an invisible word joiner after the `@` of `@channel` and similar words, so that Slack-compatible services see
 * no mention.
 */
const disableMentions = (text: string): string => text.replace(/@(?=(channel|here|everyone|all)\b)/gi, '@\u2060')

/** Returns the request body for a Slack-compatible webhook. */
export const slackBody = (message: NotificationMessage): object => ({
  text: disableMentions(escapeSlackText(`${formatHeadline(message)}\n\n${formatBody(message)}`)),
  mrkdwn: false,
})

/** Returns the request body for a generic webhook, as documented in docs/notifications.md. */
export function webhookBody(message: NotificationMessage): object {
  const { event, key, title, summary, openedAt, endedAt, customers } = message
  const common = { event, thread: key, title: toSingleLine(title), summary: toSingleLine(summary), openedAt, endedAt }
  if (customers) return common
  const { id, severity, impact, commands, link, owner, contacts } = message
  return { ...common, incident: id, severity, impact, commands, link, owner, contacts }
}

/**
 * Replaces the placeholders in a text of a webhook's own body. The caller encodes the body afterwards, so no value can
 * change its structure. A field that the message lacks, or that customers do not get, is empty.
 */
export function fillPlaceholders(template: string, message: NotificationMessage): string {
  const fields = { ...webhookBody(message), headline: formatHeadline(message), text: formatBody(message) }
  return template.replace(PLACEHOLDER, (_, name: keyof typeof fields) => [fields[name] ?? []].flat().join('\n'))
}

const PAGERDUTY_SEVERITY = { P1: 'critical', P2: 'error', P3: 'warning', P4: 'info' } as const

/**
 * Returns the request body for a PagerDuty event. All events of an incident have the same `dedup_key`, so that
 * PagerDuty links them.
 */
export function pagerdutyBody(message: NotificationMessage, routingKey: string): object {
  const { event, key, severity, link, id } = message
  const routing = { routing_key: routingKey, dedup_key: key }
  if (event === 'ended') return { ...routing, event_action: 'resolve' }
  return {
    ...routing,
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

/**
 * Returns the request body for the ntfy push service, tagged with the key of the incident's message thread. The body is
 * JSON, because ntfy's headers allow only one line.
 */
export function ntfyBody(message: NotificationMessage, topic: string): object {
  const { event, key, severity, link } = message
  return {
    topic,
    title: formatHeadline(message),
    message: formatBody(message),
    priority: event === 'ended' ? 3 : NTFY_PRIORITY[severity],
    tags: [key],
    click: link,
  }
}
