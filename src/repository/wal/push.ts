/** Archives one WAL file. This module is loaded in a new process for every segment, so keep its imports light. */
import { randomBytes } from 'node:crypto'
import { type FileHandle, open, stat } from 'node:fs/promises'
import { basename } from 'node:path'
import { signRecord } from '../catalog/signed-records.ts'
import type { Signer } from '../catalog/signing.ts'
import { errors, messageOf, hasErrorCode, isIntegrityError } from '../../core/errors.ts'
import { VERSION } from '../../core/version.ts'
import { parseHistory } from '../../core/wal/lsns.ts'
import { createArtifactSink } from '../stream/artifact-sink.ts'
import { readObject, type Store, abortPendingUploads, listObjects, tolerateDeniedCleanup } from '../stores/store.ts'
import {
  findWalRecord,
  parseWalName,
  type ReadableWalArchive,
  walFilePrefix,
  type WalName,
  type WalRecord,
  walRecordKey,
  walRecordSchema,
} from './layout.ts'
import { readWalFileSystemId } from './system-id.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'

export interface WritableWalArchive extends ReadableWalArchive {
  store: Store
  signer: Signer | undefined
  recipients: readonly string[]
  compressionLevel: number
  /**
   * The decryption key, if this machine has it. Used only to find the cluster of a file that an earlier version
   * archived.
   */
  identityFile?: string
}

interface WalPushResult {
  name: string
  /**
   * The result of the push: `archived` if the file was stored now, or `same` if it was already archived with identical
   * content.
   */
  outcome: 'archived' | 'same'
  plainBytes: number
  storedBytes: number
}

const SHARED_ARCHIVE_HINT = 'find out which other server uses this archive, and give each server its own'
/** The advice if a cluster has two histories on one timeline. */
export const DIVERGED_CLUSTER_HINT =
  'either an older copy of the data directory was put back, or a copy of this cluster runs on another server. To keep the data of this server, give it a new archive and take a full backup: see "When a file conflicts" in docs/wal.md'

const MIB = 1024 * 1024
/**
 * The maximum size of a file that is uploaded in one request. Unlike a multipart upload, an interrupted request leaves
 * no data behind.
 */
const MAX_SINGLE_REQUEST_BYTES = 64 * MIB
/**
 * Returns an upper bound for the size of data after zstd compression and age encryption, assuming that the data is
 * incompressible.
 */
const estimateMaxStoredBytes = (bytes: number): number => bytes + Math.ceil(bytes / 100) + MIB

/**
 * Archives a WAL file: uploads the data, and then a signed metadata record that refers to the data. Resolves once both
 * are durable. Idempotent. Concurrent calls for the same file never delete each other's data. A PostgreSQL file is
 * stored in the folder of its cluster.
 *
 * @throws STORE_CONFLICT if the same cluster has archived different content under the same name. That content is kept.
 * @throws INPUT_INVALID if the file is unreadable, is a truncated segment, or changes during the push.
 */
export const pushWal = (archive: WritableWalArchive, path: string, signal?: AbortSignal): Promise<WalPushResult> =>
  pushFile(archive, path, { signal })

/** The cluster that a receiver streams from. */
export interface StreamedCluster {
  systemId: string
  segmentBytes: number
}

/** Like {@link pushWal}, for a segment, piece or history file that is not in a data directory. */
export const pushStreamedWal = (
  archive: WritableWalArchive,
  path: string,
  from: StreamedCluster & { signal: AbortSignal },
) => pushFile(archive, path, { signal: from.signal, cluster: from })

/** The number of WAL files that are transferred at once. It hides the latency of a remote store. */
export const WAL_CONCURRENCY = 6

/**
 * Like {@link pushWal} for several files. Their data is uploaded concurrently, but a record is written only after the
 * file before it is archived. So neither a failure nor a killed process leaves a gap.
 */
export async function pushWalInOrder(
  archive: WritableWalArchive,
  paths: readonly string[],
  { signal, onArchived }: { signal: AbortSignal; onArchived(path: string): Promise<unknown> },
): Promise<void> {
  let last: Promise<unknown> | undefined
  await forEachConcurrently(paths, WAL_CONCURRENCY, (path) => {
    const predecessor = last
    last = pushFile(archive, path, { signal, predecessor })
      .then(() => predecessor)
      .then(() => onArchived(path))
    return last
  })
}

