/**
 * Computes the inventory of streams and consumers (counts, sequences and digests) that verification compares.
 *
 * Values are exact if the stream did not change during the backup. Otherwise they are lower and upper bounds.
 */
import { blake3 } from '@napi-rs/blake-hash'
import canonicalize from 'canonicalize'
import type { DriverContext } from '../../core/progress.ts'
import type { Facts } from '../../driver-kit/checks.ts'
import { createUnorderedDigest } from '../../util/filesystem/digest.ts'
import {
  type ConsumerConfig,
  type ConsumerInfo,
  findMessage,
  type JetStream,
  listSubjects,
  omitFields,
  type StoredMessage,
  type StreamConfig,
  type StreamState,
} from './client.ts'
import { describeStreamKind } from './stream-selection.ts'

/** The messages that a backup appended to a snapshot. */
export interface SnapshotExtension {
  messages: number
  /** The last sequence number of the extended snapshot. */
  lastSeq: number
  /** The extended snapshot has every message up to this sequence number that still exists in the stream. */
  contiguousSeq: number
  /**
   * Subjects that may have been overwritten during the backup, each with the sequence number of a message in the
   * extended snapshot.
   */
  subjects: Map<string, number>
  /**
   * The names of the objects that the extended snapshot may lack, because they were replaced faster than they could be
   * read.
   */
  unstableObjects: string[]
}

interface StreamObservation {
  config: StreamConfig
  /** Stream state at the start of the snapshot. */
  before: StreamState
  /** The state of the stream at the end of its backup. Includes the sequence numbers of deleted messages. */
  after: StreamState
  /**
   * True if the server guarantees that the snapshot excludes messages published during the backup. False for older
   * servers.
   */
  isExact: boolean
  extension?: SnapshotExtension
  content?: { messages: number; digest: string }
  subjects?: { count: number; digest: string }
}

/**
 * Returns the sequence number of a stream's first message. For a stream that never had a message, the server reports 0
 * before a restore and 1 afterwards. This function returns 1 in both cases.
 */
export const getFirstSequence = ({ first_seq }: StreamState): number => Math.max(1, first_seq)

/**
 * Returns the number of messages that were removed from a stream between two states. The count includes messages that
 * were both published and removed in that period.
 */
export const countRemovedMessages = (before: StreamState, after: StreamState): number =>
  Math.max(0, before.messages + after.last_seq - before.last_seq - after.messages)

export function buildStreamFacts({
  config,
  before,
  after,
  isExact,
  extension,
  content,
  subjects,
}: StreamObservation): Facts {
  const removed = countRemovedMessages(before, after)
  const added = after.last_seq - before.last_seq
  const mayHaveNewer = !isExact && added !== 0
  const lastSeq = extension?.lastSeq ?? before.last_seq
  const facts = {
    holds: describeStreamKind(config.name),
    messages: before.messages,
    firstSeq: getFirstSequence(before),
    lastSeq,
    config: configDigest(config),
    ...(content && { content: content.digest, contentMessages: content.messages }),
    ...(mayHaveNewer && { messagesUpTo: before.messages + added, lastSeqUpTo: after.last_seq }),
    ...(extension?.messages && { messagesUpTo: before.messages + extension.messages }),
  }
  // A later restore drops messages whose own TTL has expired.
  if (config.allow_msg_ttl) return { ...facts, messagesAtLeast: content?.messages ?? 0, firstSeqUpTo: lastSeq + 1 }
  if (removed > 0 || mayHaveNewer) {
    const firstSeqUpTo = extension?.messages
      ? lastSeq + 1
      : Math.max(before.first_seq, Math.min(after.first_seq, lastSeq + 1))
    return { ...facts, messagesAtLeast: content?.messages ?? Math.max(0, before.messages - removed), firstSeqUpTo }
  }
  // A stream that never had a message lists the sequence number 0 as deleted, but a restored copy does not.
  const deleted = after.deleted?.filter((seq) => seq > 0 && seq <= before.last_seq)
  return {
    ...facts,
    // Message sizes differ in memory storage, so bytes are compared only for file storage.
    ...(config.storage === 'file' && { bytes: before.bytes }),
    deleted: before.num_deleted ?? 0,
    ...(deleted && { deletedDigest: digestJson(deleted) }),
    ...(added === 0 && subjects && { subjects: subjects.count, subjectsDigest: subjects.digest }),
  }
}

/**
 * Builds the inventory entry of a consumer from its states before and after the snapshot. Positions are recorded as
 * sequence numbers of the stream. The consumer's own sequence numbers are unsuitable, because they restart if the
 * consumer is recreated.
 */
export function buildConsumerFacts(
  before: ConsumerInfo,
  after: ConsumerInfo,
  snapshot: StreamState,
  isClustered: boolean,
): Facts {
  const clamp = ({ stream_seq }: ConsumerInfo['delivered']) => Math.min(stream_seq, snapshot.last_seq)
  const ackFloor = clamp(before.ack_floor)
  const ackFloorUpTo = clamp(after.ack_floor)
  // In a cluster, a snapshot does not record which delivered messages are unacknowledged, so all above the ack floor
  // are redelivered.
  const delivered = isClustered && before.num_ack_pending > 0 ? ackFloor : clamp(before.delivered)
  const deliveredUpTo = clamp(after.delivered)
  return {
    ackFloor,
    ...(ackFloorUpTo > ackFloor && { ackFloorUpTo }),
    delivered,
    ...(deliveredUpTo > delivered && { deliveredUpTo }),
    config: consumerDigest(before.config),
  }
}

