/** Formats a notification as plain text and as the request body for each channel type. Performs no I/O. */
import type { NotificationMessage } from '../contract/notify.ts'
import { formatLocalTime, formatDuration, getLocalTimeZone } from '../core/readable.ts'

/** Control and format characters, which could move a cursor, hide text or inject a header. */
const CONTROL_CHARACTERS = /[\p{Cc}\p{Cf}\u2028\u2029]+/gu
/** Replaces control characters and runs of whitespace with single spaces. */
export const toSingleLine = (text: string): string => text.replace(CONTROL_CHARACTERS, ' ').replace(/\s+/g, ' ').trim()
/** Longer paragraphs are truncated. The web UI has the details. */
const MAX_PARAGRAPH_CHARS = 1_000
const formatParagraph = (text: string): string => {
  const line = toSingleLine(text)
  return line.length > MAX_PARAGRAPH_CHARS ? `${line.slice(0, MAX_PARAGRAPH_CHARS)}…` : line
}

const EVENT_PREFIXES = { opened: '', changed: 'Update: ', ended: 'Over: ' } as const

/** Returns the subject without an event prefix, so that mail clients group the messages of a thread. */
export const formatSubject = ({ severity, title, customers }: NotificationMessage): string =>
  customers ? toSingleLine(title) : `[${severity}] ${toSingleLine(title)}`

/** Returns the subject with a prefix that marks updates and resolved incidents. */
export const formatHeadline = (message: NotificationMessage): string => `${EVENT_PREFIXES[message.event]}${formatSubject(message)}`

/** Returns the text of a message: the event, its impact, the commands to run, the contacts and the times. */
export function formatBody(message: NotificationMessage): string {
  const { what, meaning, commands = [], link, owner, contacts = [], customers } = message
  const parts = [
    `${customers ? '' : EVENT_PREFIXES[message.event]}${formatParagraph(what)}`,
    meaning && formatParagraph(meaning),
    commands.length > 0 && ['What to do:', ...commands.map((command) => `  ${toSingleLine(command)}`)].join('\n'),
    [link, owner && `Owner: ${toSingleLine(owner)}`, ...contacts.map((contact) => `Emergency contact: ${toSingleLine(contact)}`)]
      .filter(Boolean)
      .join('\n'),
    formatIncidentTimes(message),
  ]
  return parts.filter(Boolean).join('\n\n')
}

function formatIncidentTimes({ openedAt, endedAt, customers, id, key }: NotificationMessage): string {
  const since = `${formatLocalTime(openedAt)} (${getLocalTimeZone()})`
  const lasted =
    endedAt !== undefined && endedAt !== openedAt ? `, lasted ${formatDuration((Date.parse(endedAt) - Date.parse(openedAt)) / 1000)}` : ''
  return customers ? `${since}${lasted}` : `Since ${since}${lasted}. Incident ${toSingleLine(id)} ${key}`
}
