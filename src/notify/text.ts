/** Formats a notification as plain text and as the request body for each channel type. Performs no I/O. */
import type { Message } from '../contract/notify.ts'
import { moment, span, timeZone } from '../core/readable.ts'

/** Control and format characters, which could move a cursor, hide text or inject a header. */
const CONTROLS = /[\p{Cc}\p{Cf}\u2028\u2029]+/gu
/** Replaces control characters and runs of whitespace with single spaces. */
export const oneLine = (text: string): string => text.replace(CONTROLS, ' ').replace(/\s+/g, ' ').trim()
/** Longer paragraphs are truncated. The web UI has the details. */
const LONGEST = 1_000
const paragraph = (text: string): string => {
  const line = oneLine(text)
  return line.length > LONGEST ? `${line.slice(0, LONGEST)}…` : line
}

const STANDING = { opened: '', changed: 'Update: ', ended: 'Over: ' } as const

/** Returns the subject without an event prefix, so that mail clients group the messages of a thread. */
export const subjectOf = ({ severity, title, customers }: Message): string =>
  customers ? oneLine(title) : `[${severity}] ${oneLine(title)}`

/** Returns the subject with a prefix that marks updates and resolved incidents. */
export const headline = (message: Message): string => `${STANDING[message.event]}${subjectOf(message)}`

/** Returns the text of a message: the event, its impact, the commands to run, the contacts and the times. */
export function bodyOf(message: Message): string {
  const { what, meaning, commands = [], link, owner, contacts = [], customers } = message
  const parts = [
    `${customers ? '' : STANDING[message.event]}${paragraph(what)}`,
    meaning && paragraph(meaning),
    commands.length > 0 && ['What to do:', ...commands.map((command) => `  ${oneLine(command)}`)].join('\n'),
    [link, owner && `Owner: ${oneLine(owner)}`, ...contacts.map((contact) => `Emergency contact: ${oneLine(contact)}`)]
      .filter(Boolean)
      .join('\n'),
    times(message),
  ]
  return parts.filter(Boolean).join('\n\n')
}

function times({ openedAt, endedAt, customers, id, key }: Message): string {
  const since = `${moment(openedAt)} (${timeZone()})`
  const lasted =
    endedAt !== undefined && endedAt !== openedAt ? `, lasted ${span((Date.parse(endedAt) - Date.parse(openedAt)) / 1000)}` : ''
  return customers ? `${since}${lasted}` : `Since ${since}${lasted}. Incident ${oneLine(id)} ${key}`
}
