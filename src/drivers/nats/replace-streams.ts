/**
 * Commits a restore in place by replacing each live stream with the stream from the recovery point.
 *
 * The snapshot is downloaded and checked before the live stream is deleted. The new stream is restored in isolation, verified, and only
 * then opened to clients. An interrupted commit can resume: markers in the stream metadata identify finished streams, and a journal on the
 * server lists the streams that may be deleted.
 */
import { randomBytes } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { createMarkedDir, removeMarkedDir } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceCommitContext } from '../legacy.ts'
import { digestJson } from './inventory.ts'
import {
  API_ERRORS,
  findStream,
  isApiError,
  isClustered,
  isPermanentConsumer,
  type JetStream,
  listStreams,
  type StreamConfig,
  type StreamInfo,
  type StreamState,
} from './client.ts'
import { isolateStreamConfig, listChangedFields, loadStream, recreateMissingConsumers, RESTORE_MARKER_KEY } from './load-stream.ts'
import { withResumeSequences, type LastSequenceLookup, createLastSequenceLookup, repositionFollowers } from './followers.ts'
import { type ConsumersRecord, readStoredStream, selectStreamsToRestore, type StoredStream } from './artifacts.ts'
import { JOURNAL_STREAM_PREFIX, sortOriginsFirst } from './stream-selection.ts'
import { compareStream } from './verify.ts'

export interface ReplaceStreamsOptions {
  js: JetStream
  manifest: Manifest
  confirm: string
  filling: InPlaceCommitContext
  /** Repeats the precondition checks. Called only if no stream has been changed yet. */
  fresh(js: JetStream): Promise<void>
}

interface ReplaceState extends ReplaceStreamsOptions {
  marks: RestoreMarkers
  journal: NatsRestoreJournal
  restored: LastSequenceLookup
  notes: string[]
}

export async function replaceStreams(options: ReplaceStreamsOptions): Promise<InPlaceCommitResult> {
  const { js, manifest, confirm, filling } = options
  const names = selectStreamsToRestore(manifest, filling.choice.parts)
  const marks = createMarkers(manifest, confirm)
  const restored = createLastSequenceLookup(manifest, names)
  const streams = await readStreamsInOrder(manifest, filling, names)
  const done = { database: names.join(', ') }
  const journal = await openJournal(options, names, marks)
  if (!journal) return { ...done, notes: buildOperatorNotes(streams) }
  const work: ReplaceState = { ...options, marks, journal, restored, notes: [] }
  await createMarkedDir(filling.dir)
  try {
    for (const one of streams) await replaceStream(work, one)
  } finally {
    await removeMarkedDir(filling.dir)
  }
  await removeJournal(js, manifest)
  return { ...done, notes: [...work.notes, ...buildOperatorNotes(streams)] }
}

/** Reads the stored streams and sorts origins first, so that each follower finds its origin already restored. */
async function readStreamsInOrder(manifest: Manifest, { source }: InPlaceCommitContext, names: readonly string[]): Promise<StoredStream[]> {
  const all = new Map<string, StoredStream>()
  for (const name of names) all.set(name, await readStoredStream(manifest, source, name))
  return sortOriginsFirst([...all.values()].map(({ config }) => config)).map(({ name }) => all.get(name) as StoredStream)
}

/** Resumes or creates the journal. Returns undefined if an earlier attempt has already restored every stream. */
async function openJournal(
  { js, manifest, confirm, fresh }: ReplaceStreamsOptions,
  names: readonly string[],
  marks: RestoreMarkers,
): Promise<NatsRestoreJournal | undefined> {
  const found = await readJournal(js, manifest)
  if (found?.confirm === confirm) return found
  const live = new Map((await listStreams(js)).map((info) => [info.config.name, info]))
  if (names.every((name) => isDone(live.get(name), marks))) return undefined
  await fresh(js)
  const replaced = names.flatMap((name) => (live.has(name) ? [[name, live.get(name)?.created ?? '']] : []))
  const journal: NatsRestoreJournal = { confirm, replaced: Object.fromEntries(replaced) as Record<string, string> }
  await writeJournal(js, manifest, journal)
  return journal
}

const isDone = (info: StreamInfo | undefined, marks: RestoreMarkers): boolean => info !== undefined && marks.isDone(info)

