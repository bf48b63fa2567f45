/**
 * Optional GPG encryption for backups of files. The data is encrypted with GPG first and then passes through the repository's normal
 * encryption, so only this driver needs to support GPG. Such artifacts are marked with `inner: 'gpg'` and `innerRecipients`.
 */
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import { startChain } from '../../process/pipeline.ts'
import type { Command } from '../../process/command.ts'
import type { RestoreJob } from '../job.ts'
import type { FilesSourceConfig } from './config.ts'

type GpgConfig = NonNullable<FilesSourceConfig['gpg']>

export const gpgCommand = (gpg: GpgConfig | undefined, args: string[]): Command => ({
  program: 'gpg',
  args: ['--batch', '--no-tty', '--quiet', ...args],
  env: gpg?.home === undefined ? {} : { GNUPGHOME: gpg.home },
})

/** Returns the commands that compress a stream and encrypt it with GPG. The configured recipient keys are used without a trust check. */
export function getEncryptCommands(gpg: GpgConfig): Command[] {
  const recipients = gpg.recipients.flatMap((recipient) => ['--recipient', recipient])
  return [
    { program: 'zstd', args: ['-q', '-3', '-c'] },
    gpgCommand(gpg, ['--trust-model', 'always', '--compress-algo', 'none', '--encrypt', ...recipients]),
  ]
}

/** Yields the content of an artifact, decrypting it if it is a GPG message. Throws KEY_MISSING if the keyring lacks the secret key. */
export async function* readDecrypted(job: Omit<RestoreJob<FilesSourceConfig>, 'dir'>, artifact: Artifact): AsyncGenerator<Buffer> {
  const stdin = await job.artifacts.read(artifact)
  if (artifact['inner'] !== 'gpg') return yield* stdin
  try {
    const commands = [gpgCommand(job.config.gpg, ['--decrypt']), { program: 'zstd', args: ['-q', '-d', '-c'] }]
    yield* startChain(commands, { stdin, signal: job.signal }).stdout
  } catch (error) {
    if (!(error instanceof HoldfastError) || !/No secret key|decryption failed/.test(error.message)) throw error
    throw errors.keyMissing(`Cannot decrypt ${artifact.part}: the keyring has no secret key for ${artifact['innerRecipients'] ?? ''}`, {
      object: artifact.key,
      next: `import the secret key into the keyring of the worker's user, or set gpg.home to the folder that has it`,
      cause: error,
    })
  }
}
