/** Backs up NATS streams: uploads a snapshot of each stream and records its consumers and the inventory for verification. */
import { createOmissions, excludedBy, type OmissionCollector, VANISHED } from '../../core/omissions.ts'
import { errors } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { BackupOutput as CapturedPoint } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  type ConsumerInfo,
  EXACT_SNAPSHOTS_VERSION,
  findStream,
  getStreamServerVersion,
  isOlder,
  isPermanentConsumer,
  type JetStream,
  listConsumers,
  listStreams,
  type NatsEndpoint,
  type StreamInfo,
  streamInfo,
  type StreamState,
  withJetStream,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import {
  averageMessageBytes,
  buildConsumerFacts,
  buildStreamFacts,
  type ConsumerPositions,
  countRemovedMessages,
  digestStreamContent,
  digestSubjects,
  type StreamContent,
  type StreamObservation,
  type SubjectSummary,
} from './inventory.ts'
import { type ConsumersRecord, streamFolderName, ROLES, type StreamRecord } from './artifacts.ts'
import { JOURNAL_STREAM_PREFIX, sortOriginsFirst, selectStreams } from './stream-selection.ts'
import { openSnapshot } from './snapshot.ts'

interface BackupState {
  js: JetStream
  config: NatsSourceConfig
  context: DriverContext
  sink: ArtifactSink
  warnings: string[]
  omissions: OmissionCollector
}

export async function backupStreams(
  config: NatsSourceConfig,
  endpoint: NatsEndpoint,
  context: DriverContext,
  sink: ArtifactSink,
): Promise<CapturedPoint> {
  const time = new Date().toISOString()
  return withJetStream(endpoint, context.signal, async (js) => {
    const work: BackupState = { js, config, context, sink, warnings: [], omissions: createOmissions() }
    const artifacts: Artifact[] = []
    const streams: Record<string, StreamRecord> = {}
    const inventory: Inventory = {}
    const all = await listStreams(js)
    const found = selectStreams(config, all)
    const others = all.filter((info) => !found.includes(info)).map((info) => info.config.name)
    work.omissions.add(
      excludedBy('streams'),
      others.filter((name) => !name.startsWith(JOURNAL_STREAM_PREFIX)),
    )
    // Back up mirrors before their origins, so that no mirror in the recovery point is ahead of its origin.
    for (const { name } of sortOriginsFirst(found.map((info) => info.config)).reverse()) {
      const result = await backupOrOmitStream(work, name)
      if (!result) continue
      artifacts.push(...result.artifacts)
      streams[name] = result.record
      Object.assign(inventory, result.inventory)
    }
    if (artifacts.length === 0)
      throw errors.sourceUnfit(`Cannot back up ${endpoint.servers}: it has no stream that the source includes`, {
        object: endpoint.servers,
      })
    return {
      artifacts,
      inventory,
      consistency: { time, streams },
      counts: { messages: sumFacts(inventory, 'stream ', 'messages') },
      sizeBytes: artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0),
      fileCount: artifacts.length,
      warnings: work.warnings,
      omissions: work.omissions.list(),
    }
  })
}

interface StreamBackup {
  artifacts: Artifact[]
  record: StreamRecord
  inventory: Inventory
}

/** Backs up one stream. Records an omission and returns undefined if the stream is deleted meanwhile or does not support snapshots. */
async function backupOrOmitStream(work: BackupState, name: string): Promise<StreamBackup | undefined> {
  const before = await findStream(work.js, name)
  const version = before && getSnapshotVersion(work.js, before)
  if (before?.config.storage === 'memory' && isOlder(version ?? '', EXACT_SNAPSHOTS_VERSION)) {
    const reason = `NATS ${version} cannot make snapshots of streams in memory`
    work.omissions.add(
      { cause: 'unavailable', reason, next: `Update the server to ${EXACT_SNAPSHOTS_VERSION} or later, or exclude them` },
      [name],
    )
    return undefined
  }
  try {
    if (before) return await backupStream(work, before)
  } catch (error) {
    const now = work.context.signal.aborted ? before : await findStream(work.js, name)
    if (now?.created === before?.created) throw error
  }
  work.omissions.add(VANISHED, [name])
  return undefined
}

/**
 * Returns true if the consumer sets its own replica count above 1. A standalone server rejects any snapshot that contains such a consumer,
 * so the snapshot is taken without consumers and the restore recreates them from their records. This loses nothing: such consumers exist
 * only in clusters, where a snapshot holds no more consumer state than the record.
 */
const hasOwnReplicaCount = ({ config }: ConsumerInfo): boolean => Number(config['num_replicas'] ?? 0) > 1

const getSnapshotVersion = (js: JetStream, info: StreamInfo): string => getStreamServerVersion(info) ?? js.nc.info?.version ?? ''

