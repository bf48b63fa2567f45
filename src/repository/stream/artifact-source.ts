/**
 * Reads artifacts from a repository: downloads them, checks their digest, and pipes them through age and zstd to a
 * consumer.
 */
import { constants } from 'node:fs'
import { access, rename, rm } from 'node:fs/promises'
import { Readable } from 'node:stream'
import { errors, HoldfastError, messageOf, hasErrorCode } from '../../core/errors.ts'
import type { Artifact, StoredObject } from '../../core/records/schemas.ts'
import { type Chain, startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import type { Exit } from '../../util/process/launch.ts'
import { describeExit } from '../../util/process/output.ts'
import { type ByteRange, readContent } from '../delta/instructions.ts'
import type { StoreReader } from '../stores/store.ts'
import { downloadArtifact, requireStoredObject, type DownloadOptions } from './download.ts'
import { type RotatedHeaderLookup, substituteDecryptableHeader, WRONG_KEY_PATTERN } from './key-rotation.ts'

/**
 * Downloads, decrypts and decompresses artifacts, and rebuilds deltas from their bases. A read fails at its end if the
 * BLAKE3 does not match.
 */
export interface ArtifactSource {
  /**
   * Pipes the artifact's content to a command's stdin. Resolves after all programs have exited with 0 and the digest
   * has matched.
   */
  feed(artifact: Artifact, into: Command): Promise<void>
  /** Writes the artifact's decrypted and decompressed content to a new file. */
  toFile(artifact: Artifact, path: string): Promise<void>
  /** Streams the content. With `ranges`, streams only those bytes; see `readContent`. */
  read(artifact: Artifact, ranges?: readonly ByteRange[]): Promise<Readable>
  /**
   * Writes the decrypted and decompressed bytes of one object to an open file or pipe, without passing them through
   * this process. Does not rebuild a delta. After an error, the output may be incomplete.
   */
  decodeInto(object: StoredObject, fd: number, signal?: AbortSignal): Promise<void>
}

/**
 * Number of artifacts of one recovery point to download at the same time. Each download uses a few MB of memory and two
 * programs.
 */
export const DOWNLOAD_CONCURRENCY = 4

/** The store and decryption settings for reading artifacts. */
export interface ArtifactSourceOptions extends DownloadOptions {
  store: StoreReader
  /** Path of the age identity file. Required for encrypted artifacts. */
  identityFile?: string
  /**
   * Finds the age encryption headers that key rotations added for an artifact. Without this function, an artifact can
   * be decrypted only with its original keys.
   */
  findHeaders?: RotatedHeaderLookup
}

/**
 * Creates a reader that passes the plaintext of an artifact to a command, a file or a stream. Its methods throw
 * INTEGRITY, KEY_WRONG, KEY_MISSING or a store error.
 */
export function createArtifactSource(options: ArtifactSourceOptions): ArtifactSource {
  return {
    async feed(artifact, into) {
      await pipeToCommands(options, artifact, [into])
    },
    async toFile(artifact, path) {
      // Write to a temporary name, so that `path` never contains a partial file.
      const partial = `${path}.partial`
      try {
        await pipeToCommands(options, artifact, [
          { program: 'dd', args: [`of=${partial}`, 'bs=1M', 'iflag=fullblock', 'status=none'] },
        ])
        await rename(partial, path)
      } finally {
        await rm(partial, { force: true })
      }
    },
    read: async (artifact, ranges) =>
      Readable.from(await startContentPipeline(options, artifact, [], ranges), { objectMode: false }),
    async decodeInto(object, fd, cancelled) {
      const signal = AbortSignal.any([options.signal ?? [], cancelled ?? []].flat())
      const isPlain = object.compression === 'none' && object.encryption === 'none'
      const into = isPlain ? [{ program: 'cat', args: [] }] : []
      await Array.fromAsync(await startReadPipeline({ ...options, signal }, object, into, fd))
    },
  }
}

/**
 * Pipes the decrypted and decompressed artifact through the commands `into`. Returns the last command's output as text,
 * truncated to 64 stream chunks to limit memory use.
 */
async function pipeToCommands(options: ArtifactSourceOptions, artifact: Artifact, into: Command[]): Promise<string> {
  const output: Buffer[] = []
  for await (const chunk of await startContentPipeline(options, artifact, into))
    if (output.length < 64) output.push(chunk)
  return Buffer.concat(output).toString('utf8')
}

/**
 * Pipes the content of an artifact through the commands `into`, and returns their output. Only deltas and ranges pass
 * through this process.
 */
async function startContentPipeline(
  options: ArtifactSourceOptions,
  artifact: Artifact,
  into: Command[],
  ranges?: readonly ByteRange[],
) {
  if (!artifact.bases && !ranges) return startReadPipeline(options, artifact, into)
  // Report a missing key at once, as for any other artifact.
  await buildDecodeCommands(options, artifact)
  const content = readContent(artifact, (object) => startReadPipeline(options, object, []), ranges)
  if (into.length === 0) return content
  return (async function* (): AsyncGenerator<Buffer> {
    const chain = startChain(into, { stdin: Readable.from(content, { objectMode: false }), signal: options.signal })
    try {
      yield* chain.stdout
    } catch (error) {
      if (!hasErrorCode(error, 'PROCESS_FAILED')) throw error
      throw error.cause instanceof HoldfastError ? error.cause : classifyStageErrors(artifact, error)
    } finally {
      await chain.stop()
    }
  })()
}

/**
 * Downloads an object and pipes it through decryption, decompression and the commands `into`. Returns the output of the
 * last program.
 */
async function startReadPipeline(
  options: ArtifactSourceOptions,
  artifact: StoredObject,
  into: Command[],
  stdoutFd?: number,
): Promise<AsyncIterable<Buffer>> {
  const stages = [...(await buildDecodeCommands(options, artifact)), ...into]
  await requireStoredObject(options.store, artifact)
  const source = downloadArtifact(options.store, artifact, options)

  async function* readOutput(chain?: Chain): AsyncGenerator<Buffer> {
    try {
      yield* (chain?.stdout ?? source.stream) as AsyncIterable<Buffer>
      await chain?.done
    } catch (error) {
      throw source.problem() ?? (await diagnoseFailure(options, artifact, error))
    } finally {
      source.stream.destroy()
      await chain?.stop()
    }
  }

  if (stages.length === 0) return readOutput()
  try {
    const { identityFile, findHeaders, signal } = options
    const stdin =
      artifact.encryption === 'age' && identityFile && findHeaders
        ? await substituteDecryptableHeader(source.stream, await findHeaders(artifact), { identityFile, signal })
        : source.stream
    return readOutput(startChain(stages, { stdin, signal, stdoutFd }))
  } catch (error) {
    source.stream.destroy()
    throw error
  }
}

async function buildDecodeCommands(
  { identityFile }: ArtifactSourceOptions,
  artifact: StoredObject,
): Promise<Command[]> {
  const zstd: Command[] = artifact.compression === 'zstd' ? [{ program: 'zstd', args: ['-q', '-d', '-c'] }] : []
  if (artifact.encryption === 'none') return zstd
  if (!identityFile)
    throw errors.keyMissing(`Cannot decrypt ${artifact.key}: no age identity is configured`, { object: artifact.key })
  await access(identityFile, constants.R_OK).catch((error: unknown) => {
    throw errors.keyMissing(`Cannot read the age identity ${identityFile}: ${messageOf(error)}`, {
      object: identityFile,
      cause: error,
    })
  })
  return [{ program: 'age', args: ['-d', '-i', identityFile] }, ...zstd]
}

/** Maximum size of an artifact that is downloaded again after a failed read, to check for corruption. */
const MAX_RECHECK_BYTES = 256 * 1024 * 1024

/**
 * Returns the root cause of a pipeline failure. Checks for corruption first, because corruption can also appear as a
 * wrong key or a bad dump.
 */
async function diagnoseFailure(
  options: ArtifactSourceOptions,
  artifact: StoredObject,
  error: unknown,
): Promise<unknown> {
  if (!hasErrorCode(error, 'PROCESS_FAILED')) return error
  if (error.cause instanceof HoldfastError) return error.cause
  const damage = artifact.storedBytes <= MAX_RECHECK_BYTES ? await findCorruption(options, artifact) : undefined
  return damage ?? classifyStageErrors(artifact, error)
}

async function findCorruption(options: ArtifactSourceOptions, artifact: StoredObject): Promise<unknown> {
  const download = downloadArtifact(options.store, artifact, { signal: options.signal })
  try {
    for await (const chunk of download.stream) void chunk
    return undefined
  } catch (error) {
    return error
  }
}

interface StageExit {
  command: string
  exit: Exit
  stderr: string
}

/**
 * Matches the error that a program prints if the next program in the pipeline has exited. Node's pipes are sockets, so
 * the error may be "connection reset".
 */
const BROKEN_PIPE = /broken pipe|connection reset/i
/**
 * Matches the error of age for a corrupt payload. age prints this error only after decrypting the header, so the key is
 * not the cause.
 */
const DAMAGED_PAYLOAD = /failed to decrypt and authenticate payload/

/**
 * Converts the error messages of age, zstd and dd to a specific Holdfast error. All programs of the pipeline are
 * inspected, because one failure makes the adjacent programs fail too, in arbitrary order.
 */
function classifyStageErrors(artifact: StoredObject, error: HoldfastError): HoldfastError {
  const stages = (error.details['stages'] ?? []) as StageExit[]
  const allStderr = stages.map(({ stderr }) => stderr).join('\n')
  const context = { object: artifact.key, cause: error }
  if (WRONG_KEY_PATTERN.test(allStderr))
    return errors.keyWrong(`Cannot decrypt ${artifact.key} with this age identity`, context)
  if (/No space left on device/.test(allStderr))
    return errors.spaceShort(`the disk is full: ${artifact.key} could not be written`, context)
  const decodeStages = stages.filter(({ command }) => /^(age|zstd) -/.test(command))
  // A process that was killed from outside does not indicate corruption.
  if (decodeStages.some(({ exit: { signal } }) => signal && signal !== 'SIGPIPE' && signal !== 'SIGTERM')) return error
  const broken = decodeStages.find(isPrimaryFailure)
  if (!broken) return attributeToFailedStage(stages, error)
  const details = { isDamaged: DAMAGED_PAYLOAD.test(broken.stderr) }
  return errors.integrity(`Cannot decrypt or unpack ${artifact.key}: ${broken.stderr}`, { ...context, details })
}

function isPrimaryFailure({ exit, stderr }: StageExit): boolean {
  return (exit.code ?? 0) > 0 && !BROKEN_PIPE.test(stderr)
}

/** Returns an error that names the last program in the pipeline that failed for a reason other than a broken pipe. */
function attributeToFailedStage(stages: StageExit[], error: HoldfastError): HoldfastError {
  const culprit = stages.findLast(isPrimaryFailure)
  if (!culprit) return error
  const { command, exit, stderr } = culprit
  return errors.processFailed(`${command} ${describeExit(exit)}${stderr ? `: ${stderr}` : ''}`, {
    object: command.split(' ')[0] ?? command,
    cause: error,
    details: { ...error.details, command, stderr, exitCode: exit.code },
  })
}

/**
 * Default size limit for reading an artifact completely in a decryption check. A read of this size takes only seconds.
 */
const DEFAULT_FULL_READ_BYTES = 64 * 1024 * 1024

interface DecryptionCheckOptions extends ArtifactSourceOptions {
  /**
   * Size limit in stored bytes. The decryption check reads artifacts up to this size completely, and only the beginning
   * of larger artifacts. Defaults to 64 MiB.
   */
  wholeUpTo?: number
}

/**
 * Checks that the configured private key can decrypt an object. To keep the check fast, reads only the beginning of a
 * large object, and never the bases of a delta.
 *
 * @returns How much of the artifact was read.
 * @throws KEY_WRONG, KEY_MISSING, INTEGRITY or a store error.
 */
export async function checkDecryptable(
  object: StoredObject,
  { wholeUpTo = DEFAULT_FULL_READ_BYTES, ...options }: DecryptionCheckOptions,
): Promise<'whole' | 'beginning'> {
  const isWhole = object.storedBytes <= wholeUpTo
  // The first chunk shows that the key is correct, and age has authenticated it. A verification checks the rest.
  for await (const _ of await startReadPipeline(options, object, isWhole ? [{ program: 'wc', args: ['-c'] }] : []))
    if (!isWhole) break
  return isWhole ? 'whole' : 'beginning'
}

/**
 * Downloads, decrypts and decompresses a whole artifact and discards the output, for a verification at depth `read`.
 *
 * @returns The stored and uncompressed sizes in bytes.
 * @throws INTEGRITY, KEY_WRONG, KEY_MISSING or a store error.
 */
export async function readAndDiscardArtifact(
  store: StoreReader,
  artifact: Artifact,
  options: Omit<ArtifactSourceOptions, 'store'>,
) {
  const output = await pipeToCommands({ ...options, store }, artifact, [{ program: 'wc', args: ['-c'] }])
  return { storedBytes: artifact.storedBytes, plainBytes: Number(output) }
}