async function pushFile(
  archive: WritableWalArchive,
  path: string,
  options: Pick<PushJob, 'signal' | 'predecessor' | 'cluster'>,
): Promise<WalPushResult> {
  const fileName = parseWalName(basename(path))
  const store = tolerateDeniedCleanup(archive.store)
  // Check the ID first, so that a file found in the wrong repository does not count as archived.
  await store.checkId?.()
  const file = await open(path).catch((error: unknown) => {
    const next =
      'pass the path that the database provides: %p in archive_command of PostgreSQL, relative to its data directory'
    throw errors.inputInvalid(`Cannot read ${path}: ${messageOf(error)}`, { object: path, next, cause: error })
  })
  try {
    const size = await validateWalFileSize(file, path, fileName)
    const name = { ...fileName, systemId: options.cluster?.systemId ?? (await readWalFileSystemId(path, fileName)) }
    const job = { archive: { ...archive, store }, name, file, path, ...options }
    const pushed = (await compareWithArchived(job)) ?? (await compareWithUnlabeled(job)) ?? (await archiveFile(job))
    if (size > MAX_SINGLE_REQUEST_BYTES) await abortPendingUploads(store, walFilePrefix(archive.archive, name))
    const { plainBytes, storedBytes } = pushed.record.artifact
    return { name: name.name, outcome: pushed.outcome, plainBytes, storedBytes }
  } finally {
    await file.close()
  }
}

type PushOutcome = Pick<WalPushResult, 'outcome'> & { record: WalRecord }

interface PushJob {
  archive: WritableWalArchive
  name: WalName
  file: FileHandle
  path: string
  signal: AbortSignal | undefined
  /** The record is written only after this promise has resolved. */
  predecessor?: Promise<unknown>
  cluster?: StreamedCluster
}

async function archiveFile(job: PushJob): Promise<PushOutcome> {
  const { archive, name } = job
  const stored = await storeContent(job)
  if ('record' in stored) return stored
  const { artifact } = stored
  const { record, bytes } = await createSignedWalRecord(job, artifact).catch(async (error: unknown) => {
    await archive.store.delete(artifact.key)
    throw error
  })
  const key = walRecordKey(archive.archive, name)
  // If this throws, the record may have been stored nevertheless, so the data must stay.
  await archive.store.put(key, bytes, { ifAbsent: true })
  // Without conditional writes, a concurrent call may replace the record. Pruning the WAL file removes the unreferenced
  // data. Only the stored record tells which of several concurrent attempts won.
  if ((await readObject(archive.store, key)).equals(bytes)) return { outcome: 'archived', record }
  await archive.store.delete(artifact.key)
  return compareWithWinner(job)
}

async function createSignedWalRecord(
  { archive, name, file, signal, predecessor, cluster }: PushJob,
  artifact: WalRecord['artifact'],
) {
  await predecessor
  signal?.throwIfAborted()
  const record: WalRecord = {
    format: 'holdfast/v1',
    type: 'wal',
    archive: archive.archive,
    name: name.name,
    systemId: name.systemId,
    archivedAt: new Date().toISOString(),
    writtenAt: (await file.stat()).mtime.toISOString(),
    holdfastVersion: VERSION,
    segmentBytes: name.kind === 'piece' ? cluster?.segmentBytes : undefined,
    artifact,
    encryption: { recipients: [...archive.recipients] },
    history: name.kind === 'history' ? parseHistory(await file.readFile('utf8')) : undefined,
  }
  return { record, bytes: signRecord(archive, walRecordSchema, record).bytes }
}

