/**
 * Backs up NATS streams: uploads a snapshot of each stream and records its consumers and the inventory for
 * verification.
 */
import { errors } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import { createOmissions, excludedBy, type OmissionCollector, VANISHED } from '../../core/points/omissions.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings } from '../../core/warnings.ts'
import { sumFacts } from '../../driver-kit/manifest.ts'
import { type ConsumersRecord, STREAM_PARTS, streamFolderName, type StreamRecord } from './artifacts.ts'
import {
  type ConsumerInfo,
  findStream,
  isOffline,
  isOlder,
  isPermanentConsumer,
  type JetStream,
  listAllConsumers,
  listStreams,
  listSubjects,
  type StreamInfo,
  streamInfo,
  withLiveServer,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import { UNSTABLE_OBJECT } from './copy-objects.ts'
import { extendSnapshot } from './extend-snapshot.ts'
import {
  buildConsumerFacts,
  buildStreamFacts,
  countRemovedMessages,
  digestStreamContent,
  digestSubjects,
} from './inventory.ts'
import { INCOMPLETE_OBJECT, isObjectStore, listIncompleteObjects } from './object-store.ts'
import {
  canSnapshot,
  EXACT_SNAPSHOTS_VERSION,
  getSnapshotVersion,
  MEMORY_STREAMS_ADVICE,
  openSnapshot,
} from './snapshot.ts'
import { JOURNAL_STREAM_PREFIX, selectStreams, sortOriginsFirst } from './stream-selection.ts'

type NatsBackupJob = BackupJob<NatsSourceConfig>

interface StreamBackup {
  name: string
  artifacts: Artifact[]
  record: StreamRecord
  inventory: Inventory
  warning?: string
}

/**
 * Maximum number of sequence numbers of deleted messages to request. The server returns the whole list in one response.
 */
const MAX_LISTED_DELETES = 100_000
const MAX_LISTED_SUBJECTS = 1_000_000

const OFFLINE_REASON = {
  id: 'offline-streams',
  cause: 'unavailable',
  reason: 'offline in the NATS cluster',
  next: 'start the missing servers. If they are lost, restore the stream in place from an earlier recovery point with --part',
} as const

export function backup(job: NatsBackupJob): Promise<BackupOutput> {
  const time = new Date().toISOString()
  return withLiveServer(job, async (js) => {
    const all = await listStreams(js)
    const selected = selectStreams(job.config, all)
    const omissions = createOmissions()
    const excluded = all.filter((info) => !selected.includes(info)).map((info) => info.config.name)
    const userStreams = excluded.filter((name) => !name.startsWith(JOURNAL_STREAM_PREFIX))
    omissions.add(excludedBy('streams'), userStreams)
    const { offline = [], online = [] } = Object.groupBy(selected, (info) => (isOffline(info) ? 'offline' : 'online'))
    const offlineNames = offline.map((info) => info.config.name)
    omissions.add(OFFLINE_REASON, offlineNames)
    const streams: StreamBackup[] = []
    // Back up mirrors before their origins, so that no mirror in the recovery point is ahead of its origin.
    for (const { name } of sortOriginsFirst(online.map((info) => info.config)).reverse()) {
      const stream = await backUpOrOmitStream(job, js, name, omissions)
      if (stream) streams.push(stream)
    }
    if (streams.length === 0 && offline.length > 0)
      throw errors.sourceUnreachable(`Cannot back up ${js.name}: all streams are offline`, {
        object: js.name,
        next: OFFLINE_REASON.next,
      })
    if (streams.length === 0)
      throw errors.sourceUnfit(`Cannot back up ${js.name}: it has no stream that the source includes`, {
        object: js.name,
      })
    const artifacts = streams.flatMap((stream) => stream.artifacts)
    const inventory = Object.fromEntries(streams.flatMap((stream) => Object.entries(stream.inventory)))
    return {
      artifacts,
      inventory,
      consistency: { time, streams: Object.fromEntries(streams.map(({ name, record }) => [name, record])) },
      counts: { messages: sumFacts(inventory, 'stream ', 'messages') },
      sizeBytes: artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0),
      fileCount: artifacts.length,
      warnings: streams.flatMap(({ warning }) => toWarnings('source-changed', warning)),
      omissions: omissions.list(),
    }
  })
}

