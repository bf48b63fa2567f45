/**
 * Replaces live NATS streams with the streams from a backup. This is the final step of a restore in place.
 *
 * Each stream's snapshot is downloaded and checked before the live stream is deleted. The new stream is restored and
 * verified before clients can publish to it. A retry resumes after an interruption: each finished stream is marked in
 * its metadata, and a journal lists the live streams that the restore may delete.
 */
import { randomBytes } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { amendError, errors, HoldfastError } from '../../core/errors.ts'
import { omissionWarnings } from '../../core/points/omissions.ts'
import type { ConfirmedJob, InPlaceCommitResult } from '../../driver-kit/driver.ts'
import { type NatsRestoreJob, readStoredStream, selectStreamsToRestore, type StoredStream } from './artifacts.ts'
import {
  findStream,
  isPermanentConsumer,
  type JetStream,
  listStreams,
  OFFLINE,
  type StreamConfig,
  type StreamInfo,
  streamInfo,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import {
  createLastSequenceLookup,
  type LastSequenceLookup,
  repositionFollowers,
  withResumeSequences,
} from './mirror-followers.ts'
import { digestJson } from './inventory.ts'
import { isolateStreamConfig, listChangedFields, RESTORE_MARKER_KEY, restoreStream } from './load-stream.ts'
import { readJournal, removeJournal, type RestoreJournal, writeJournal } from './restore-journal.ts'
import { requireServerAccepts } from './server-limits.ts'
import { doSubjectsOverlap, sortOriginsFirst } from './stream-selection.ts'
import { compareStream } from './verify.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'

type CommitJob = ConfirmedJob<NatsSourceConfig>

/**
 * Returns the marker that a restore stores in a stream's metadata, so that a retry knows whether the stream is `begun`
 * or `done`. The backup ID and a hash of the `--confirm` value tie the marker to this restore.
 */
const formatMarker = ({ manifest, confirm }: CommitJob, state: 'begun' | 'done'): string =>
  `${manifest.source}/${manifest.id} ${digestJson(confirm).slice(0, 16)} ${state}`

const hasMarker = (job: CommitJob, info: StreamInfo | undefined, state: 'begun' | 'done'): boolean =>
  info?.config.metadata?.[RESTORE_MARKER_KEY]?.startsWith(formatMarker(job, state)) === true

/**
 * Replaces the selected live streams with the streams from the recovery point. Resumes the work of an interrupted
 * attempt.
 * @param checkPreconditions - Called before the first change, unless an earlier attempt has already started to replace
 *   streams. Returns notes for the operator.
 */
export async function replaceStreams(
  job: CommitJob,
  js: JetStream,
  checkPreconditions: () => Promise<string[]>,
): Promise<InPlaceCommitResult> {
  const { manifest, confirm } = job
  const stored = new Map<string, StoredStream>()
  for (const stream of selectStreamsToRestore(job)) stored.set(stream.name, await readStoredStream(job, stream))
  const names = [...stored.keys()]
  // Restore origins first, so that each follower finds its origin already restored.
  const streams = sortOriginsFirst([...stored.values()].map(({ config }) => config)).flatMap(
    ({ name }) => stored.get(name) ?? [],
  )
  const omitted = omissionWarnings(manifest.omissions).map(({ message }) => `from the backup: ${message}`)
  const result = { database: names.join(', '), notes: [...describeSideEffects(streams), ...omitted] }

  let journal = await readJournal(js, job)
  if (journal?.confirm !== confirm) {
    const live = (await listStreams(js)).filter((info) => stored.has(info.config.name))
    // An earlier attempt may have restored every stream and removed its journal.
    if (live.filter((info) => hasMarker(job, info, 'done')).length === names.length) return result
    const notes = await checkPreconditions()
    await requireServerAccepts(
      js,
      streams.map((stream) => ({ ...stream, config: fitReplicas(js, stream.config) })),
      live,
    )
    journal = {
      id: manifest.id,
      confirm,
      notes,
      replaced: Object.fromEntries(live.map((info) => [info.config.name, info.created])),
    }
    await writeJournal(js, job, journal, names.length - live.length)
  }
  const restored = createLastSequenceLookup(manifest, names)
  const notes = [...journal.notes]
  for (const stream of streams) {
    if (hasMarker(job, await findLiveStream(js, stream.name, journal), 'done')) continue
    notes.push(...(await replaceStream(job, js, stream, journal, restored)))
  }
  job.onProgress({ phase: 'clean up' })
  await removeJournal(js, job)
  return { ...result, notes: [...notes, ...result.notes] }
}

/** Like `findStream`, but also finds a stream that was offline when the restore was confirmed. */
const findLiveStream = async (js: JetStream, name: string, { replaced }: RestoreJournal) =>
  replaced[name] === OFFLINE ? (await listStreams(js)).find(({ config }) => config.name === name) : findStream(js, name)

const fitReplicas = (js: JetStream, config: StreamConfig): StreamConfig =>
  js.cluster === undefined ? { ...config, num_replicas: 1 } : config

/** Replaces one stream and returns notes for the operator. */
async function replaceStream(
  job: CommitJob,
  js: JetStream,
  stream: StoredStream,
  journal: RestoreJournal,
  restored: LastSequenceLookup,
) {
  const { name, snapshot, state, record } = stream
  const file = join(job.dir, 'snapshot')
  job.onProgress({ phase: `fetch ${name}`, totalBytes: snapshot.plainBytes ?? 0 })
  await job.artifacts.toFile(snapshot, file)
  const notes = await repositionFollowers(js, name, restored)
  const config = fitReplicas(js, stream.config)
  if (config.num_replicas < stream.config.num_replicas)
    notes.push(`${name} had ${stream.config.num_replicas} replicas, but a single server keeps only one`)

  // The random suffix identifies the partial stream of this attempt.
  const isolated = isolateStreamConfig(config, `${formatMarker(job, 'begun')} ${randomBytes(6).toString('hex')}`)
  const onBytes = (bytes: number) => job.onProgress({ phase: `restore ${name}`, bytes })
  await deleteReplaced(job, js, name, journal)
  job.onProgress({ phase: `recreate ${name}` })
  const recreated = await restoreStream(
    js,
    { config: isolated, state, file, signal: job.signal, onBytes },
    record,
  ).catch((error: unknown) => {
    throw withResumeHint(job, name, error)
  })
  await rm(file)
  job.onProgress({ phase: `verify ${name}` })
  if (recreated.length > 0)
    notes.push(
      `the consumers ${recreated.join(', ')} of ${name} were missing from its snapshot, and were recreated at their last acknowledged message`,
    )
  // The server skips messages whose own TTL has expired. For max_age it writes the markers when the stream is opened.
  const expired = config['subject_delete_marker_ttl'] ? state.messages - (await streamInfo(js, name)).state.messages : 0
  if (expired > 0)
    notes.push(`up to ${expired} keys of ${name} expired since the backup, and left no delete marker for its watchers`)

  const checks = await compareStream(job, js, { name, recreated }, { depth: 'restore', settleMs: 10_000 })
  const failures = checks.filter(({ ok }) => !ok).map(formatFailedCheck)
  if (failures.length > 0)
    throw errors.verifyFailed(`${name} differs from the manifest, and accepts no messages: ${failures.join('; ')}`, {
      object: name,
      retryable: true,
    })

  await releaseSubjects(js, config, journal)
  // Open the stream to clients by restoring its subjects, sources and message expiry in one update.
  const resumed = withResumeSequences(config, record.sources, restored, { isRestored: true })
  const final = {
    ...config,
    sources: resumed.sources,
    metadata: { ...config.metadata, [RESTORE_MARKER_KEY]: formatMarker(job, 'done') },
  }
  const changed = listChangedFields(final, (await js.request<StreamInfo>(`STREAM.UPDATE.${name}`, final)).config)
  notes.push(...resumed.notes)
  if (changed.length > 0) notes.push(`the server changed ${changed.join(', ')} of ${name}`)
  return notes
}

/**
 * Removes the subjects of a restored stream from the live streams that the restore has yet to replace. A subject may
 * have moved to another stream since the backup, and the server allows only one stream for it.
 */
async function releaseSubjects(
  js: JetStream,
  { name, subjects = [] }: StreamConfig,
  { replaced }: RestoreJournal,
): Promise<void> {
  const overlaps = (other: string) => subjects.some((subject) => doSubjectsOverlap(subject, other))
  for (const { config, created } of await listStreams(js)) {
    if (config.name === name || created !== replaced[config.name] || !config.subjects?.some(overlaps)) continue
    const kept = config.subjects.filter((subject) => !overlaps(subject))
    await js.request(`STREAM.UPDATE.${config.name}`, {
      ...config,
      subjects: kept.length > 0 ? kept : [`_holdfast.${config.name}`],
    })
  }
}

/**
 * Deletes a live stream so that the restore can replace it. Also deletes a partly restored stream that an earlier
 * attempt left.
 *
 * @throws STORE_CONFLICT if an application has recreated the stream since the operator confirmed the restore.
 */
async function deleteReplaced(job: CommitJob, js: JetStream, name: string, journal: RestoreJournal): Promise<void> {
  const live = await findLiveStream(js, name, journal)
  if (!live) return
  // The API deletes by name, so compare the creation time immediately before deleting.
  if (!hasMarker(job, live, 'begun') && live.created !== journal.replaced[name])
    throw errors.storeConflict(
      `Cannot replace ${name}: the stream was recreated or came back online after the restore was confirmed`,
      {
        object: name,
        next: `stop the program that creates ${name}, delete the stream if it is not needed, and repeat the restore with the same confirmation`,
      },
    )
  await js.request(`STREAM.DELETE.${name}`)
}

/**
 * Extends an error with instructions for resuming the restore. Used for errors that occur after the live stream was
 * deleted.
 */
function withResumeHint({ manifest, confirm }: CommitJob, name: string, error: unknown): unknown {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') return error
  return amendError(error, {
    object: error.object ?? name,
    retryable: error.retryable || error.code === 'SOURCE_UNFIT',
    next: `${error.next}; then repeat the restore of ${manifest.id} with the confirmation ${confirm}: it continues with ${name}`,
  })
}

/**
 * Removes the journal of a restore that has not changed any stream. Otherwise the journal stays, so that the restore
 * can resume.
 */
export async function rollBackStreams(job: NatsRestoreJob, js: JetStream): Promise<void> {
  const journal = await readJournal(js, job)
  if (!journal) return
  const created = new Map((await listStreams(js)).map((info) => [info.config.name, info.created]))
  if (selectStreamsToRestore(job).every(({ name }) => created.get(name) === journal.replaced[name]))
    await removeJournal(js, job)
}

/** Returns notes for the operator about the side effects of replacing these streams. */
function describeSideEffects(streams: readonly StoredStream[]): string[] {
  const note = (text: string, applies: (stream: StoredStream) => boolean) => {
    const names = streams.filter(applies).map(({ name }) => name)
    return names.length === 0 ? [] : [`${text} (${names.join(', ')})`]
  }
  const isDeduplicated = ({ config }: StoredStream) => !config.mirror && config.duplicate_window !== 0
  const hasExpired = ({ config: { max_age }, state }: StoredStream) =>
    max_age > 0 && state.messages > 0 && Date.parse(state.first_ts) + max_age / 1e6 < Date.now()
  const hasEphemeral = ({ record }: StoredStream) => !record.consumers.every(isPermanentConsumer)
  const hasPending = ({ record }: StoredStream) => record.consumers.some(({ num_ack_pending }) => num_ack_pending > 0)
  return [
    ...note(
      'the restore resets duplicate detection: messages that a publisher repeats are stored twice',
      isDeduplicated,
    ),
    ...note('messages older than the max_age of their stream are deleted at once', hasExpired),
    ...note(
      'consumers that are not durable, or expire when unused, may be missing: their clients recreate them',
      hasEphemeral,
    ),
    ...note('messages that were delivered but not acknowledged may be delivered again', hasPending),
    'streams in other accounts and domains that copy from these will import everything again: Holdfast cannot detect such streams',
  ]
}
