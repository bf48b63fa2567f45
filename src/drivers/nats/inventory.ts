/**
 * Computes the inventory of streams and consumers (counts, sequences and digests) that verification compares.
 *
 * Values are exact if the stream did not change during the backup. Otherwise they are lower and upper bounds.
 */
import { blake3 } from '@napi-rs/blake-hash'
import canonicalize from 'canonicalize'
import { createUnorderedDigest } from '../kit/digest.ts'
import {
  API_ERRORS,
  type ConsumerConfig,
  type ConsumerInfo,
  isApiError,
  isPermanentConsumer,
  type JetStream,
  omitFields,
  type StreamConfig,
  type StreamInfo,
  streamInfo,
  type StreamState,
} from './client.ts'
import { describeStreamKind } from './stream-selection.ts'

export type StreamFacts = Record<string, string | number>

export interface StreamObservation {
  config: StreamConfig
  /** Stream state at the start of the snapshot. */
  taken: StreamState
  /** Stream info after the backup has read everything, including the deleted sequences. */
  after: StreamInfo
  consumers: ConsumerPositions[]
  /** False for older servers, whose snapshots may include messages published after the snapshot began. */
  exact: boolean
  content?: StreamContent
  subjects?: SubjectSummary
}

/** A consumer's state immediately before and after the snapshot. */
export interface ConsumerPositions {
  before: ConsumerInfo
  after: ConsumerInfo
}

export interface SubjectSummary {
  count: number
  digest: string
}

/** Returns the first sequence, at least 1. A stream that never had a message reports 0, but reports 1 after a restore. */
export const getFirstSequence = ({ first_seq }: StreamState): number => Math.max(1, first_seq)

/** Returns an upper bound for the number of snapshot messages deleted since the snapshot began. It also counts deleted newer messages. */
export function countRemovedMessages({ taken, after: { state } }: Pick<StreamObservation, 'taken' | 'after'>): number {
  return Math.max(0, taken.messages + state.last_seq - taken.last_seq - state.messages)
}

export function buildStreamFacts(captured: StreamObservation): StreamFacts {
  const { config, taken, after, content, exact } = captured
  const lasting = captured.consumers.filter(({ before }) => isPermanentConsumer(before)).length
  const common = {
    holds: describeStreamKind(config.name),
    messages: taken.messages,
    firstSeq: getFirstSequence(taken),
    lastSeq: taken.last_seq,
  }
  const compared = content && { content: content.digest, contentMessages: content.messages }
  return {
    ...common,
    ...buildExactOrBoundedFacts(captured),
    config: configDigest(config),
    consumers: lasting,
    ...compared,
    ...buildUpperBounds(exact, taken, after.state),
  }
}

function buildExactOrBoundedFacts({ config, taken, after: { state }, content, subjects, exact }: StreamObservation): StreamFacts {
  const removed = countRemovedMessages({ taken, after: { state } as StreamInfo })
  const added = state.last_seq - taken.last_seq
  // A later restore drops messages whose own TTL has expired.
  if (removed > 0 || config.allow_msg_ttl || !(exact || added === 0)) {
    const least = content?.messages ?? (config.allow_msg_ttl ? 0 : Math.max(0, taken.messages - removed))
    const firstSeqUpTo = config.allow_msg_ttl
      ? taken.last_seq + 1
      : Math.max(taken.first_seq, Math.min(state.first_seq, taken.last_seq + 1))
    return { messagesAtLeast: least, firstSeqUpTo }
  }
  const deleted = state.deleted?.filter((seq) => seq <= taken.last_seq)
  return {
    // Message sizes differ in memory storage, so bytes are compared only for file storage.
    ...(config.storage === 'file' && { bytes: taken.bytes }),
    deleted: taken.num_deleted ?? 0,
    ...(deleted && { deletedDigest: digestJson(deleted) }),
    ...(added === 0 && subjects && { subjects: subjects.count, subjectsDigest: subjects.digest }),
  }
}

function buildUpperBounds(exact: boolean, taken: StreamState, after: StreamState): StreamFacts {
  const added = after.last_seq - taken.last_seq
  return exact || added === 0 ? {} : { messagesUpTo: taken.messages + added, lastSeqUpTo: after.last_seq }
}