/**
 * Backs up one stream. Records an omission and returns undefined if the stream is deleted meanwhile or does not support
 * snapshots.
 */
async function backUpOrOmitStream(job: NatsBackupJob, js: JetStream, name: string, omissions: OmissionCollector) {
  const before = await findStream(js, name)
  if (before && !canSnapshot(js, before)) {
    const reason = `NATS ${getSnapshotVersion(js, before)} cannot snapshot in-memory streams`
    omissions.add({ id: 'memory-streams', cause: 'unavailable', reason, next: MEMORY_STREAMS_ADVICE }, [name])
    return undefined
  }
  try {
    if (before) return await backUpStream(job, js, before, omissions)
  } catch (error) {
    if (job.signal.aborted || (await findStream(js, name))?.created === before?.created) throw error
  }
  omissions.add(VANISHED, [name])
  return undefined
}

/**
 * Returns true if the JetStream consumer sets `num_replicas` above 1.
 *
 * A single-node server, such as the server for test restores, rejects a stream snapshot that contains such a consumer.
 * The stream's snapshot is therefore taken without consumers. The backup also saves the consumers in `consumers.json`,
 * from which a restore recreates them.
 */
const hasOwnReplicaCount = ({ config }: ConsumerInfo): boolean => Number(config['num_replicas'] ?? 0) > 1

/**
 * Backs up one stream, which stays open for writes. The stream is therefore inspected before and after its snapshot,
 * and a verification expects only what both inspections agree on.
 *
 * @throws SOURCE_UNFIT (retryable) if the stream was deleted and recreated meanwhile.
 */