/** Uploads the data under a random key, so that concurrent and stale attempts cannot overwrite each other. */
async function storeContent(job: PushJob): Promise<{ artifact: WalRecord['artifact'] } | PushOutcome> {
  const { archive, name, file, path, signal } = job
  const before = await file.stat()
  const sink = createArtifactSink({
    store: archive.store,
    prefix: walFilePrefix(archive.archive, name),
    attempt: 1,
    recipients: archive.recipients,
    compressionLevel: archive.compressionLevel,
    firstPartBytes:
      before.size <= MAX_SINGLE_REQUEST_BYTES ? estimateMaxStoredBytes(before.size) : MAX_SINGLE_REQUEST_BYTES,
    signal,
  })
  const part = randomBytes(8).toString('hex')
  try {
    // Reading the file twice is cheaper than passing it to zstd through this process.
    const content = { contentBlake3: await digestOfFile(path, signal), plainBytes: before.size }
    const artifact = { ...(await sink.storeFile({ part, role: 'wal', required: true, file: path })), ...content }
    const after = await stat(path).catch(() => undefined)
    if (before.ino !== after?.ino || before.size !== after.size || before.mtimeMs !== after.mtimeMs) {
      await archive.store.delete(artifact.key)
      throw errors.inputInvalid(`Cannot archive ${path}: it changed while it was read`, {
        object: path,
        next: 'archive a file only after the database has finished it',
      })
    }
    return { artifact: walRecordSchema.shape.artifact.parse(artifact) }
  } catch (error) {
    // A concurrent push finished first and aborted this upload as a leftover.
    if (hasErrorCode(error, 'NOT_FOUND')) return compareWithWinner(job, error)
    throw error
  }
}

async function compareWithWinner(job: PushJob, cause?: unknown): Promise<PushOutcome> {
  const outcome = await compareWithArchived(job)
  if (outcome) return outcome
  throw (
    cause ??
    errors.storeConflict(`a concurrent operation deleted the record of ${job.name.name}`, { object: job.name.name })
  )
}

/**
 * Like {@link compareWithArchived}, for a file of the same name that an earlier version stored outside the cluster's
 * folder. A different file is a conflict only if it is known to come from the same cluster.
 */
async function compareWithUnlabeled(job: PushJob): Promise<PushOutcome | undefined> {
  const { systemId, ...name } = job.name
  if (systemId === undefined || name.kind === 'piece') return undefined
  try {
    return await compareWithArchived({ ...job, name })
  } catch (error) {
    if (!hasErrorCode(error, 'STORE_CONFLICT') && !isIntegrityError(error)) throw error
    const { identifyUnlabeledFile } = await import('./clusters.ts')
    if ((await identifyUnlabeledFile(job.archive, name.name)) === systemId) throw error
    return undefined
  }
}

/**
 * Compares the local file with the archived file of the same name. Returns the outcome `same` if they match, or
 * undefined if the file is not archived. Throws if the archived file differs or is damaged.
 */
async function compareWithArchived(job: PushJob): Promise<PushOutcome | undefined> {
  const { archive, store } = job.archive
  const objects = await listObjects(store, walFilePrefix(archive, job.name))
  const record =
    objects.some(({ key }) => key === walRecordKey(archive, job.name)) && (await findWalRecord(job.archive, job.name))
  if (!record) return undefined
  const { name, archivedAt, artifact } = record
  const digest = await digestOfFile(job.path)
  if (digest !== artifact.contentBlake3) {
    throw errors.storeConflict(
      `Cannot archive ${name}: ${archive} already has a different file of that name, archived at ${archivedAt} with BLAKE3 ${artifact.contentBlake3}; this one has ${digest}`,
      { object: name, next: job.name.kind === 'other' ? SHARED_ARCHIVE_HINT : DIVERGED_CLUSTER_HINT },
    )
  }
  const { size } = objects.find(({ key }) => key === artifact.key) ?? {}
  if (size !== artifact.storedBytes) {
    throw errors.integrity(
      `${archive} has a damaged ${name}: ${size === undefined ? 'its data is missing' : `it has ${size} bytes`} instead of ${artifact.storedBytes} bytes`,
      {
        object: artifact.key,
        next: `take a new base backup; to archive this file again, delete ${name} from the archive`,
      },
    )
  }
  return { outcome: 'same', record }
}

/**
 * Validates the size of a WAL file and returns it in bytes. Throws INPUT_INVALID unless a segment's size is a power of
 * two from 1 MiB to 1 GiB, so that recovery never receives a truncated segment.
 */
async function validateWalFileSize(file: FileHandle, path: string, { kind }: WalName): Promise<number> {
  const stats = await file.stat()
  const isSegment = kind === 'segment' || kind === 'partial'
  const hasValidSize =
    !isSegment || (stats.size >= MIB && stats.size <= 1024 * MIB && Number.isInteger(Math.log2(stats.size)))
  if (stats.isFile() && hasValidSize) return stats.size
  const problem = stats.isFile() ? `is not a whole WAL segment: it has ${stats.size} bytes` : 'is not a file'
  throw errors.inputInvalid(`${path} ${problem}`, { object: path, next: 'archive whole segments only' })
}
