/** Implements `doctor --notify`, which sends a test message through each notification channel. */
import { loadConfig } from '../../config/load.ts'
import { EXIT } from '../../core/errors.ts'
import type { CommandContext } from '../context.ts'

/** Tests one channel or all channels from this machine, and returns the exit code. */
export async function testChannels({ options, output }: CommandContext, channel?: string): Promise<number> {
  const config = await loadConfig(options.config)
  const { sendTestMessages } = await import('../../monitoring/notify/test-message.ts')
  const results = await sendTestMessages(config, channel)
  const ok = results.every((result) => result.ok)
  const lines = results.map(({ channel, ok, problem }) =>
    ok ? `sent    ${channel}` : `FAILED  ${channel}: ${problem}`,
  )
  output.result({ ok, channels: results }, lines)
  return ok ? EXIT.ok : EXIT.degraded
}
