/**
 * The workflow that sends notifications about incidents. A schedule starts it every minute, unless it is still running.
 */
import { condition, defineSignal, setHandler, workflowInfo } from '@temporalio/workflow'
import {
  type BackupPing,
  CHECK_NOW_SIGNAL,
  type DeliveryFailure,
  type NotificationMessage,
  type NotifyState,
} from '../src/contract/notify.ts'
import { parseDurationMs } from '../src/core/format.ts'
import { control, controlWith } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { tolerate } from './lib/failure.ts'
import type { Run } from './lib/run-state.ts'

/**
 * The activities that deliver messages and pings. Their timeouts keep a check under a minute. The next run retries
 * failed messages.
 */
const { sendMessage, ping } = controlWith({
  startToCloseTimeout: '15s',
  scheduleToCloseTimeout: '40s',
  retry: { initialInterval: '2s', backoffCoefficient: 2, maximumAttempts: 3 },
})
/**
 * Maximum time that one run spends sending to one notification channel. The next run sends the remaining messages. The
 * limit is needed because runs cannot overlap.
 */
const SEND_BUDGET_MS = 30_000

/**
 * Sends the notifications and monitoring pings that are due. Returns the notification state, which the next run reads.
 *
 * While there is nothing to send, the run repeats its check for `repeatFor`, so that quiet minutes do not fill
 * Temporal's list of runs. It ends as soon as it has sent something, because only the result of a completed run
 * prevents duplicate messages. The signal `checkNow` causes one more check at once.
 */
export const notify = defineWorkflow('notify', {
  kind: 'notify',
  isAudited: false,
  async execute({ repeatFor, interval }, run) {
    const intervalMs = parseDurationMs(interval)
    const end = Date.now() + parseDurationMs(repeatFor)
    let due = Date.now() + intervalMs
    let isRequested = false
    setHandler(defineSignal(CHECK_NOW_SIGNAL), () => {
      isRequested = true
    })
    let last = await checkAndSend(run, (workflowInfo().lastResult as NotifyState) ?? null)
    while (isRequested || (last.isQuiet && due < end)) {
      await condition(() => isRequested, Math.max(1, due - Date.now()))
      isRequested = false
      due = Date.now() + intervalMs
      // After a failed check, the run returns the previous state. If the problem persists, the next run fails.
      last = await checkAndSend(run, last.state).catch(tolerate(() => ({ ...last, isQuiet: false })))
    }
    return { ...last.state, outcome: run.outcome }
  },
})

async function checkAndSend(run: Run, before: NotifyState | null): Promise<{ state: NotifyState; isQuiet: boolean }> {
  const { state, messages, pings, heartbeat } = await control.detectIncidents(before)
  const channels = [...Map.groupBy(messages, ({ channel }) => channel).values()]
  const deliveries = [
    ...channels.map((queue) => sendToChannel(state, queue)),
    ...pings.map((due) => sendSourcePing(state, due)),
  ]
  const deliveryFailures = (await Promise.all(deliveries)).flat()
  for (const { to, title, error } of deliveryFailures) run.setStep(['notify', `${to}: ${title}`], 'failed', error)
  if (heartbeat) {
    // The heartbeat reports undelivered messages, so that an external monitor notices when notifications fail.
    const signal = deliveryFailures.length > 0 ? 'fail' : 'success'
    deliveryFailures.push(...(await tryDelivery('heartbeat', signal, () => ping({ signal }, `heartbeat: ${signal}`))))
  }
  run.degradeIf(deliveryFailures.length > 0)
  return {
    state: { ...state, deliveryFailures },
    isQuiet: messages.length + pings.length + deliveryFailures.length === 0,
  }
}

/**
 * Sends the messages of one channel in order, because later messages refer to earlier ones. Stops if the channel does
 * not respond.
 */
async function sendToChannel(watch: NotifyState, messages: readonly NotificationMessage[]): Promise<DeliveryFailure[]> {
  const started = Date.now()
  const unsent: DeliveryFailure[] = []
  let isAnswering = true
  for (const message of messages) {
    const { channel, key, title, state } = message
    const delivered = watch.threads.find((thread) => thread.key === key)?.delivered ?? {}
    // Marks the message as pending, so that it is sent even if the incident ends before the delivery succeeds.
    delivered[channel] ??= ''
    if (!isAnswering || Date.now() - started > SEND_BUDGET_MS) continue
    const failures = await tryDelivery(channel, title, async () => {
      const { problem } = await sendMessage(message, `${channel}: ${title}`.slice(0, 100))
      delivered[channel] = state
      if (problem !== undefined) unsent.push({ to: channel, title, error: problem })
    })
    unsent.push(...failures)
    // A rejected message does not block the following messages.
    isAnswering = failures.every(({ code }) => code === 'MESSAGE_REFUSED')
  }
  return unsent
}

function sendSourcePing(watch: NotifyState, { source, signal, state }: BackupPing): Promise<DeliveryFailure[]> {
  return tryDelivery(`ping of ${source}`, signal, async () => {
    await ping({ source, signal }, `${source}: ${signal}`)
    watch.pinged[source] = state
  })
}

/** Delivers one message or ping. Returns an empty list on success, and otherwise a list with the failure. */
function tryDelivery(to: string, title: string, deliver: () => Promise<void>): Promise<DeliveryFailure[]> {
  return deliver()
    .then(() => [])
    .catch(tolerate(({ code, reason }) => [{ to, title, error: reason, code }]))
}
