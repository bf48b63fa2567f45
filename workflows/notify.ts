/** The workflow that sends notifications about incidents. A schedule starts it every minute. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { NotifyActivities } from '../activities/notify.ts'
import type { NotifyInput } from '../src/contract/inputs.ts'
import type { Message, Ping, Unsent, Watch } from '../src/contract/notify.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput, partsOf } from './lib/failure.ts'
import { control } from './lib/options.ts'
import { createView, reporting } from './lib/view.ts'

const { lookForIncidents } = proxyActivities<NotifyActivities>(control)
/** The timeouts keep a run under a minute. The next run retries undelivered messages. */
const { sendMessage, ping } = proxyActivities<NotifyActivities>({
  ...control,
  startToCloseTimeout: '15s',
  scheduleToCloseTimeout: '40s',
  retry: { initialInterval: '2s', backoffCoefficient: 2, maximumAttempts: 3 },
})
/** Time budget per channel. The next run sends the remaining messages, and cannot start before this run ends. */
const SENDING_MS = 30_000

/** Sends the messages and pings that are due. The result is the state from which the next run continues. */
export async function notify(given: NotifyInput): Promise<WorkflowResult<'notify'>> {
  parseInput('notify', given)
  const view = createView({ kind: 'notify' })
  return reporting(view, async () => {
    const before = (workflowInfo().lastResult as Watch | undefined) ?? null
    const { watch, messages, pings, heartbeat } = await lookForIncidents(before)
    const byChannel = [...Map.groupBy(messages, ({ channel }) => channel)]
    const unsent = (await Promise.all([...byChannel.map(([, own]) => tell(watch, own)), ...pings.map((one) => pingFor(watch, one))])).flat()
    for (const { to, about, why } of unsent) view.step(`${to}: ${about}`, 'failed', why)
    // The heartbeat reports undelivered messages, so that an external monitor notices when notifications fail.
    if (heartbeat) unsent.push(...(await beat(unsent.length > 0 ? 'fail' : 'success')))
    const outcome = unsent.length > 0 ? 'degraded' : 'success'
    view.outcome(outcome)
    return { ...watch, unsent, outcome }
  })
}

/** Sends the messages of one channel in order, because later messages refer to earlier ones. Stops if the channel does not respond. */
async function tell(watch: Watch, messages: readonly Message[]): Promise<Unsent[]> {
  const started = Date.now()
  const unsent: Unsent[] = []
  let isAnswering = true
  for (const message of messages) {
    const { channel, key, title, state } = message
    const told = watch.threads.find((thread) => thread.key === key)?.told ?? {}
    // Marks the message as pending, so that it is sent even if the incident ends before the delivery succeeds.
    told[channel] ??= ''
    if (!isAnswering || Date.now() - started > SENDING_MS) continue
    const failures = await attempt(channel, title, async () => {
      const { lacking } = await sendMessage.executeWithOptions({ summary: `${channel}: ${title}`.slice(0, 100) }, [message])
      told[channel] = state
      return lacking
    })
    unsent.push(...failures)
    // A rejected message does not block the following messages.
    isAnswering = failures.every(({ code }) => code === undefined || code === 'MESSAGE_REFUSED')
  }
  return unsent
}

const beat = (signal: Ping['signal']): Promise<Unsent[]> =>
  attempt('heartbeat', signal, async () => {
    await ping.executeWithOptions({ summary: `heartbeat: ${signal}` }, [{ signal }])
    return undefined
  })

function pingFor(watch: Watch, { source, signal, state }: Ping): Promise<Unsent[]> {
  return attempt(`ping of ${source}`, signal, async () => {
    await ping.executeWithOptions({ summary: `${source}: ${signal}` }, [{ source, signal }])
    watch.pinged[source] = state
    return undefined
  })
}

/** Runs one delivery. Returns its problem as a list with one entry, or an empty list on success. */
async function attempt(to: string, about: string, act: () => Promise<string | undefined>): Promise<Unsent[]> {
  try {
    const lacking = await act()
    return lacking === undefined ? [] : [{ to, about, why: lacking }]
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = partsOf(error)
    return [{ to, about, why: message, code }]
  }
}