async function replaceStream(work: ReplaceState, { parts, config, state, record }: StoredStream): Promise<void> {
  const { js, filling, marks } = work
  const { name } = parts
  if (isDone(await findStream(js, name), marks)) return
  const { context, source, dir } = filling
  context.onProgress({ phase: `fetch ${name}`, totalBytes: parts.snapshot.plainBytes ?? 0 })
  const file = join(dir, 'snapshot')
  await source.toFile(parts.snapshot, file)
  work.notes.push(...(await repositionFollowers(js, name, work.restored)))
  const placed = adaptReplicaCount(js, config)
  if (placed.num_replicas < config.num_replicas)
    work.notes.push(`${name} had ${config.num_replicas} replicas, but a single server keeps only one`)
  const onBytes = (bytes: number) => context.onProgress({ phase: `restore ${name}`, bytes })
  const load = { config: isolateStreamConfig(placed, marks.begun), state, file, signal: context.signal, onBytes }
  // Try the restore before deleting. If the server rejects it for any reason other than a name conflict, the live stream survives.
  await loadStream(js, load).catch(async (error: unknown) => {
    if (!isApiError(error, API_ERRORS.exists)) throw error
    await deleteReplaced(work, name)
    await loadStream(js, load).catch((failure: unknown) => {
      throw withResumeHint(work, name, failure)
    })
  })
  await rm(file)
  const added = await recreateMissingConsumers(js, placed, record)
  if (added.length > 0)
    work.notes.push(
      `the consumers ${added.join(', ')} of ${name} were missing from its snapshot, and were created again at their last acknowledged message`,
    )
  await requireMatchesInventory(work, name, record, added)
  await activateStream(work, placed, record)
}

const adaptReplicaCount = (js: JetStream, config: StreamConfig): StreamConfig => (isClustered(js) ? config : { ...config, num_replicas: 1 })

/**
 * Deletes a stream only if it is the confirmed one or a partial stream of this restore. The API deletes by name alone, so the check runs
 * immediately before the deletion.
 */
async function deleteReplaced({ js, marks, journal }: ReplaceState, name: string): Promise<void> {
  const found = await findStream(js, name)
  if (!found) return
  if (!marks.isBegun(found) && found.created !== journal.replaced[name]) throw streamRecreatedError(name)
  await js.ask(`STREAM.DELETE.${name}`)
}

function streamRecreatedError(name: string): HoldfastError {
  return errors.storeConflict(`Cannot replace ${name}: it is not the stream that was confirmed, but a newer one`, {
    object: name,
    next: `stop the program that creates ${name}, delete the stream if nobody needs it, and repeat the restore with the same confirmation`,
  })
}

/** Adds instructions for resuming to an error that occurred after the live stream was deleted. */
function withResumeHint({ manifest, confirm }: ReplaceState, name: string, error: unknown): unknown {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') return error
  const { code, message, object, details, retryable } = error
  return new HoldfastError(code, message, {
    object: object ?? name,
    details,
    retryable: retryable || code === 'SOURCE_UNFIT',
    cause: error,
    next: `${error.next}; then repeat the restore of ${manifest.id} with the confirmation ${confirm}: it continues with ${name}`,
  })
}

