/** Sends the messages of a drill through the notification channels. */
import { workflowInfo } from '@temporalio/workflow'
import type { ResolvedDrill } from '../../activities/drills/resolve-drill.ts'
import type { IncidentText } from '../../src/contract/notify.ts'
import { controlWith } from '../lib/activity-options.ts'
import { tolerate } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'

const { sendMessage } = controlWith({
  startToCloseTimeout: '15s',
  scheduleToCloseTimeout: '2m',
  retry: { initialInterval: '2s', backoffCoefficient: 2, maximumAttempts: 6 },
})

/**
 * Sends one message of a drill to its channels and to `moreChannels`, and returns the channels that accepted it. A
 * failed delivery adds a warning to the run.
 */
export type Announce = (
  text: Pick<IncidentText, 'summary' | 'impact' | 'commands'>,
  moreChannels?: string[],
) => Promise<string[]>

/**
 * Creates the function that sends the messages of a drill. All messages have the same title and key, so that they form
 * one thread.
 */
export function createAnnouncer(run: Run, title: string, drill: Pick<ResolvedDrill, 'channels' | 'pageUrl'>): Announce {
  const { workflowId, runId } = workflowInfo()
  const counts = new Map<string, number>()
  return async (text, moreChannels = []) => {
    const link = drill.pageUrl && `${drill.pageUrl.replace(/\/$/, '')}/runs/${encodeURIComponent(workflowId)}`
    const thread = { id: workflowId, key: runId, severity: 'P3', event: 'announced', title, link } as const
    const deliveries = [...new Set([...drill.channels, ...moreChannels])].map((channel) => {
      const count = (counts.get(channel) ?? 0) + 1
      counts.set(channel, count)
      const message = {
        ...thread,
        ...text,
        channel,
        first: count === 1,
        state: String(count),
        openedAt: new Date().toISOString(),
      }
      const warn = (problem: string) => run.warn('step-failed', `a message to ${channel} was not delivered: ${problem}`)
      return sendMessage(message, channel).then(
        ({ problem }) => {
          if (problem !== undefined) warn(problem)
          return [channel]
        },
        tolerate(({ reason }) => {
          warn(reason)
          return []
        }),
      )
    })
    return (await Promise.all(deliveries)).flat()
  }
}
