/** Implements `notify --test`, which sends a test message through each notification channel. */
import { loadConfig } from '../../config/load.ts'
import { EXIT } from '../../core/errors.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import type { CommandContext } from '../context.ts'

/** Registers `notify`. */
export function addNotifyCommand(program: CliCommand): void {
  program
    .command('notify')
    .description('send a test message through each notification channel, from this machine')
    .requiredOption('--test', 'required, because the worker sends all other messages')
    .option('--channel <name>', 'test only this channel')
    .handle(testChannels)
}

async function testChannels({ options, output }: CommandContext, values: { channel?: string }): Promise<number> {
  const config = await loadConfig(options.config)
  const { sendTestMessages } = await import('../../notify/test-message.ts')
  const results = await sendTestMessages(config, values.channel)
  const ok = results.every((result) => result.ok)
  const lines = results.map(({ channel, ok, problem }) => (ok ? `sent    ${channel}` : `FAILED  ${channel}: ${problem}`))
  output.result({ ok, channels: results }, lines)
  return ok ? EXIT.ok : EXIT.degraded
}
