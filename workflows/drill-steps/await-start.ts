/** The time before a scheduled drill: sends its notice, waits until it is due, and lets people postpone it. */
import { condition, workflowInfo } from '@temporalio/workflow'
import type { DrillConfig } from '../../activities/drills/resolve-drill.ts'
import { formatList, parseDurationMs } from '../../src/core/format.ts'
import { workflowFailure } from '../lib/failure.ts'
import { labelWait, NO_REASON } from '../lib/run-details.ts'
import type { Run } from '../lib/run-state.ts'
import type { Announce } from './announce.ts'
import { handleDrillUpdate } from './updates.ts'

/** A notice may be this much shorter than configured, as after a clock change. A later notice delays the drill. */
const NOTICE_TOLERANCE_MS = 3_900_000

function describeImpact(settings: DrillConfig): string {
  if (settings.scope === 'tabletop') return `Each question must be answered within ${settings.answerWithin}.`
  if (settings.scope !== 'failover') return 'The drill uses scratch instances, and does not change production.'
  return `After an approval, production fails over, stays at the other site for ${settings.stay}, and fails back. Each switch briefly interrupts writes.`
}

function describeWait(settings: DrillConfig, start: string) {
  const updates = [
    { name: 'postpone', input: { reason: NO_REASON, until: '' } },
    { name: 'abort', input: { reason: NO_REASON } },
  ]
  const request = { title: 'Waiting for the start', text: `The drill starts at ${start}.`, updates }
  return { request, loss: ['No data.', describeImpact(settings)] }
}

/**
 * Sends the notice of a drill, and returns when the drill is due.
 *
 * @param dueAt - The planned start (ISO 8601).
 * @throws RECEIVER_UNREACHABLE if no channel accepts the notice, because the drill must not surprise anybody.
 */
export async function awaitStart(run: Run, settings: DrillConfig, dueAt: string, announce: Announce): Promise<void> {
  const noticeMs = parseDurationMs(settings.notice ?? '0s')
  const timeZone = settings.schedule?.timezone ?? 'UTC'
  // The Swedish locale writes dates in the ISO 8601 order.
  const formatTime = (at: number) => `${new Date(at).toLocaleString('sv-SE', { timeZone }).slice(0, 16)} (${timeZone})`
  const id = workflowInfo().workflowId
  const commands = [
    `holdfast drill postpone ${id} --until <time> --reason <text>`,
    `holdfast run cancel ${id} --reason <text>`,
  ]
  const announceStart = (summary: string) => announce({ summary, impact: describeImpact(settings), commands })
  const postponements: string[] = []
  let startAt = Date.parse(dueAt)
  let isNoticeDue = noticeMs > 0

  run.phase('notice')
  handleDrillUpdate(
    'postpone',
    ({ until }) =>
      Date.parse(until) > Math.max(startAt, Date.now()) ? undefined : `choose a time after ${formatTime(startAt)}`,
    ({ actor, reason, until }) => {
      const change = `from ${formatTime(startAt)} to ${formatTime(Date.parse(until))}`
      startAt = Date.parse(until)
      run.view.log.push({ at: new Date().toISOString(), actor, action: 'postpone', reason: `${reason} (${change})` })
      postponements.push(`${actor} postponed the drill ${change}: ${reason}`)
      return `the drill is postponed ${change}`
    },
  )
  while (isNoticeDue || postponements.length > 0 || Date.now() < startAt) {
    const postponement = postponements.shift()
    if (postponement) {
      await announceStart(postponement)
      // If the new start is far away, the notice is sent again as a reminder.
      isNoticeDue = noticeMs > 0 && Date.now() < startAt - noticeMs
    } else if (isNoticeDue && Date.now() >= startAt - noticeMs) {
      if (startAt + NOTICE_TOLERANCE_MS < Date.now() + noticeMs) startAt = Date.now() + noticeMs
      isNoticeDue = false
      const send = () => announceStart(`The drill starts at ${formatTime(startAt)}.`).then(requireDelivery)
      await run.step('notice', send, { describe: (channels) => `sent to ${formatList(channels)}` })
    } else {
      run.setStep('wait', 'running', `the drill starts at ${formatTime(startAt)}`)
      const waitMs = Math.max(1, startAt - (isNoticeDue ? noticeMs : 0) - Date.now())
      await run.showWait(describeWait(settings, formatTime(startAt)), () =>
        condition(() => postponements.length > 0, waitMs, labelWait('the start of the drill')),
      )
      run.setStep('wait', 'done')
    }
  }
}

function requireDelivery(channels: string[]): string[] {
  if (channels.length > 0) return channels
  throw workflowFailure('RECEIVER_UNREACHABLE', 'The drill did not start, because no channel accepted its notice')
}