async function backUpStream(
  job: NatsBackupJob,
  js: JetStream,
  before: StreamInfo,
  omissions: OmissionCollector,
): Promise<StreamBackup> {
  const { created, sources, cluster } = before
  const { name } = before.config
  job.onProgress({ phase: `stream ${name}`, totalBytes: before.state.bytes })

  // A snapshot with consumers needs an answer from each of them, so an offline consumer would fail it.
  const consumersBefore = await listAllConsumers(js, name)
  const withoutConsumers = consumersBefore.offline.size > 0 || consumersBefore.available.some(hasOwnReplicaCount)
  const { artifact, response, config, state, version, isExact, extension } = await storeSnapshot(
    job,
    js,
    before,
    withoutConsumers,
  )

  // Messages that still exist after the snapshot were present for all of it, so verification can compare them exactly.
  const digestLimit = parseSizeBytes(job.config.digestUpTo)
  const range = { ...state, last_seq: extension?.contiguousSeq ?? state.last_seq }
  const content =
    digestLimit > 0 && state.bytes <= digestLimit ? await digestStreamContent(job, js, name, range) : undefined

  // Only a consumer that answered both before and after the snapshot has a known range of positions.
  const consumersAfter = await listAllConsumers(js, name)
  const laterByName = new Map(consumersAfter.available.map((consumer) => [consumer.name, consumer]))
  const consumers = consumersBefore.available.filter((consumer) => laterByName.has(consumer.name))
  const offline = new Set([...consumersBefore.offline.keys(), ...consumersAfter.offline.keys()])
  for (const consumer of offline) omissions.add(OFFLINE_REASON, [`${name}/${consumer}`])

  // Read the stream's state last, so that it also reveals a stream that was replaced during any of the other reads.
  const subjects = (state.num_subjects ?? 0) <= MAX_LISTED_SUBJECTS ? await digestSubjects(js, name) : undefined
  const incomplete = isObjectStore(name)
    ? await listIncompleteObjects(job, js, name, extension?.lastSeq ?? state.last_seq)
    : undefined
  const after = await streamInfo(js, name, { deleted_details: (state.num_deleted ?? 0) <= MAX_LISTED_DELETES })
  if (after.created !== created)
    throw errors.sourceUnfit(`the stream ${name} was deleted and recreated during the backup`, {
      object: name,
      retryable: true,
    })

  // The inventory is what a verification expects. It leaves out temporary consumers, which the server removes by
  // itself.
  const permanent = consumers.filter(isPermanentConsumer)
  const facts = buildStreamFacts({ config, before: state, after: after.state, isExact, extension, content, subjects })
  const inventory: Inventory = { [`stream ${name}`]: { ...facts, consumers: permanent.length } }
  for (const consumer of permanent) {
    const later = laterByName.get(consumer.name) ?? consumer
    inventory[`consumer ${name}/${consumer.name}`] = buildConsumerFacts(
      consumer,
      later,
      state,
      Boolean(cluster?.replicas?.length),
    )
  }

  // If the digest does not cover exactly the messages of the snapshot, a verification must know which ranges to
  // compare.
  const isDigestComplete = content?.messages === state.messages && !extension?.messages
  const compared = isDigestComplete ? undefined : content?.ranges
  const record: ConsumersRecord = {
    stream: name,
    created,
    sources: sources ?? [],
    consumers,
    withoutConsumers,
    compared,
  }

  // Require only the subjects whose message the stream still has: its limits may also remove an older message from the
  // restored copy.
  const required = [...(extension?.subjects ?? [])].filter(([, seq]) => seq >= after.state.first_seq)
  if (required.length > 0) record.subjects = required.map(([subject]) => subject)

  // An object that lacks chunks cannot be read after a restore. The backup says so, and a verification does not fail on
  // it.
  if (incomplete) {
    record.unreadableObjects = { names: incomplete, expiredBelow: config.max_age > 0 ? after.state.first_seq : 0 }
    for (const object of incomplete) omissions.add(INCOMPLETE_OBJECT, [`${name}/${object}`])
    for (const object of extension?.unstableObjects ?? []) omissions.add(UNSTABLE_OBJECT, [`${name}/${object}`])
  }

  // A restore needs the server's description of the snapshot, and the record to recreate the consumers.
  const responseArtifact = await job.sink.storeBytes({
    ...describePart(name, 'response'),
    bytes: Buffer.from(response),
  })
  const recordArtifact = await job.sink.storeBytes({
    ...describePart(name, 'consumers'),
    bytes: Buffer.from(JSON.stringify(record)),
  })

  // Without a digest, nothing shows which of the deleted messages the snapshot has.
  const removed = countRemovedMessages(state, after.state)
  const warning = `${name}: up to ${removed} messages were deleted during the backup. The stream is larger than digestUpTo, so a verification compares only the number of messages`

  const folder = streamFolderName(name)
  return {
    name,
    artifacts: [artifact, responseArtifact, recordArtifact],
    record: { folder, created, version, bytes: state.bytes, storage: config.storage, subjects: config.subjects ?? [] },
    inventory,
    warning: removed > 0 && !content ? warning : undefined,
  }
}

/**
 * Takes the snapshot of a stream and uploads it. `config` and `state` of the result describe the stream when the
 * snapshot began.
 */
async function storeSnapshot(job: NatsBackupJob, js: JetStream, before: StreamInfo, withoutConsumers: boolean) {
  const { name } = before.config
  const version = getSnapshotVersion(js, before)
  const isExact = !isOlder(version, EXACT_SNAPSHOTS_VERSION)

  // List the subjects first, so that the extension can tell a subject that the snapshot lost from a new one.
  const canListSubjects = isExact && (before.state.num_subjects ?? 0) <= MAX_LISTED_SUBJECTS
  const subjectsBefore = canListSubjects
    ? new Set(await Array.fromAsync(listSubjects(js, name, '>'), ([subject]) => subject))
    : undefined

  // An exact snapshot lacks a message that is replaced while the snapshot is read, so it is extended with the
  // replacement.
  const snapshot = await openSnapshot(js, name, { created: before.created, withoutConsumers })
  const extended = isExact ? extendSnapshot(job, js, snapshot, subjectsBefore) : undefined
  const artifact = await job.sink.storeChunked({
    ...describePart(name, 'snapshot'),
    stream: extended?.stream ?? snapshot.stream,
  })

  const { response, config, state } = snapshot
  return { artifact, response, config, state, version, isExact, extension: extended?.extension }
}

function describePart(stream: string, kind: keyof typeof STREAM_PARTS) {
  const { file, role } = STREAM_PARTS[kind]
  return { part: `${streamFolderName(stream)}/${file}`, role, required: true }
}
