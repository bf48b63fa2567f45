/** Implements `notify --test`, which sends a test message through each notification channel. */
import { loadConfig } from '../../config/load.ts'
import type { NotificationMessage } from '../../contract/notify.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import type { CommandContext } from '../context.ts'

/** Registers `notify`. */
export function addNotifyCommand(program: CliCommand): void {
  program
    .command('notify')
    .description('send a test message through each notification channel, from this machine')
    .requiredOption('--test', 'required, because the worker sends all other messages')
    .option('--channel <name>', 'test only this channel')
    .handle(sendTestMessages)
}

async function sendTestMessages({ options, output }: CommandContext, values: { channel?: string }): Promise<number> {
  const config = await loadConfig(options.config)
  const { send } = await import('../../notify/send.ts')
  const { channels } = config.notifications
  const results = await Promise.all(
    selectChannels(Object.keys(channels), values.channel).map(async (channel) => {
      const { type, audience } = channels[channel] ?? {}
      const message = createTestMessage(channel, audience === 'customers')
      const problem = await send(config, message)
        // Resolve the PagerDuty incident immediately, so that the test leaves no open incident.
        .then((warning) => (type === 'pagerduty' ? send(config, { ...message, event: 'ended' }) : warning))
        .catch(messageOf)
      return { channel, ok: problem === undefined, problem }
    }),
  )
  const ok = results.every((result) => result.ok)
  const lines = results.map(({ channel, ok, problem }) => (ok ? `sent    ${channel}` : `FAILED  ${channel}: ${problem}`))
  output.result({ ok, channels: results }, lines)
  return ok ? EXIT.ok : EXIT.degraded
}

function selectChannels(all: readonly string[], requested: string | undefined): string[] {
  if (all.length === 0)
    throw errors.notFound('No channel is configured', {
      object: 'notifications',
      next: 'add one to notifications.channels: docs/notifications.md',
    })
  if (requested === undefined) return [...all]
  if (all.includes(requested)) return [requested]
  throw errors.notFound(`There is no channel "${requested}"`, { object: requested, next: `choose one of ${all.join(', ')}` })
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
