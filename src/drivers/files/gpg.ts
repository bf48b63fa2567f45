/**
 * Optional GPG encryption of the archive and index. It is applied inside the repository's own encryption, so other modules need no GPG
 * support.
 */
import type { Readable } from 'node:stream'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import { type Chain, startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import type { FilesSourceConfig } from './config.ts'

type Gpg = NonNullable<FilesSourceConfig['gpg']>

/** Fields that mark an artifact whose content is a GPG message. */
export interface InnerEncryption {
  inner: 'gpg'
  innerRecipients: string[]
}

const gpgCommand = ({ home }: Pick<Gpg, 'home'>, args: string[]): Command => ({
  program: 'gpg',
  args: ['--batch', '--no-tty', '--quiet', ...args],
  ...(home !== undefined && { env: { GNUPGHOME: home } }),
})

export const encryptCommand = (gpg: Gpg): Command =>
  gpgCommand(gpg, [
    // A configured recipient is trusted. GPG's compression is disabled, because zstd has already compressed the data.
    ...['--trust-model', 'always', '--compress-algo', 'none', '--encrypt'],
    ...gpg.recipients.flatMap((recipient) => ['--recipient', recipient]),
  ])

export const decryptCommand = (gpg: Pick<Gpg, 'home'>): Command => gpgCommand(gpg, ['--decrypt'])
export const listKeyCommand = (gpg: Gpg, recipient: string): Command => gpgCommand(gpg, ['--list-keys', '--', recipient])

/** Compresses and encrypts the stream if `gpg` is configured. Otherwise returns it unchanged. */
export function encryptIfConfigured(stream: Readable, gpg: Gpg | undefined, signal: AbortSignal): { stream: Readable; chain?: Chain } {
  if (!gpg) return { stream }
  const chain = startChain([{ program: 'zstd', args: ['-q', '-3', '-c'] }, encryptCommand(gpg)], { stdin: stream, signal })
  return { stream: chain.stdout, chain }
}

/** Returns the commands that decrypt and decompress an artifact, or an empty list if it is not GPG-encrypted. */
export const getDecryptCommands = (artifact: Artifact, gpg: Gpg | undefined): Command[] =>
  artifact['inner'] === 'gpg' ? [decryptCommand(gpg ?? {}), { program: 'zstd', args: ['-q', '-d', '-c'] }] : []

/** Converts a GPG decryption failure to KEY_MISSING. Returns other errors unchanged. */
export function toMissingKeyError(error: unknown, artifact: Artifact): unknown {
  if (!(error instanceof HoldfastError) || !/No secret key|decryption failed/.test(error.message)) return error
  const recipients = String(artifact['innerRecipients'] ?? '')
  return errors.keyMissing(`Cannot decrypt ${artifact.part}: the keyring has no secret key for ${recipients}`, {
    object: artifact.key,
    next: `import the secret key into the keyring of the worker's user, or set gpg.home to the folder that has it`,
    cause: error,
  })
}
