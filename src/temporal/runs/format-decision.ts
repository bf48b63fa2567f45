/** Formats a request that waits for a person, with the same facts for the page, the terminal, notifications and agents. */
import type { PendingDecision } from '../../contract/decisions.ts'
import { formatDuration, formatLocalTime, getLocalTimeZone } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'

/** Returns the facts of a request as labels with their lines of text. */
export function listDecisionFacts({ requestedBy, reason, expiresAt, preview }: PendingDecision): [string, string[]][] {
  const secondsLeft = (Date.parse(expiresAt) - Date.now()) / 1000
  const expiry = `${formatLocalTime(expiresAt)} (${getLocalTimeZone()})`
  return [
    ['Requested by', [requestedBy]],
    ['Reason', [reason ?? 'none given']],
    [`What would be lost, as of ${formatLocalTime(preview.computedAt, 'seconds')}`, preview.loss],
    secondsLeft > 0 ? ['Expires', [`${expiry}, in ${formatDuration(secondsLeft)}`]] : ['Expired', [expiry]],
  ]
}

/** Returns the action and one line per fact. The expiry has no countdown, so that the text does not change as time passes. */
export function summarizeDecision({ requestedBy, reason, expiresAt, preview }: PendingDecision): string[] {
  return [
    preview.action,
    `Requested by ${requestedBy}`,
    `Expires ${formatLocalTime(expiresAt)} (${getLocalTimeZone()})`,
    `What would be lost, as of ${formatLocalTime(preview.computedAt)}: ${preview.loss.join(' ').replace(/\.$/, '')}`,
    // Last, because a notification truncates long text.
    `Reason: ${reason ?? 'none given'}`,
  ]
}

/** Formats the complete preview for a terminal. Replaces control characters, so that a requester cannot forge or hide a line. */
export function formatDecision(decision: PendingDecision): string[] {
  const { action, details = [], notes = [], fingerprint } = decision.preview
  const lines = [
    ...(decision.notice ? [decision.notice, ''] : []),
    action,
    ...details.map((line) => `    ${line}`),
    ...listDecisionFacts(decision).flatMap(([label, text]) =>
      text.length === 1 ? `  ${label}: ${text[0]}` : [`  ${label}:`, ...text.map((line) => `    ${line}`)],
    ),
    ...(fingerprint ? [`  Fingerprint: ${fingerprint}`] : []),
    ...notes.map((line) => `  ${line}`),
  ]
  return lines.map((line) => line.replace(/\p{Cc}/gu, ' '))
}

/** Returns the command that confirms a request. Without the number of a preview, the command shows the current preview and asks. */
export const formatConfirmCommand = (run: string, preview?: number): string =>
  `holdfast run confirm ${quoteShellArg(run)}${preview === undefined ? '' : ` --preview ${preview}`}`
