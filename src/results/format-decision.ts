/**
 * Formats a request that waits for a person, with the same facts for the page, the terminal, notifications and agents.
 */
import type { PendingDecision } from '../contract/decisions.ts'
import { formatColumns, formatDuration, formatLocalTime } from '../core/format.ts'
import { quoteShellArg } from '../core/shell.ts'

/**
 * Returns who has made a request, until when it is valid, and why. The reason is last, because the requester controls
 * its text.
 */
export function listRequestFacts({ requestedBy, reason, expiresAt }: PendingDecision): [label: string, text: string][] {
  const secondsLeft = (Date.parse(expiresAt) - Date.now()) / 1000
  const expiry = formatLocalTime(expiresAt)
  return [
    ['Requested by', requestedBy],
    secondsLeft > 0 ? ['Expires', `${expiry}, in ${formatDuration(secondsLeft)}`] : ['Expired', expiry],
    ['Reason', reason ?? 'none given'],
  ]
}

/** Returns the heading of the sentences in `preview.loss`. */
export const formatLossHeading = ({ preview }: PendingDecision): string =>
  `What would be lost, as of ${formatLocalTime(preview.computedAt, 'seconds')}`

/**
 * Returns the action and one line per fact. The expiry has no countdown, so that the text does not change as time
 * passes.
 */
export function summarizeDecision({ requestedBy, reason, expiresAt, preview }: PendingDecision): string[] {
  return [
    preview.action,
    `Requested by ${requestedBy}`,
    `Expires ${formatLocalTime(expiresAt)}`,
    `What would be lost, as of ${formatLocalTime(preview.computedAt)}: ${preview.loss.join(' ').replace(/\.$/, '')}`,
    // Last, because a notification truncates long text.
    `Reason: ${reason ?? 'none given'}`,
  ]
}

/**
 * Formats a preview for a terminal: the action, the warnings, the loss and the changes, and then the rest. Replaces
 * control characters, so that a requester cannot forge or hide a line.
 *
 * @param isBrief - True to leave out the facts that hold for every request of this kind.
 */
export function formatDecision(decision: PendingDecision, { isBrief = false } = {}): string[] {
  const { action, loss, table = [], details = [], notes = [], background = [], fingerprint } = decision.preview
  const section = (label: string, text: string[]) =>
    text.length > 1 ? [`  ${label}:`, ...text.map((line) => `    ${line}`)] : text.map((line) => `  ${label}: ${line}`)
  const facts = listRequestFacts(decision).map(([label, text]) => `${label}: ${text}`)
  const lines = [
    ...(decision.notice ? [decision.notice, ''] : []),
    action,
    ...formatColumns(table).map((line) => `  ${line}`),
    ...section('Before you confirm', notes),
    ...section(formatLossHeading(decision), loss),
    ...section(decision.kind === 'approval' ? 'Plan' : 'Changes', details),
    '',
    `  ${facts.join('; ')}`,
    ...section('Fingerprint', fingerprint ? [fingerprint] : []),
    ...(isBrief ? [] : background.map((line) => `  ${line}`)),
  ]
  return lines.map((line) => line.replace(/\p{Cc}/gu, ' '))
}

/**
 * Returns the command that confirms a request. Without the number of a preview, the command shows the current preview
 * and asks.
 */
export const formatConfirmCommand = (run: string, preview?: number): string =>
  `holdfast run confirm ${quoteShellArg(run)}${preview === undefined ? '' : ` --preview ${preview}`}`
