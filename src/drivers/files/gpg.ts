/**
 * Optional GPG encryption for backups of files. The data is encrypted with GPG first and then passes through the
 * repository's normal encryption, so only this driver needs to support GPG. Such artifacts are marked with
 * `inner: 'gpg'` and `innerRecipients`.
 */
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import type { ChunkWriter } from '../../repository/delta/chunk-writer.ts'
import type { BackupJob, RestoreJob } from '../../driver-kit/job.ts'
import { openPartWriter } from '../../driver-kit/part-writer.ts'
import type { FilesSourceConfig } from './config.ts'

type GpgConfig = NonNullable<FilesSourceConfig['gpg']>

export const gpgCommand = (gpg: GpgConfig | undefined, args: string[]): Command => ({
  program: 'gpg',
  args: ['--batch', '--no-tty', '--quiet', ...args],
  env: gpg?.home === undefined ? {} : { GNUPGHOME: gpg.home },
})

/**
 * Returns the commands that compress a stream and encrypt it with GPG. The configured recipient keys are used without a
 * trust check.
 */
function getEncryptCommands(gpg: GpgConfig): Command[] {
  const recipients = gpg.recipients.flatMap((recipient) => ['--recipient', recipient])
  return [
    { program: 'zstd', args: ['-q', '-3', '-c'] },
    gpgCommand(gpg, ['--trust-model', 'always', '--compress-algo', 'none', '--encrypt', ...recipients]),
  ]
}

export type StreamWriter = Pick<
  ChunkWriter,
  'write' | 'append' | 'cut' | 'endItem' | 'has' | 'reuse' | 'drain' | 'end' | 'abort'
>

/** Opens a stream that is stored whole, as one GPG message. A delta cannot copy from such a message. */
export function openEncryptedWriter(
  { sink, signal }: BackupJob<unknown>,
  gpg: GpgConfig,
  part: string,
  role: string,
): StreamWriter {
  const writer = openPartWriter(async (stdin) => {
    const chain = startChain(getEncryptCommands(gpg), { stdin, signal })
    try {
      const artifact = await sink.storeStream({ part: `${part}.zst.gpg`, role, required: true, stream: chain.stdout })
      return { ...artifact, inner: 'gpg', innerRecipients: gpg.recipients }
    } finally {
      await chain.stop()
    }
  })
  const pending: Buffer[] = []
  const append = (bytes: Buffer) => void pending.push(bytes)
  const drain = async () => {
    noteProgress()
    for (const bytes of pending.splice(0)) await writer.write(bytes)
  }
  const end = async () => {
    await drain()
    return [await writer.end()]
  }
  return {
    write: append,
    append,
    cut() {},
    endItem() {},
    has: () => false,
    reuse: () => 0,
    drain,
    end,
    abort: writer.abort,
  }
}

/**
 * Yields the content of an artifact, decrypting it if it is a GPG message. Throws KEY_MISSING if the keyring lacks the
 * secret key.
 */
export async function* readDecrypted(
  job: Omit<RestoreJob<FilesSourceConfig>, 'dir'>,
  artifact: Artifact,
): AsyncGenerator<Buffer> {
  const stdin = await job.artifacts.read(artifact)
  if (artifact['inner'] !== 'gpg') return yield* stdin
  try {
    const commands = [gpgCommand(job.config.gpg, ['--decrypt']), { program: 'zstd', args: ['-q', '-d', '-c'] }]
    yield* startChain(commands, { stdin, signal: job.signal }).stdout
  } catch (error) {
    if (!(error instanceof HoldfastError) || !/No secret key|decryption failed/.test(error.message)) throw error
    throw errors.keyMissing(
      `Cannot decrypt ${artifact.part}: the keyring has no secret key for ${artifact['innerRecipients'] ?? ''}`,
      {
        object: artifact.key,
        next: `import the secret key into the keyring of the worker's user, or set gpg.home to the folder that has it`,
        cause: error,
      },
    )
  }
}
