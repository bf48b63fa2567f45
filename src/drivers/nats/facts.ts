/**
 * Computes the inventory of streams and consumers (counts, sequences and digests) that verification compares.
 *
 * Values are exact if the stream did not change during the backup. Otherwise they are lower and upper bounds.
 */
import type { ConsumerConfig, ConsumerInfo, StreamConfig, StreamInfo, StreamState } from './answers.ts'
import { isPermanentConsumer, omitFields } from './answers.ts'
import type { StreamContent } from './content.ts'
import { createUnorderedDigest } from '../common/unordered-digest.ts'
import { digestJson } from './digests.ts'
import { type JetStream, streamInfo } from './jetstream.ts'
import { describeStreamKind } from './select.ts'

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