/** Returns a consumer's positions as stream sequences, because consumer sequences restart if the consumer is recreated. */
export function buildConsumerFacts({ before, after }: ConsumerPositions, taken: StreamState, clustered: boolean): StreamFacts {
  const floor = Math.min(before.ack_floor.stream_seq, taken.last_seq)
  const floorUpTo = Math.min(after.ack_floor.stream_seq, taken.last_seq)
  // In a cluster, a snapshot does not record which delivered messages are unacknowledged, so all above the ack floor are redelivered.
  const delivered = clustered && before.num_ack_pending > 0 ? floor : Math.min(before.delivered.stream_seq, taken.last_seq)
  const deliveredUpTo = Math.min(after.delivered.stream_seq, taken.last_seq)
  return {
    ackFloor: floor,
    ...(floorUpTo > floor && { ackFloorUpTo: floorUpTo }),
    delivered,
    ...(deliveredUpTo > delivered && { deliveredUpTo }),
    config: consumerDigest(before.config),
  }
}

/** Stream fields excluded from the digest, because a restore may change them or the server sets them. */
const IGNORED_STREAM_FIELDS = [
  ...['metadata', 'num_replicas', 'placement', 'republish', 'storage', 'max_bytes', 'subjects', 'sources', 'mirror', 'mirror_direct'],
  ...['max_age', 'duplicate_window', 'allow_msg_ttl', 'subject_delete_marker_ttl', 'allow_msg_schedules'],
]
/** Consumer fields excluded from the digest. They include the start position, which changes if the consumer is recreated. */
const IGNORED_CONSUMER_FIELDS = ['metadata', 'num_replicas', 'pause_until', 'deliver_policy', 'opt_start_seq', 'opt_start_time']

export const configDigest = (config: StreamConfig): string => digestJson(omitUnsetFields(omitFields(config, IGNORED_STREAM_FIELDS)))
export const consumerDigest = (config: ConsumerConfig): string => digestJson(omitUnsetFields(omitFields(config, IGNORED_CONSUMER_FIELDS)))

/** Removes fields with empty or disabled values. Newer servers report additional fields with such values. */
function omitUnsetFields(config: Record<string, unknown>): Record<string, unknown> {
  const unsetValues = ['false', '0', '-1', '""', 'null', '{}', '[]', '"none"']
  return Object.fromEntries(Object.entries(config).filter(([, value]) => !unsetValues.includes(JSON.stringify(value))))
}

/** Counts a stream's subjects and digests their message counts, reading all pages. */
export async function digestSubjects(js: JetStream, stream: string): Promise<SubjectSummary> {
  const sum = createUnorderedDigest()
  let count = 0
  for (;;) {
    const { state } = await streamInfo(js, stream, { subjects_filter: '>', offset: count })
    const page = Object.entries(state.subjects ?? {})
    for (const entry of page) sum.addDigest(digestJson(entry))
    count += page.length
    if (page.length === 0 || count >= (state.num_subjects ?? 0)) return { count, digest: sum.hex() }
  }
}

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

/** Returns the hex BLAKE3 digest of a JSON value, independent of key order. */
export const digestJson = (value: unknown): string => blake3(Buffer.from(canonicalize(value) ?? '')).toString('hex')

/** An inclusive range of sequences. Sets of sequences are stored as ranges because most streams have few gaps. */
export type SequenceRange = readonly [number, number]

export function createRanges(): { add(seq: number): void; all(): SequenceRange[] } {
  // Slices are read concurrently. `add` extends the range that ends at the previous sequence, and `all` joins adjacent ranges.
  const byEnd = new Map<number, [number, number]>()
  return {
    add(seq) {
      const before = byEnd.get(seq - 1)
      if (before) {
        byEnd.delete(seq - 1)
        before[1] = seq
        byEnd.set(seq, before)
      } else byEnd.set(seq, [seq, seq])
    },
    all() {
      const joined: [number, number][] = []
      for (const [from, to] of [...byEnd.values()].sort((a, b) => a[0] - b[0])) {
        const last = joined.at(-1)
        if (last && last[1] + 1 >= from) last[1] = Math.max(last[1], to)
        else joined.push([from, to])
      }
      return joined
    },
  }
}

/** Returns true if `seq` is in one of the ranges, which must be sorted. */
export function isInRanges(ranges: readonly SequenceRange[], seq: number): boolean {
  let low = 0
  let high = ranges.length - 1
  while (low <= high) {
    const middle = (low + high) >> 1
    const [from, to] = ranges[middle] as SequenceRange
    if (seq < from) high = middle - 1
    else if (seq > to) low = middle + 1
    else return true
  }
  return false
}