async function requireMatchesInventory(
  { js, manifest, filling: { context } }: ReplaceState,
  name: string,
  record: ConsumersRecord,
  added: readonly string[],
): Promise<void> {
  const { inventory = {} } = manifest
  const growing = (await findStream(js, name))?.config.mirror !== undefined
  const checks = await compareStream({
    js,
    context,
    inventory,
    name,
    compared: record.compared,
    added,
    depth: 'restore',
    where: 'live',
    growing,
  })
  const failures = checks.filter(({ ok }) => !ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
  if (failures.length === 0) return
  throw errors.verifyFailed(`${name} differs from the manifest, and accepts no messages: ${failures.join('; ')}`, {
    object: name,
    retryable: true,
  })
}

/** Opens the stream to clients by restoring its subjects, sources and limits in one update. */
async function activateStream(work: ReplaceState, config: StreamConfig, record: ConsumersRecord): Promise<void> {
  const { js, marks, notes, restored } = work
  const { sources, notes: told } = withResumeSequences(config, record.sources, restored, { itself: true })
  const wanted = { ...config, ...(sources && { sources }), metadata: { ...config.metadata, [RESTORE_MARKER_KEY]: marks.done } }
  const opened = await js.ask<StreamInfo>(`STREAM.UPDATE.${config.name}`, wanted)
  const changedFields = listChangedFields(wanted, opened.config)
  notes.push(...told)
  if (changedFields.length > 0) notes.push(`the server changed ${changedFields.join(', ')} of ${config.name}`)
}

/**
 * State of a restore in place, stored in a small stream on the server so that any worker can resume. It is written before the first stream
 * is deleted.
 */
export interface NatsRestoreJournal {
  confirm: string
  /** Streams that may be deleted, mapped to their creation times. A stream recreated since then does not match and is kept. */
  replaced: Record<string, string>
}

export interface RestoreMarkers {
  /** Metadata value while the stream is being restored. It is unique to this attempt. */
  begun: string
  done: string
  isBegun(info: StreamInfo): boolean
  isDone(info: StreamInfo): boolean
}

/** Creates the markers for stream metadata. They include the recovery point and the confirmation, so other restores do not match. */
function createMarkers(manifest: Manifest, confirm: string): RestoreMarkers {
  const restore = `${manifest.source}/${manifest.id} ${digestJson(confirm).slice(0, 16)}`
  const done = `${restore} done`
  const markOf = ({ config }: StreamInfo) => config.metadata?.[RESTORE_MARKER_KEY]
  return {
    begun: `${restore} begun ${randomBytes(6).toString('hex')}`,
    done,
    isBegun: (info) => markOf(info)?.startsWith(`${restore} begun `) ?? false,
    isDone: (info) => markOf(info) === done,
  }
}

const journalStreamName = ({ id }: Manifest): string => `${JOURNAL_STREAM_PREFIX}${id}`

/** Returns the journal that an earlier attempt wrote for this recovery point, if any. */
export async function readJournal(js: JetStream, manifest: Manifest): Promise<NatsRestoreJournal | undefined> {
  const name = journalStreamName(manifest)
  const found = await findStream(js, name)
  if (!found || found.state.messages === 0) return undefined
  return js.ask<{ message: { data: string } }>(`STREAM.MSG.GET.${name}`, { seq: found.state.last_seq }).then(
    ({ message }) => JSON.parse(Buffer.from(message.data, 'base64').toString('utf8')) as NatsRestoreJournal,
    (error: unknown) => {
      if (isApiError(error, API_ERRORS.noMessage)) return undefined
      throw error
    },
  )
}

/** Writes the journal, replacing any journal left by an abandoned restore. */
async function writeJournal(js: JetStream, manifest: Manifest, journal: NatsRestoreJournal): Promise<void> {
  const name = journalStreamName(manifest)
  const subject = `_holdfast.journal.${manifest.source}.${manifest.id}`
  await removeJournal(js, manifest)
  const replicas = isClustered(js) ? 3 : 1
  const config = { name, subjects: [subject], storage: 'file', retention: 'limits', num_replicas: replicas, max_msgs: 1 }
  // Fall back to one replica if the cluster has fewer than three servers.
  await js.ask(`STREAM.CREATE.${name}`, config).catch(() => js.ask(`STREAM.CREATE.${name}`, { ...config, num_replicas: 1 }))
  const stored = await js.nc.request(subject, JSON.stringify(journal), { timeout: 10_000 })
  const { stream } = stored.json<{ stream?: string }>()
  if (stream !== name) throw new Error(`${name} did not keep what was written into it: ${stored.string()}`)
}

async function removeJournal(js: JetStream, manifest: Manifest): Promise<void> {
  await js.ask(`STREAM.DELETE.${journalStreamName(manifest)}`).catch((error: unknown) => {
    if (!isApiError(error, API_ERRORS.streamNotFound)) throw error
  })
}

interface RestoredStream {
  config: StreamConfig
  state: StreamState
  record: ConsumersRecord
}

/** Returns notes for the operator about the side effects of replacing these streams. */
function buildOperatorNotes(streams: readonly RestoredStream[]): string[] {
  const named = (which: (one: RestoredStream) => boolean) => streams.filter(which).map(({ config }) => config.name)
  const about = (names: string[], say: (names: string) => string) => (names.length === 0 ? [] : [say(names.join(', '))])
  return [
    ...about(
      named(({ config }) => !config.mirror && config.duplicate_window !== 0),
      (names) => `message ids from before the restore are forgotten: messages that a publisher repeats are stored twice (${names})`,
    ),
    ...about(named(hasExpiredMessages), (names) => `messages older than the max_age of their stream are deleted at once: ${names}`),
    ...about(
      named(({ record }) => record.consumers.some((consumer) => !isPermanentConsumer(consumer))),
      (names) => `consumers that are not durable, or expire when unused, may be missing: their clients create them again (${names})`,
    ),
    ...about(
      named(({ record }) => record.consumers.some(({ num_ack_pending }) => num_ack_pending > 0)),
      (names) => `messages that were delivered but not acknowledged may be delivered again: ${names}`,
    ),
    'streams in other accounts and domains that copy from these will import everything again: Holdfast cannot see them',
  ]
}

const hasExpiredMessages = ({ config: { max_age }, state }: RestoredStream): boolean =>
  max_age > 0 && state.messages > 0 && Date.parse(state.first_ts) + max_age / 1e6 < Date.now()