/** Stream settings that the configuration digest ignores, because a restore may change them or the server sets them. */
const IGNORED_STREAM_FIELDS = [
  ...[
    'metadata',
    'num_replicas',
    'placement',
    'republish',
    'storage',
    'max_bytes',
    'subjects',
    'sources',
    'mirror',
    'mirror_direct',
  ],
  ...['max_age', 'duplicate_window', 'allow_msg_ttl', 'subject_delete_marker_ttl', 'allow_msg_schedules'],
]
/**
 * Consumer settings that the configuration digest ignores. The start position is among them, because it changes if the
 * consumer is recreated.
 */
const IGNORED_CONSUMER_FIELDS = [
  'metadata',
  'num_replicas',
  'pause_until',
  'deliver_policy',
  'opt_start_seq',
  'opt_start_time',
]

export const configDigest = (config: StreamConfig): string =>
  digestJson(omitUnsetFields(omitFields(config, IGNORED_STREAM_FIELDS)))
export const consumerDigest = (config: ConsumerConfig): string =>
  digestJson(omitUnsetFields(omitFields(config, IGNORED_CONSUMER_FIELDS)))

/** Removes fields with empty or disabled values. Newer servers report additional fields with such values. */
function omitUnsetFields(config: Record<string, unknown>): Record<string, unknown> {
  const unsetValues = ['false', '0', '-1', '""', 'null', '{}', '[]', '"none"']
  return Object.fromEntries(Object.entries(config).filter(([, value]) => !unsetValues.includes(JSON.stringify(value))))
}

/** Returns the number of subjects in a stream, and a digest of the message count of each subject. */
export async function digestSubjects(js: JetStream, stream: string): Promise<{ count: number; digest: string }> {
  const sum = createUnorderedDigest()
  let count = 0
  for await (const entry of listSubjects(js, stream, '>')) {
    sum.addDigest(digestJson(entry))
    count += 1
  }
  return { count, digest: sum.hex() }
}

/** Returns true if a message has its own expiry time, so that a later restore may drop it. */
export const hasOwnTtl = ({ hdrs = '' }: StoredMessage): boolean =>
  /^Nats-TTL:/im.test(Buffer.from(hdrs, 'base64').toString('latin1'))

const READERS = 16
const IN_FLIGHT_BYTES = 4 * 1024 * 1024
const SLICES = 256

/**
 * Computes an order-independent digest of the messages from `state.first_seq` to `state.last_seq`. Also returns the
 * sequence numbers of the included messages. Does not create a consumer or otherwise modify the stream.
 *
 * @param only - Limits the digest to these sequence numbers.
 */
export async function digestStreamContent(
  context: DriverContext,
  js: JetStream,
  name: string,
  state: StreamState,
  only?: SequenceRange[],
) {
  const ranges = createRanges()
  const sum = createUnorderedDigest()
  let messages = 0
  const add = (message: StoredMessage) => {
    if (only && !isInRanges(only, message.seq)) return
    if (hasOwnTtl(message)) return
    sum.addDigest(digestMessage(message, Buffer.from(message.hdrs ?? '', 'base64')))
    messages += 1
    ranges.add(message.seq)
    if (messages % 1000 === 0) context.onProgress({ phase: `content of ${name}`, parts: messages })
  }
  // Each request asks for the next existing message, so gaps need no extra requests.
  const readSlice = async (from: number, to: number) => {
    for (let seq = from; seq <= to; ) {
      context.signal.throwIfAborted()
      const message = await findMessage(js, name, { seq, next_by_subj: '>' })
      if (!message || message.seq > to) return
      add(message)
      seq = message.seq + 1
    }
  }
  const sliceSize = Math.max(1, Math.ceil((state.last_seq - state.first_seq + 1) / SLICES))
  let next = state.first_seq
  const readSlices = async () => {
    while (next <= state.last_seq) {
      next += sliceSize
      await readSlice(next - sliceSize, Math.min(next - 1, state.last_seq))
    }
  }
  const averageBytes = Math.ceil(state.bytes / Math.max(1, state.messages)) || 1
  const readers = Math.max(1, Math.min(READERS, Math.floor(IN_FLIGHT_BYTES / averageBytes)))
  await Promise.all(Array.from({ length: readers }, readSlices))
  return { messages, digest: sum.hex(), ranges: ranges.all() }
}

function digestMessage({ seq, time, subject, data }: StoredMessage, headers: Buffer): string {
  const head = Buffer.from(`${seq} ${time} ${subject} ${headers.length}\n`)
  return blake3(Buffer.concat([head, headers, Buffer.from(data ?? '', 'base64')])).toString('hex')
}

/** Returns the hex BLAKE3 digest of a JSON value, independent of key order. */
export const digestJson = (value: unknown): string => blake3(Buffer.from(canonicalize(value) ?? '')).toString('hex')

/**
 * An inclusive range of message sequence numbers. Ranges are a compact way to store a set of sequence numbers, because
 * most streams have few gaps.
 */
export type SequenceRange = readonly [number, number]

export function createRanges(): { add(seq: number): void; all(): SequenceRange[] } {
  // Slices are read concurrently. `add` extends the range that ends at the previous sequence, and `all` joins adjacent
  // ranges.
  const startByEnd = new Map<number, number>()
  return {
    add(seq) {
      startByEnd.set(seq, startByEnd.get(seq - 1) ?? seq)
      startByEnd.delete(seq - 1)
    },
    all() {
      const joined: [number, number][] = []
      for (const [to, from] of [...startByEnd].sort((a, b) => a[0] - b[0])) {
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