async function backupStream(work: BackupState, before: StreamInfo): Promise<StreamBackup> {
  const { js, context, sink } = work
  const { name } = before.config
  const version = getSnapshotVersion(js, before)
  const folder = streamFolderName(name)
  context.onProgress({ phase: `stream ${name}`, totalBytes: before.state.bytes })
  const consumersBefore = await listConsumers(js, name)
  const apart = consumersBefore.some(hasOwnReplicaCount)
  const { answer, config, state, stream } = await openSnapshot(js, name, {
    created: before.created,
    withoutConsumers: apart,
  })
  const snapshot = await sink.storeStream({ part: `${folder}/snapshot`, role: ROLES.snapshot, required: true, stream })
  const content = await digestContentIfSmall(work, name, state)
  const consumers = pairConsumerStates(consumersBefore, await listConsumers(js, name))
  const subjects = await digestSubjectsIfFew(js, name, state)
  const after = await streamInfo(js, name, { deleted_details: (state.num_deleted ?? 0) <= LISTED_DELETES })
  if (after.created !== before.created)
    throw errors.sourceUnfit(`the stream ${name} was deleted and created again during the backup`, { object: name, retryable: true })
  const captured: StreamObservation = {
    config,
    taken: state,
    after,
    consumers,
    exact: !isOlder(version, EXACT_SNAPSHOTS_VERSION),
    content,
    subjects,
  }
  warnIfMessagesDeleted(work, captured)
  const record: ConsumersRecord = {
    stream: name,
    created: before.created,
    sources: before.sources ?? [],
    consumers: consumers.map((positions) => positions.before),
    ...(apart && { apart }),
    ...(content && content.messages !== state.messages && { compared: content.ranges }),
  }
  const storeMetadata = (part: string, role: string, bytes: Buffer) =>
    sink.storeBytes({ part: `${folder}/${part}`, role, required: true, bytes })
  return {
    artifacts: [
      snapshot,
      await storeMetadata('backup.json', ROLES.answer, answer),
      await storeMetadata('consumers.json', ROLES.consumers, Buffer.from(JSON.stringify(record))),
    ],
    record: { folder, created: before.created, version, bytes: state.bytes, storage: config.storage, subjects: config.subjects ?? [] },
    inventory: buildInventory(captured, Boolean(before.cluster?.replicas?.length)),
  }
}

function buildInventory(captured: StreamObservation, clustered: boolean): Inventory {
  const { name } = captured.config
  const lasting = captured.consumers.filter(({ before }) => isPermanentConsumer(before))
  return {
    [`stream ${name}`]: buildStreamFacts(captured),
    ...Object.fromEntries(
      lasting.map((positions) => [`consumer ${name}/${positions.before.name}`, buildConsumerFacts(positions, captured.taken, clustered)]),
    ),
  }
}

/** Pairs the consumer states from before and after the snapshot. Skips consumers that are missing from either list. */
function pairConsumerStates(before: ConsumerInfo[], after: ConsumerInfo[]): ConsumerPositions[] {
  const later = new Map(after.map((consumer) => [consumer.name, consumer]))
  return before.flatMap((consumer) => {
    const found = later.get(consumer.name)
    return found ? [{ before: consumer, after: found }] : []
  })
}

/** Maximum number of deleted sequences to request. The server returns the whole list in one response. */
const LISTED_DELETES = 100_000
const LISTED_SUBJECTS = 1_000_000

async function digestSubjectsIfFew(
  js: JetStream,
  name: string,
  { num_subjects: count = 0 }: StreamState,
): Promise<SubjectSummary | undefined> {
  return count <= LISTED_SUBJECTS ? digestSubjects(js, name) : undefined
}

/**
 * Digests the messages after the snapshot, unless the stream exceeds `digestUpTo`. Messages that still exist were present for the whole
 * snapshot, so verification can compare them exactly.
 */
async function digestContentIfSmall(
  { js, config, context }: BackupState,
  stream: string,
  state: StreamState,
): Promise<StreamContent | undefined> {
  if (state.bytes > parseSizeBytes(config.digestUpTo) || parseSizeBytes(config.digestUpTo) === 0) return undefined
  const onMessages = (parts: number) => context.onProgress({ phase: `content of ${stream}`, parts })
  return digestStreamContent(js, {
    stream,
    first: state.first_seq,
    last: state.last_seq,
    averageBytes: averageMessageBytes(state),
    signal: context.signal,
    onMessages,
  })
}

function warnIfMessagesDeleted({ warnings }: BackupState, captured: StreamObservation): void {
  const removed = countRemovedMessages(captured)
  if (removed === 0 || captured.content) return
  warnings.push(
    `${captured.config.name}: up to ${removed} messages were deleted during the backup. The stream is larger than digestUpTo, so a verification compares only the number of messages`,
  )
}
