/** Tests the configured age recipients and identity with an encryption round trip. */
import { run } from '../../process/run.ts'

const SAMPLE = 'ten bytes.'

/**
 * Encrypts a short sample for all recipients together, and decrypts it if an identity file is given.
 *
 * @throws PROCESS_FAILED with the message from age if either step fails.
 */
export async function checkAgeKeys(recipients: readonly string[], identityFile?: string): Promise<void> {
  const args = ['-e', '-a', ...recipients.flatMap((recipient) => ['-r', recipient])]
  const { stdout } = await run({ program: 'age', args, stdin: SAMPLE })
  if (identityFile !== undefined) await run({ program: 'age', args: ['-d', '-i', identityFile], stdin: stdout })
}
