/** Writes artifacts to a repository: pipes the data through zstd and age using kernel pipes, and uploads the output. */
import { addAbortSignal, Readable } from 'node:stream'
import { blake3, Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import type { Progress } from '../../core/progress.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import type { Attachment } from '../delta/chunk-index.ts'
import { ChunkWriter, type Deltas } from '../delta/chunk-writer.ts'
import type { ChunkedPart } from '../delta/segment-uploader.ts'
import { type ImmutableFile, storeImmutableFile } from '../delta/whole-file.ts'
import type { Store } from '../stores/store.ts'
import { progressWatchdog } from '../../util/concurrency/watchdog.ts'
import { type BandwidthLimiter, uploadStream } from './multipart-upload.ts'
import { run } from '../../util/process/run.ts'

/**
 * Stores each part of a backup, such as a dump or a file archive, as one compressed and encrypted object (an artifact).
 */
export interface ArtifactSink {
  /**
   * Stores the output of a pipeline of programs, but only if all programs exit with 0. `onStderr` receives their stderr
   * even on success.
   */
  store(part: PartDescription & { stages: Command[]; onStderr?(text: string): void }): Promise<Artifact>
  /**
   * Compresses and stores a local file. The result has no digest of the uncompressed content, because only zstd reads
   * the file.
   */
  storeFile(part: PartDescription & { file: string }): Promise<Artifact>
  /** Stores a stream and records its content digest. If the stream fails, nothing is stored. */
  storeStream(part: PartDescription & { stream: Readable }): Promise<Artifact>
  storeBytes(part: PartDescription & { bytes: Buffer }): Promise<Artifact>
  /** Like `storeStream`, but a delta backup stores only the chunks that its chain lacks. */
  storeChunked(part: Omit<ChunkedPart, 'segmentBytes' | 'hasOnlyChunks'> & { stream: Readable }): Promise<Artifact>
  /**
   * Like `storeChunked`, for a driver that chooses the chunk boundaries, reuses items or splits the stream into several
   * artifacts.
   */
  openChunked(part: ChunkedPart): ChunkWriter
  /**
   * Stores a file that is never modified, and records its content digest. A delta backup reuses the whole file or
   * nothing of it.
   */
  storeImmutable(part: ImmutableFile): Promise<Artifact>
  /**
   * Stores the chunk index of a backup with these artifacts. Returns undefined if this backup builds no index, or it is
   * empty.
   */
  storeChunkIndex(artifacts: readonly Artifact[], part?: string): Promise<Artifact | undefined>
  /**
   * For a retry that keeps artifacts of an earlier attempt: adds the index that was stored for them with
   * `storeChunkIndex`.
   */
  resumeChunkIndex(partial: Artifact): Promise<void>
  /**
   * Identifies the chain if this backup is a delta. A retry may keep artifacts of an earlier attempt only if it has the
   * same value.
   */
  readonly baseKey?: string
  /**
   * Data that a driver keeps in the chunk index. `read` returns the data of each backup of this delta's chain, oldest
   * first; for a full backup, of the newest chain. `write` is absent if no backup will build on this one. Absent if the
   * backup neither builds nor uses an index.
   */
  readonly attachment?: { read(): Promise<Attachment[]>; write?(bytes: Buffer): void }
}

interface SinkOptions {
  store: Store
  /** The key prefix of the artifacts: `holdfast/v1/<source>/<id>/data/`. */
  prefix: string
  /**
   * The activity's attempt number, from 1. Retries add it to their object keys, so that two attempts never write to the
   * same key.
   */
  attempt: number
  /** The age public keys to encrypt for. If the list is empty, the data is not encrypted. */
  recipients: readonly string[]
  compressionLevel?: number
  signal?: AbortSignal
  onProgress?(progress: Progress): void
  /** The bandwidth limiter that all uploads to this repository share. */
  bandwidth?: BandwidthLimiter
  /** Overrides the size of the first upload part, in bytes. */
  firstPartBytes?: number
  /** Without this option, chunked streams are stored whole and are not indexed. */
  deltas?: Deltas
}

/** The default level of zstd. */
const DEFAULT_LEVEL = 3

type PartDescription = Pick<Artifact, 'part' | 'role' | 'required'>
interface StoreRequest extends PartDescription, Partial<Pick<Artifact, 'compression' | 'encryption'>> {
  stages: Command[]
  stdin?: Readable
  file?: string
  isDelta?: boolean
  /** True if `stdin` is compressed already. */
  hasFrames?: boolean
  onInputWritten?(chunk: Buffer): void
  onStderr?(text: string): void
}

/**
 * Creates a writer that compresses, encrypts and uploads each part of a backup below `options.prefix`. A part becomes
 * visible in the repository only if all programs in its pipeline succeed.
 */
export function createArtifactSink(options: SinkOptions): ArtifactSink {
  const store = (request: StoreRequest) => storeObject(options, request)
  const openChunked = (chunked: ChunkedPart) =>
    new ChunkWriter(
      chunked,
      ({ stream, isCompressed, ...object }) => {
        const { role, required } = chunked
        return store({
          ...object,
          role,
          required,
          stages: [],
          stdin: stream,
          compression: isCompressed ? 'zstd' : 'none',
        })
      },
      options.deltas,
      options.compressionLevel ?? DEFAULT_LEVEL,
    )

  return {
    store,
    openChunked,
    async storeChunked({ stream, ...part }) {
      const writer = openChunked({ ...part, hasOnlyChunks: true })
      try {
        for await (const chunk of addAbortSignal(
          options.signal ?? new AbortController().signal,
          stream,
        ) as AsyncIterable<Buffer>) {
          writer.write(chunk)
          await writer.drain()
        }
        return (await writer.end())[0] as Artifact
      } catch (error) {
        await writer.abort(error)
        if (error instanceof HoldfastError) throw error
        const fail = options.signal?.aborted ? errors.cancelled : errors.processFailed
        throw fail(`Cannot read ${part.part}: ${messageOf(error)}`, { object: part.part, cause: error })
      }
    },
    baseKey: options.deltas?.chain?.baseKey,
    attachment: options.deltas && openAttachment(options.deltas),
    async resumeChunkIndex(partial) {
      await options.deltas?.builder?.resume(options.store, partial, options.signal)
    },
    async storeChunkIndex(artifacts, name = 'chunk-index') {
      const encoded = options.deltas?.builder?.encode(artifacts)
      const part = { part: name, role: 'chunk-index', required: false }
      return (
        encoded &&
        store({ ...part, stages: [], stdin: Readable.from(encoded), compression: 'none', encryption: 'none' })
      )
    },
    storeImmutable: (part) =>
      storeImmutableFile(part, options, (isCompressed) =>
        store(
          isCompressed
            ? { ...part, stages: [] }
            : { ...part, stages: [{ program: 'cat', args: ['--', part.file] }], compression: 'none' },
        ),
      ),
    storeFile: (part) => store({ ...part, stages: [] }),
    async storeStream({ stream, ...part }) {
      const hasher = new Blake3Hasher()
      let plainBytes = 0
      let inputError: unknown
      async function* measure(): AsyncGenerator<Buffer> {
        const watchdog = progressWatchdog()
        try {
          for await (const chunk of stream as AsyncIterable<Buffer>) {
            watchdog?.noteProgress()
            plainBytes += chunk.length
            hasher.update(chunk)
            yield chunk
          }
        } catch (error) {
          inputError = error
          throw error
        }
      }
      const stdin = Readable.from(measure(), { objectMode: false })
      const artifact = await store({ ...part, stages: [], stdin }).catch((error: unknown) => {
        // If the input stream failed, its error is the root cause of the programs' errors.
        throw inputError instanceof HoldfastError ? inputError : error
      })
      return { ...artifact, plainBytes, contentBlake3: hasher.digest('hex') }
    },
    async storeBytes({ bytes, ...part }) {
      const artifact = await store({ ...part, stages: [{ program: 'cat', args: [], stdin: bytes }] })
      return { ...artifact, plainBytes: bytes.length, contentBlake3: blake3(bytes).toString('hex') }
    },
  }
}

const openAttachment = ({ chain, builder, readPreviousAttachments }: Deltas): ArtifactSink['attachment'] => ({
  read: async () => chain?.attachments ?? readPreviousAttachments?.() ?? [],
  write: builder && ((attachment) => void Object.assign(builder, { attachment })),
})

async function storeObject(options: SinkOptions, request: StoreRequest): Promise<Artifact> {
  const { part, role, required, stages, stdin, file, isDelta, hasFrames, onStderr, onInputWritten } = request
  const { compression = 'zstd', encryption = options.recipients.length > 0 ? 'age' : 'none' } = request
  const suffixes = [
    options.attempt > 1 && options.attempt,
    isDelta && 'delta',
    compression === 'zstd' && 'zst',
    encryption === 'age' && 'age',
  ]
  const key = `${options.prefix}${[part, ...suffixes.filter(Boolean)].join('.')}`
  const { signal, bandwidth, firstPartBytes } = options
  const encoding = { compression: hasFrames ? 'none' : compression, encryption }
  const commands = [...stages, ...buildEncodeCommands(options, encoding, file)]
  const chain = commands.length > 0 ? startChain(commands, { signal, stdin, onInputWritten }) : undefined
  try {
    // The stream ends only after every program has exited with status 0, so a killed dump never completes an upload.
    const stored = await uploadStream(options.store, key, chain?.stdout ?? (stdin as Readable), {
      signal,
      bandwidth,
      firstPartBytes,
      onStored: (progress) => options.onProgress?.({ phase: part, ...progress }),
    })
    await chain?.done
    for (const { stderr } of chain?.ended().slice(0, stages.length) ?? []) if (stderr.trim() !== '') onStderr?.(stderr)
    return {
      key,
      role,
      part,
      required,
      storedBytes: stored.size,
      blake3: stored.blake3,
      compression,
      encryption,
      storeChecksum: { algorithm: 'crc32', value: stored.crc32 },
    }
  } catch (error) {
    await chain?.stop()
    throw error
  }
}

/**
 * Returns the zstd and age commands that compress and encrypt an artifact. zstd reads `file` if given, and otherwise
 * its standard input. zstd adds frame checksums by default.
 */
function buildEncodeCommands(
  { recipients, compressionLevel = DEFAULT_LEVEL }: SinkOptions,
  { compression, encryption }: Pick<Artifact, 'compression' | 'encryption'>,
  file?: string,
): Command[] {
  const zstd: Command = {
    program: 'zstd',
    args: ['-q', `-${compressionLevel}`, '-T1', '-c', ...(file ? ['-f', '--', file] : [])],
  }
  const age: Command = { program: 'age', args: ['-e', ...recipients.flatMap((recipient) => ['-r', recipient])] }
  return [...(compression === 'zstd' ? [zstd] : []), ...(encryption === 'age' ? [age] : [])]
}

/**
 * Encrypts a short sample for all recipients together, and decrypts it if an identity file is given.
 *
 * @throws PROCESS_FAILED with the message from age if either step fails.
 */
export async function checkAgeKeys(recipients: readonly string[], identityFile?: string): Promise<void> {
  const args = ['-e', '-a', ...recipients.flatMap((recipient) => ['-r', recipient])]
  const { stdout } = await run({ program: 'age', args, stdin: 'ten bytes.' })
  if (identityFile !== undefined) await run({ program: 'age', args: ['-d', '-i', identityFile], stdin: stdout })
}
