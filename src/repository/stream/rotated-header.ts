/** Replaces an artifact's age header with a header from a key rotation if the worker's identity cannot decrypt the original. */
import { Readable } from 'node:stream'
import { isIntegrityError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { takeHeader } from './age-header.ts'

/**
 * Finds the age headers that key rotations added for an artifact. Returns one loader function per rotation, newest first. A loader returns
 * undefined if its rotation has no header for the artifact.
 */
export type RotatedHeaderLookup = (artifact: Pick<Artifact, 'key'>) => Promise<readonly (() => Promise<string | undefined>)[]>

/** Matches the errors that age prints for an identity that is malformed or matches no recipient. */
export const WRONG_KEY_PATTERN =
  /no identity matched|unknown identity type|malformed secret key|failed to read ".*": error at line|age: error: reading "/

interface DecryptionOptions {
  identityFile: string
  signal?: AbortSignal
}

/**
 * Returns the encrypted stream with an age header that the identity can decrypt, using a header from a key rotation if necessary. If no
 * header matches, the original header is kept, so that age reports the error.
 */
export async function substituteDecryptableHeader(
  stream: Readable,
  rotatedHeaders: Awaited<ReturnType<RotatedHeaderLookup>>,
  { identityFile, signal }: DecryptionOptions,
): Promise<Readable> {
  if (rotatedHeaders.length === 0) return stream
  const chunks = (stream as AsyncIterable<Buffer>)[Symbol.asyncIterator]()
  const { header: own, rest } = await takeHeader(chunks)
  const canDecrypt = (header: Buffer) => canDecryptHeader(identityFile, header, signal)
  const rotated = own && !(await canDecrypt(own)) ? await findDecryptableHeader(rotatedHeaders, canDecrypt) : undefined
  const joined = Readable.from(prependChunks([rotated ?? own ?? Buffer.alloc(0), rest], chunks), { objectMode: false })
  // Consumers still receive errors. This handler keeps an error from crashing the worker after the consumer has stopped reading.
  joined.on('error', () => {})
  return joined
}

/**
 * Returns the first of `rotatedHeaders` that `canDecrypt` accepts. These are alternative age encryption headers, written by key rotations.
 * An error from a corrupt header is thrown only if no other header works, so that adding a corrupt header cannot block a restore.
 */
async function findDecryptableHeader(
  rotatedHeaders: Awaited<ReturnType<RotatedHeaderLookup>>,
  canDecrypt: (header: Buffer) => Promise<boolean>,
): Promise<Buffer | undefined> {
  let problem: unknown
  for (const read of rotatedHeaders) {
    try {
      const header = await read()
      if (header !== undefined && (await canDecrypt(Buffer.from(header)))) return Buffer.from(header)
    } catch (error) {
      if (!isIntegrityError(error)) throw error
      problem ??= error
    }
  }
  if (problem) throw problem
  return undefined
}

/**
 * Returns true if the private key in `identityFile` can decrypt the header of an age-encrypted file. Runs `age -d` on the header alone.
 * That always fails because the payload is missing, so the function checks whether the error message reports a wrong key.
 */
async function canDecryptHeader(identityFile: string, header: Buffer, signal: AbortSignal | undefined): Promise<boolean> {
  const { stderr } = await run({ program: 'age', args: ['-d', '-i', identityFile], stdin: header }, { accept: [0, 1], signal })
  return !WRONG_KEY_PATTERN.test(stderr)
}

async function* prependChunks(first: Buffer[], chunks: AsyncIterator<Buffer>): AsyncGenerator<Buffer> {
  yield* first.filter(({ length }) => length > 0)
  yield* { [Symbol.asyncIterator]: () => chunks }
}
