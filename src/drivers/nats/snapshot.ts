/**
 * Reads a JetStream snapshot as a byte stream with backpressure.
 *
 * The server sends more chunks only as earlier chunks are acknowledged, and aborts the snapshot after five seconds
 * without progress. To prevent that abort while the reader is stalled, this module acknowledges and buffers one chunk
 * every two seconds, up to 64 MiB.
 */
import { Readable } from 'node:stream'
import { createInbox, type Msg } from 'nats'
import { errors, type HoldfastError } from '../../core/errors.ts'
import {
  findStream,
  isOlder,
  type JetStream,
  parseApiResponse,
  type StreamConfig,
  type StreamInfo,
  type StreamState,
} from './client.ts'

/**
 * First NATS version that can snapshot in-memory streams, and whose snapshots exclude messages published after the
 * snapshot began.
 */
export const EXACT_SNAPSHOTS_VERSION = '2.15'
export const MEMORY_STREAMS_ADVICE = `update the server to ${EXACT_SNAPSHOTS_VERSION} or later, or exclude them`

/**
 * Returns the version of the NATS server that hosts the stream. In a cluster this may differ from the connected server,
 * so the version in the stream's metadata is preferred.
 */
export const getSnapshotVersion = (js: JetStream, { config }: StreamInfo): string =>
  config.metadata?.['_nats.ver'] ?? js.version

export const canSnapshot = (js: JetStream, info: StreamInfo): boolean =>
  info.config.storage !== 'memory' || !isOlder(getSnapshotVersion(js, info), EXACT_SNAPSHOTS_VERSION)

export interface StreamSnapshot {
  /**
   * The server's raw response to the snapshot request. It holds the stream's configuration and state, which are not in
   * the snapshot itself.
   */
  response: string
  config: StreamConfig
  state: StreamState
  /**
   * The bytes of the snapshot. The stream ends without an error only if the server signals that the snapshot is
   * complete.
   */
  stream: Readable
}

export interface StreamSnapshotOptions {
  /** Creation time of the stream, used to detect that it was deleted and recreated. */
  created: string
  withoutConsumers?: boolean
  /** Size in bytes of the chunks that the server sends. Only tests override the default. */
  chunkBytes?: number
  windowBytes?: number
  earlyAckIntervalMs?: number
  maxBufferedBytes?: number
}

const EARLY_ACK_INTERVAL_MS = 2_000
const MAX_BUFFERED_BYTES = 64 * 1024 * 1024
const IDLE_TIMEOUT_MS = 5_000
const MAX_TIMEOUTS = 12

export async function openSnapshot(
  js: JetStream,
  stream: string,
  options: StreamSnapshotOptions,
): Promise<StreamSnapshot> {
  const { created, withoutConsumers = false, chunkBytes, windowBytes } = options
  const inbox = createInbox()
  const queue = createChunkQueue(options)
  const subscription = js.nc.subscribe(inbox, { callback: (error, message) => queue.add(error ?? message) })
  const close = () => {
    subscription.unsubscribe()
    queue.close()
  }
  void js.nc.closed().then(() => queue.add(interruptedError(stream, 'the connection ended')))
  try {
    await js.nc.flush()
    const subject = `STREAM.SNAPSHOT.${stream}`
    const body = {
      deliver_subject: inbox,
      no_consumers: withoutConsumers,
      jsck: false,
      chunk_size: chunkBytes,
      window_size: windowBytes,
    }
    const response = await js.requestText(subject, body)
    const { config, state } = parseApiResponse<StreamInfo>(response, subject)
    const chunks = Readable.from(readChunks(js, stream, created, queue), { objectMode: false, highWaterMark: 1 })
    return { response, config, state, stream: chunks.once('close', close) }
  } catch (error) {
    close()
    throw error
  }
}

