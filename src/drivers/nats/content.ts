/**
 * What a stream holds, message by message, as one digest that does not depend on the order of reading: the sum of a BLAKE3
 * of each. Read through the API of messages, which needs no consumer and so changes nothing on the stream.
 */
import { blake3 } from '@napi-rs/blake-hash'
import type { StreamState } from './answers.ts'
import { createUnorderedDigest } from '../common/unordered-digest.ts'
import { API_ERRORS, isApiError, type JetStream } from './jetstream.ts'
import { createRanges, type SequenceRange } from './ranges.ts'

export interface StreamContent {
  messages: number
  digest: string
  /** The sequences that the digest covers. */
  ranges: SequenceRange[]
}

export interface StreamContentOptions {
  stream: string
  first: number
  last: number
  /** Average message size. It determines how many messages are read concurrently. */
  averageBytes: number
  /** If set, only messages whose sequence passes this filter are included. */
  only?: (seq: number) => boolean
  signal: AbortSignal
  onMessages(count: number): void
}

interface StoredMessage {
  subject: string
  seq: number
  time: string
  hdrs?: string
  data?: string
}

const READERS = 16
const IN_FLIGHT_BYTES = 4 * 1024 * 1024
const SLICES = 256

export const averageMessageBytes = ({ bytes, messages }: Pick<StreamState, 'bytes' | 'messages'>): number =>
  Math.ceil(bytes / Math.max(1, messages)) || 1

/**
 * Computes an order-independent digest of a stream's messages: the sum of their BLAKE3 hashes. Uses the message API, which needs no
 * consumer and therefore does not modify the stream.
 */
export async function digestStreamContent(js: JetStream, options: StreamContentOptions): Promise<StreamContent> {
  const { first, last } = options
  const ranges = createRanges()
  const sum = createUnorderedDigest()
  let messages = 0
  const take = (message: StoredMessage) => {
    if (options.only?.(message.seq) === false) return
    const headers = Buffer.from(message.hdrs ?? '', 'base64')
    // Skip messages with their own TTL, because they may expire before the comparison.
    if (/^nats-ttl:/im.test(headers.toString('latin1'))) return
    sum.addDigest(digestMessage(message, headers))
    messages += 1
    ranges.add(message.seq)
    if (messages % 1000 === 0) options.onMessages(messages)
  }
  const size = Math.max(1, Math.ceil((last - first + 1) / SLICES))
  let next = first
  const read = async () => {
    while (next <= last) {
      const from = next
      next += size
      await readSlice(js, options, { from, to: Math.min(from + size - 1, last) }, take)
    }
  }
  const readers = Math.max(1, Math.min(READERS, Math.floor(IN_FLIGHT_BYTES / options.averageBytes)))
  await Promise.all(Array.from({ length: readers }, read))
  return { messages, digest: sum.hex(), ranges: ranges.all() }
}

/** Reads the messages in a sequence range. Each request asks for the next existing message, so gaps need no extra requests. */
async function readSlice(
  js: JetStream,
  { stream, signal }: StreamContentOptions,
  slice: { from: number; to: number },
  take: (message: StoredMessage) => void,
) {
  for (let seq = slice.from; seq <= slice.to; ) {
    signal.throwIfAborted()
    const message = await nextMessage(js, stream, seq)
    if (!message || message.seq > slice.to) return
    take(message)
    seq = message.seq + 1
  }
}

async function nextMessage(js: JetStream, stream: string, seq: number): Promise<StoredMessage | undefined> {
  const request = js.ask<{ message: StoredMessage }>(`STREAM.MSG.GET.${stream}`, { seq, next_by_subj: '>' })
  return request.then(
    ({ message }) => message,
    (error: unknown) => {
      if (isApiError(error, API_ERRORS.noMessage)) return undefined
      throw error
    },
  )
}

function digestMessage({ seq, time, subject, data }: StoredMessage, headers: Buffer): string {
  const head = Buffer.from(`${seq} ${time} ${subject} ${headers.length}\n`)
  return blake3(Buffer.concat([head, headers, Buffer.from(data ?? '', 'base64')])).toString('hex')
}
