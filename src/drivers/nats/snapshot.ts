/**
 * Reads a JetStream snapshot as a byte stream with backpressure.
 *
 * The server waits for chunks to be acknowledged, which keeps memory use constant. It aborts the snapshot if it cannot send for five
 * seconds. While the reader is stalled, one extra chunk is therefore acknowledged and buffered every two seconds, up to `BRIDGE_BYTES`.
 */
import { Readable } from 'node:stream'
import { createInbox, type Msg, type Subscription } from 'nats'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { findStream, type JetStream, parseApiResponse, type StreamConfig, type StreamState } from './client.ts'

export interface StreamSnapshot {
  /** The server's raw response. It holds `config` and `state`, which are not in the snapshot itself. */
  answer: Buffer
  config: StreamConfig
  state: StreamState
  /** Ends normally only after the server signals the end of the snapshot. */
  stream: Readable
}

export interface StreamSnapshotOptions {
  /** Creation time of the stream, used to detect that it was deleted and recreated. */
  created: string
  withoutConsumers?: boolean
  /** This option and the following ones are for tests. */
  chunkBytes?: number
  windowBytes?: number
  bridgeEveryMs?: number
  bridgeBytes?: number
}

const BRIDGE_EVERY_MS = 2_000
const BRIDGE_BYTES = 64 * 1024 * 1024
const SILENCE_MS = 5_000
const MAX_SILENCES = 12

export async function openSnapshot(js: JetStream, stream: string, options: StreamSnapshotOptions): Promise<StreamSnapshot> {
  const inbox = createInbox()
  const arrivals = createChunkQueue(options)
  const subscription = js.nc.subscribe(inbox, {
    callback: (error, message) => arrivals.add(error ?? message),
  })
  void js.nc.closed().then(() => arrivals.add(interruptedError(stream, 'the connection ended')))
  try {
    await js.nc.flush()
    const { chunkBytes, windowBytes } = options
    const apiSubject = `STREAM.SNAPSHOT.${stream}`
    const answer = await js.text(apiSubject, {
      deliver_subject: inbox,
      no_consumers: options.withoutConsumers === true,
      jsck: false,
      ...(chunkBytes && { chunk_size: chunkBytes }),
      ...(windowBytes && { window_size: windowBytes }),
    })
    const { config, state } = parseApiResponse<Pick<StreamSnapshot, 'config' | 'state'>>(answer, apiSubject)
    const chunks = readChunks({ js, stream, arrivals, subscription, created: options.created })
    return {
      answer: Buffer.from(answer),
      config,
      state,
      stream: Readable.from(chunks, { objectMode: false, highWaterMark: 1 }),
    }
  } catch (error) {
    subscription.unsubscribe()
    arrivals.close()
    throw error
  }
}

interface SnapshotReader {
  js: JetStream
  stream: string
  arrivals: ChunkQueue
  subscription: Subscription
  created: string
}

async function* readChunks(reading: SnapshotReader): AsyncGenerator<Buffer> {
  const { js, stream, arrivals, subscription, created } = reading
  let silences = 0
  try {
    for (let index = 1; ; ) {
      const arrived = await arrivals.next(SILENCE_MS)
      if (arrived === undefined) {
        await requireSameStream(js, stream, created)
        if (++silences === MAX_SILENCES) throw interruptedError(stream, `nothing came for ${(MAX_SILENCES * SILENCE_MS) / 1000} s`)
        continue
      }
      silences = 0
      if (arrived instanceof Error) throw arrived
      if (arrived.data.length === 0) return await requireCleanEnd(reading, arrived)
      index += requireNextChunk(stream, arrived, index)
      yield Buffer.from(arrived.data)
      arrivals.taken(arrived)
    }
  } finally {
    subscription.unsubscribe()
    arrivals.close()
  }
}

/**
 * Checks a chunk against the length and number in its reply subject. Returns 1, or 0 for the final partial chunk, which has no reply
 * subject.
 */
function requireNextChunk(stream: string, { reply, data }: Msg, index: number): number {
  if (!reply) return 0
  const [length, number] = reply.split('.').slice(-2).map(Number)
  if (length === data.length && number === index) return 1
  throw interruptedError(stream, `chunk ${number} of ${length} bytes came as ${data.length} bytes where chunk ${index} was due`)
}

async function requireCleanEnd({ js, stream, created }: SnapshotReader, end: Msg): Promise<void> {
  if (!hasFailed(end)) return
  await requireSameStream(js, stream, created)
  throw interruptedError(stream, `${end.headers?.code} ${end.headers?.description}`)
}

/** Detects a failure. A successful end has status 204, or no status if the snapshot is smaller than one chunk. */
const hasFailed = (arrived: Msg | Error): boolean =>
  arrived instanceof Error || (arrived.data.length === 0 && ![0, 204].includes(arrived.headers?.code ?? 0))

async function requireSameStream(js: JetStream, stream: string, created: string): Promise<void> {
  if ((await findStream(js, stream))?.created === created) return
  throw errors.notFound(`the stream ${stream} was deleted during its snapshot`, { object: stream, retryable: true })
}

const interruptedError = (stream: string, why: string): HoldfastError =>
  errors.sourceUnreachable(`the snapshot of ${stream} broke off: ${why}`, {
    object: stream,
    next: 'Holdfast tries again; if it keeps failing, check the log of the server and the speed of the repository',
  })

interface ChunkQueue {
  add(arrived: Msg | Error): void
  /** Returns the next message, or undefined after the timeout. */
  next(timeoutMs: number): Promise<Msg | Error | undefined>
  /** Acknowledges the chunk, unless it was already acknowledged during a stall. */
  taken(message: Msg): void
  close(): void
}

function createChunkQueue({ bridgeEveryMs = BRIDGE_EVERY_MS, bridgeBytes = BRIDGE_BYTES }: StreamSnapshotOptions): ChunkQueue {
  const waiting: (Msg | Error)[] = []
  const answered = new Set<Msg>()
  let held: Msg | undefined
  let wake = () => {}
  let lastAckAt = Date.now()
  const acknowledge = (message: Msg) => {
    lastAckAt = Date.now()
    if (message.reply) message.respond()
  }
  const bridge = setInterval(() => {
    const chunks = [...(held ? [held] : []), ...waiting].filter((one): one is Msg => !(one instanceof Error))
    const bytes = chunks.reduce((sum, { data }) => sum + data.length, 0)
    const next = chunks.find((one) => one.reply && !answered.has(one))
    if (!next || Date.now() - lastAckAt < bridgeEveryMs || bytes >= bridgeBytes) return
    answered.add(next)
    acknowledge(next)
  }, bridgeEveryMs / 2)
  return {
    add(arrived) {
      // Report a failure first, because the queued chunks are no longer useful.
      if (hasFailed(arrived)) waiting.unshift(arrived)
      else waiting.push(arrived)
      wake()
    },
    async next(timeoutMs) {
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
    taken(message) {
      held = undefined
      if (!answered.delete(message)) acknowledge(message)
    },
    close: () => clearInterval(bridge),
  }
}
