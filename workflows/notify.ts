/** The workflow that sends notifications about incidents. A schedule starts it every minute. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { NotifyActivities } from '../activities/runtime/notify.ts'
import type { NotifyInput } from '../src/contract/inputs.ts'
import type { NotificationMessage, BackupPing, DeliveryFailure, NotifyState } from '../src/contract/notify.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput, unwrapFailure } from './lib/failure.ts'
import { CONTROL_OPTIONS } from './lib/activities.ts'
import { createProgressReporter, withFailureOutcome } from './lib/run.ts'

const { detectIncidents } = proxyActivities<NotifyActivities>(CONTROL_OPTIONS)
/** The timeouts keep a run under a minute. The next run retries undelivered messages. */
const { sendMessage, ping } = proxyActivities<NotifyActivities>({
  ...CONTROL_OPTIONS,
  startToCloseTimeout: '15s',
  scheduleToCloseTimeout: '40s',
  retry: { initialInterval: '2s', backoffCoefficient: 2, maximumAttempts: 3 },
})
/** Time budget per channel. The next run sends the remaining messages, and cannot start before this run ends. */
const SEND_BUDGET_MS = 30_000

/** Sends the messages and pings that are due. The result is the state from which the next run continues. */
export async function notify(given: NotifyInput): Promise<WorkflowResult<'notify'>> {
  parseInput('notify', given)
  const view = createProgressReporter({ kind: 'notify' })
  return withFailureOutcome(view, async () => {
    const before = (workflowInfo().lastResult as NotifyState | undefined) ?? null
    const { watch, messages, pings, heartbeat } = await detectIncidents(before)
    const byChannel = [...Map.groupBy(messages, ({ channel }) => channel)]
    const unsent = (
      await Promise.all([...byChannel.map(([, own]) => sendToChannel(watch, own)), ...pings.map((one) => sendSourcePing(watch, one))])
    ).flat()
    for (const { to, about, why } of unsent) view.step(`${to}: ${about}`, 'failed', why)
    // The heartbeat reports undelivered messages, so that an external monitor notices when notifications fail.
    if (heartbeat) unsent.push(...(await sendHeartbeatPing(unsent.length > 0 ? 'fail' : 'success')))
    const outcome = unsent.length > 0 ? 'degraded' : 'success'
    view.outcome(outcome)
    return { ...watch, unsent, outcome }
  })
}

/** Sends the messages of one channel in order, because later messages refer to earlier ones. Stops if the channel does not respond. */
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
      const { lacking } = await sendMessage.executeWithOptions({ summary: `${channel}: ${title}`.slice(0, 100) }, [message])
      delivered[channel] = state
      return lacking
    })
    unsent.push(...failures)
    // A rejected message does not block the following messages.
    isAnswering = failures.every(({ code }) => code === undefined || code === 'MESSAGE_REFUSED')
  }
  return unsent
}

const sendHeartbeatPing = (signal: BackupPing['signal']): Promise<DeliveryFailure[]> =>
  tryDelivery('heartbeat', signal, async () => {
    await ping.executeWithOptions({ summary: `heartbeat: ${signal}` }, [{ signal }])
    return undefined
  })

function sendSourcePing(watch: NotifyState, { source, signal, state }: BackupPing): Promise<DeliveryFailure[]> {
  return tryDelivery(`ping of ${source}`, signal, async () => {
    await ping.executeWithOptions({ summary: `${source}: ${signal}` }, [{ source, signal }])
    watch.pinged[source] = state
    return undefined
  })
}

/** Runs one delivery. Returns its problem as a list with one entry, or an empty list on success. */
async function tryDelivery(to: string, about: string, act: () => Promise<string | undefined>): Promise<DeliveryFailure[]> {
  try {
    const lacking = await act()
    return lacking === undefined ? [] : [{ to, about, why: lacking }]
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = unwrapFailure(error)
    return [{ to, about, why: message, code }]
  }
}
