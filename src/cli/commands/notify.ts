/** Implements `notify --test`, which sends a test message through each notification channel. */
import type { Command } from 'commander'
import { loadConfig } from '../../config/load.ts'
import type { NotificationMessage } from '../../contract/notify.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import type { ActionWrapper } from '../build-program.ts'

/** Registers `notify`. */
export function addNotifyCommand(program: Command, action: ActionWrapper): void {
  program
    .command('notify')
    .description('send a test message through each channel, from this machine')
    .requiredOption('--test', 'required; the worker sends all other messages')
    .option('--channel <name>', 'use only this channel')
    .action(
      action(async ({ options, output }, o: { channel?: string }) => {
        const config = await loadConfig(options.config)
        const { send } = await import('../../notify/send.ts')
        const { channels } = config.notifications
        const results = await Promise.all(
          selectChannels(Object.keys(channels), o.channel).map(async (channel) => {
            const { type, audience } = channels[channel] ?? {}
            const message = createTestMessage(channel, audience === 'customers')
            const problem = await send(config, message)
              // Resolve the PagerDuty incident immediately, so that the test leaves no open incident.
              .then((warning) => (type === 'pagerduty' ? send(config, { ...message, event: 'ended' }) : warning))
              .catch(messageOf)
            return { channel, ok: problem === undefined, ...(problem !== undefined && { problem }) }
          }),
        )
        const lines = results.map(
          ({ channel, ok, problem }) => `${ok ? 'sent  ' : 'FAILED'}  ${channel}${problem === undefined ? '' : `: ${problem}`}`,
        )
        output.result({ ok: results.every(({ ok }) => ok), channels: results }, lines)
        return results.every(({ ok }) => ok) ? EXIT.ok : EXIT.degraded
      }),
    )
}

function selectChannels(all: readonly string[], wanted: string | undefined): string[] {
  if (all.length === 0)
    throw errors.notFound('No channel is configured', {
      object: 'notifications',
      next: 'add one to notifications.channels: docs/notifications.md',
    })
  if (wanted === undefined) return [...all]
  if (all.includes(wanted)) return [wanted]
  throw errors.notFound(`There is no channel "${wanted}"`, { object: wanted, next: `choose one of ${all.join(', ')}` })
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
    title: 'Test message of Holdfast',
    what: 'This is a test. Messages reach this channel.',
    ...(!customers && { meaning: 'Nothing happened, and there is nothing to do.' }),
    state: 'test',
    openedAt: at,
  }
}
