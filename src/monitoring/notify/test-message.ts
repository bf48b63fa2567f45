/** Sends test messages through the notification channels, from this machine. */
import type { Config } from '../../config/schema.ts'
import type { NotificationMessage } from '../../contract/notify.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { send } from './send.ts'

/**
 * Sends a test message through the requested channel, or through all channels, and returns the result of each.
 *
 * @throws NOT_FOUND if the channel is unknown, or none is configured.
 */
export function sendTestMessages(config: Config, requested?: string) {
  const { channels } = config.notifications
  return Promise.all(
    selectChannels(Object.keys(channels), requested).map(async (channel) => {
      const { type, audience } = channels[channel] ?? {}
      const message = createTestMessage(channel, audience === 'customers')
      const problem = await send(config, message)
        // Resolve the PagerDuty incident immediately, so that the test leaves no open incident.
        .then((warning) => (type === 'pagerduty' ? send(config, { ...message, event: 'ended' }) : warning))
        .catch(messageOf)
      return { channel, ok: problem === undefined, problem }
    }),
  )
}

function selectChannels(all: readonly string[], requested: string | undefined): string[] {
  if (all.length === 0)
    throw errors.notFound('No channel is configured', {
      object: 'notifications',
      next: 'add one to notifications.channels: docs/notifications.md',
    })
  if (requested === undefined) return [...all]
  if (all.includes(requested)) return [requested]
  throw errors.notFound(`There is no channel "${requested}"`, {
    object: requested,
    next: `choose one of ${all.join(', ')}`,
    details: { isUnknownName: true },
  })
}

function createTestMessage(channel: string, customers: boolean): NotificationMessage {
  const at = new Date().toISOString()
  return {
    channel,
    event: 'opened',
    first: true,
    id: 'test',
    key: `test-${Date.now().toString(36)}`,
    severity: 'P4',
    ...(customers && { customers }),
    title: 'Holdfast test message',
    summary: 'This is a test. Messages reach this channel.',
    ...(!customers && { impact: 'Nothing happened, and there is nothing to do.' }),
    state: 'test',
    openedAt: at,
  }
}