async function* readChunks(js: JetStream, stream: string, created: string, queue: ChunkQueue): AsyncGenerator<Buffer> {
  const requireSameStream = async () => {
    if ((await findStream(js, stream))?.created === created) return
    throw errors.notFound(`the stream ${stream} was deleted during its snapshot`, { object: stream, retryable: true })
  }
  let timeouts = 0
  for (let index = 1; ; ) {
    const message = await queue.next(IDLE_TIMEOUT_MS)
    if (message === undefined) {
      await requireSameStream()
      if (++timeouts === MAX_TIMEOUTS)
        throw interruptedError(stream, `no data arrived for ${(MAX_TIMEOUTS * IDLE_TIMEOUT_MS) / 1000} s`)
      continue
    }
    timeouts = 0
    if (message instanceof Error) throw message
    if (hasFailed(message)) {
      await requireSameStream()
      throw interruptedError(stream, `${message.headers?.code} ${message.headers?.description}`)
    }
    if (message.data.length === 0) return
    index += requireNextChunk(stream, message, index)
    yield Buffer.from(message.data)
    queue.release(message)
  }
}

/**
 * Checks that a snapshot chunk is complete and has the expected number `index`.
 *
 * @returns The amount to add to `index`: 1, or 0 for the final partial chunk, which is unnumbered and is not checked.
 */
function requireNextChunk(stream: string, { reply, data }: Msg, index: number): number {
  if (!reply) return 0
  // The reply subject ends with the length and number of the chunk.
  const [length, number] = reply.split('.').slice(-2).map(Number)
  if (length === data.length && number === index) return 1
  throw interruptedError(
    stream,
    `chunk ${number} of ${length} bytes arrived with ${data.length} bytes, expected chunk ${index}`,
  )
}

/**
 * Returns true if an error or a server message means that the snapshot failed. A successful end has status 204, or no
 * status if the snapshot is smaller than one chunk.
 */
const hasFailed = (arrived: Msg | Error): boolean =>
  arrived instanceof Error || (arrived.data.length === 0 && ![0, 204].includes(arrived.headers?.code ?? 0))

const interruptedError = (stream: string, reason: string): HoldfastError =>
  errors.sourceUnreachable(`the snapshot of ${stream} was interrupted: ${reason}`, {
    object: stream,
    next: 'Holdfast retries; if the snapshot keeps failing, check the log of the server and the speed of the repository',
  })

type ChunkQueue = ReturnType<typeof createChunkQueue>

function createChunkQueue({
  earlyAckIntervalMs = EARLY_ACK_INTERVAL_MS,
  maxBufferedBytes = MAX_BUFFERED_BYTES,
}: StreamSnapshotOptions) {
  const waiting: (Msg | Error)[] = []
  const acknowledgedEarly = new Set<Msg>()
  let held: Msg | undefined
  let wake = () => {}
  let lastAckAt = Date.now()
  const acknowledge = (message: Msg) => {
    lastAckAt = Date.now()
    if (message.reply) message.respond()
  }
  const earlyAckTimer = setInterval(() => {
    const chunks = [...(held ? [held] : []), ...waiting].filter((chunk): chunk is Msg => !(chunk instanceof Error))
    const bytes = chunks.reduce((sum, { data }) => sum + data.length, 0)
    const next = chunks.find((chunk) => chunk.reply && !acknowledgedEarly.has(chunk))
    if (!next || Date.now() - lastAckAt < earlyAckIntervalMs || bytes >= maxBufferedBytes) return
    acknowledgedEarly.add(next)
    acknowledge(next)
  }, earlyAckIntervalMs / 2)
  return {
    add(arrived: Msg | Error) {
      // Report a failure first, because the queued chunks are no longer useful.
      if (hasFailed(arrived)) waiting.unshift(arrived)
      else waiting.push(arrived)
      wake()
    },
    /** Returns the next message, or undefined after the timeout. */
    async next(timeoutMs: number) {
      if (waiting.length === 0) {
        await new Promise<void>((resolve) => {
          const timer = setTimeout(resolve, timeoutMs)
          wake = () => {
            clearTimeout(timer)
            resolve()
          }
        })
      }
      const next = waiting.shift()
      held = next instanceof Error ? undefined : next
      return next
    },
    /**
     * Acknowledges a chunk that the reader has consumed, unless it was acknowledged early to keep the server from
     * timing out.
     */
    release(message: Msg) {
      held = undefined
      if (!acknowledgedEarly.delete(message)) acknowledge(message)
    },
    close: () => clearInterval(earlyAckTimer),
  }
}
