/** Archives one WAL file. This module is loaded in a new process for every segment, so keep its imports light. */
import { randomBytes } from 'node:crypto'
import type { Stats } from 'node:fs'
import { open, stat } from 'node:fs/promises'
import { basename } from 'node:path'
import { Readable } from 'node:stream'
import { signRecord } from '../catalog/signed-records.ts'
import { blake3Hex, type Signer, type Verifier } from '../catalog/signing.ts'
import { errors, messageOf, hasErrorCode } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import { VERSION } from '../../core/version.ts'
import { parseHistory } from '../../core/wal/lsns.ts'
import { type ArtifactSink, createArtifactSink } from '../stream/artifact-sink.ts'
import { readObject, type Store, abortPendingUploads, listObjects, tolerateDeniedCleanup } from '../stores/store.ts'
import {
  parseWalName,
  type ReadableWalArchive,
  readWalRecord,
  requireWholePiece,
  walFilePrefix,
  type WalName,
  type WalRecord,
  walRecordKey,
  walRecordSchema,
} from './layout.ts'
import { isUnusableCopy, verifyWalCopy } from './lost-files.ts'
import { readWalFileSystemId } from './system-id.ts'
import { forEachConcurrently, mapConcurrently } from '../../util/concurrency/parallel.ts'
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
 * stored in the folder of its cluster. If the archived file is damaged, a further copy is stored next to it.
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

/**
 * Like {@link pushWal}, for segments, pieces or history files that are in memory. Stores none if any is a conflict.
 *
 * @throws INTEGRITY if the size of a piece differs from its range.
 */
export async function pushStreamedWal(
  archive: WritableWalArchive,
  files: readonly ({ name: string; bytes: Buffer } & Pick<WalContent, 'lastCommitAt'>)[],
  { signal, systemId, segmentBytes }: StreamedCluster & { signal: AbortSignal },
): Promise<void> {
  const jobs = files.map(({ name, bytes, lastCommitAt }): PushJob => {
    requireWholePiece(name, bytes.length)
    const content: WalContent = {
      size: bytes.length,
      writtenAt: new Date(),
      lastCommitAt,
      digest: async () => blake3Hex(bytes),
      readText: async () => bytes.toString(),
      store: (sink, part) => sink.storeStream({ ...part, stream: Readable.from([bytes]) }),
    }
    return { archive, name: { ...parseWalName(name), systemId }, content, signal, segmentBytes }
  })

  await archive.store.checkId?.()
  const compare = async (job: PushJob) => ({ job, found: await compareWithArchived(job) })
  const compared = await mapConcurrently(jobs, compare, WAL_CONCURRENCY)
  await forEachConcurrently(compared, WAL_CONCURRENCY, ({ job, found }) => storeUnlessArchived(job, found))
}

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
  options: Pick<PushJob, 'signal' | 'predecessor'>,
): Promise<WalPushResult> {
  const fileName = parseWalName(basename(path))
  // Check the ID first, so that a file found in the wrong repository does not count as archived.
  await archive.store.checkId?.()
  const file = await open(path).catch((error: unknown) => {
    const next =
      'pass the path that the database provides: %p in archive_command of PostgreSQL, relative to its data directory'
    throw errors.inputInvalid(`Cannot read ${path}: ${messageOf(error)}`, { object: path, next, cause: error })
  })
  try {
    const before = await file.stat()
    validateWalFileSize(before, path, fileName)
    const name = { ...fileName, systemId: await readWalFileSystemId(path, fileName) }
    const digest = () => digestOfFile(path, options.signal)
    const store: WalContent['store'] = async (sink, part) => {
      // Reading the file twice is cheaper than passing it to zstd through this process.
      const measured = { contentBlake3: await digest(), plainBytes: before.size }
      const artifact = { ...(await sink.storeFile({ ...part, file: path })), ...measured }
      const after = await stat(path).catch(() => undefined)
      if (before.ino === after?.ino && before.size === after.size && before.mtimeMs === after.mtimeMs) return artifact
      await tolerateDeniedCleanup(archive.store).delete(artifact.key)
      throw errors.inputInvalid(`Cannot archive ${path}: it changed while it was read`, {
        object: path,
        next: 'archive a file only after the database has finished it',
      })
    }
    const content = { size: before.size, writtenAt: before.mtime, digest, store, readText: () => file.readFile('utf8') }
    const job = { archive, name, content, ...options }
    return await storeUnlessArchived(job, await compareWithArchived(job))
  } finally {
    await file.close()
  }
}

/** The bytes to archive, in a file or in memory. */
interface WalContent {
  size: number
  writtenAt: Date
  lastCommitAt?: WalRecord['lastCommitAt']
  digest(): Promise<string>
  readText(): Promise<string>
  /** Uploads the bytes. The result includes their digest and size. */
  store(sink: ArtifactSink, part: Pick<Artifact, 'part' | 'role' | 'required'>): Promise<Artifact>
}

interface PushJob {
  archive: WritableWalArchive
  name: WalName
  content: WalContent
  signal: AbortSignal | undefined
  /** The record is written only after this promise has resolved. */
  predecessor?: Promise<unknown>
  /** The segment size of the cluster, which the record of a piece needs. */
  segmentBytes?: number
}

type PushOutcome = Pick<WalPushResult, 'outcome'> & { record: WalRecord }

/** `same` is set if an intact copy matches. Otherwise `nextCopy` is the number under which to store the content. */
type ArchivedCopies = { same?: PushOutcome; nextCopy: number }

async function storeUnlessArchived(given: PushJob, { same, nextCopy }: ArchivedCopies): Promise<WalPushResult> {
  const job = { ...given, archive: { ...given.archive, store: tolerateDeniedCleanup(given.archive.store) } }
  const { archive, name, content } = job
  const { outcome, record } = same ?? (await compareWithUnlabeled(job)) ?? (await archiveCopy(job, nextCopy))
  if (content.size > MAX_SINGLE_REQUEST_BYTES)
    await abortPendingUploads(archive.store, walFilePrefix(archive.archive, name))
  const { plainBytes, storedBytes } = record.artifact
  return { name: name.name, outcome, plainBytes, storedBytes }
}

async function archiveCopy(job: PushJob, copy: number): Promise<PushOutcome> {
  const { archive, name } = job
  const stored = await storeContent(job)
  if ('record' in stored) return stored
  const { artifact } = stored
  const { record, bytes } = await createSignedWalRecord(job, artifact).catch(async (error: unknown) => {
    await archive.store.delete(artifact.key)
    throw error
  })
  const key = walRecordKey(archive.archive, name, copy)
  // If this throws, the record may have been stored nevertheless, so the data must stay.
  await archive.store.put(key, bytes, { ifAbsent: true })
  // Without conditional writes, a concurrent call may replace the record. Pruning the WAL file removes the unreferenced
  // data. Only the stored record tells which of several concurrent attempts won.
  if ((await readObject(archive.store, key)).equals(bytes)) return { outcome: 'archived', record }
  await archive.store.delete(artifact.key)
  return compareWithWinner(job)
}

async function createSignedWalRecord(
  { archive, name, content, signal, predecessor, segmentBytes }: PushJob,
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
    writtenAt: content.writtenAt.toISOString(),
    lastCommitAt: content.lastCommitAt,
    holdfastVersion: VERSION,
    segmentBytes: name.kind === 'piece' ? segmentBytes : undefined,
    artifact,
    encryption: { recipients: [...archive.recipients] },
    history: name.kind === 'history' ? parseHistory(await content.readText()) : undefined,
  }
  return { record, bytes: signRecord(archive, walRecordSchema, record).bytes }
}

/** Uploads the data under a random key, so that concurrent and stale attempts cannot overwrite each other. */
async function storeContent(job: PushJob): Promise<{ artifact: WalRecord['artifact'] } | PushOutcome> {
  const { archive, name, content, signal } = job
  const sink = createArtifactSink({
    store: archive.store,
    prefix: walFilePrefix(archive.archive, name),
    attempt: 1,
    recipients: archive.recipients,
    compressionLevel: archive.compressionLevel,
    firstPartBytes:
      content.size <= MAX_SINGLE_REQUEST_BYTES ? estimateMaxStoredBytes(content.size) : MAX_SINGLE_REQUEST_BYTES,
    signal,
  })
  try {
    const artifact = await content.store(sink, { part: randomBytes(8).toString('hex'), role: 'wal', required: true })
    return { artifact: walRecordSchema.shape.artifact.parse(artifact) }
  } catch (error) {
    // A concurrent push finished first and aborted this upload as a leftover.
    if (hasErrorCode(error, 'NOT_FOUND')) return compareWithWinner(job, error)
    throw error
  }
}

async function compareWithWinner(job: PushJob, cause?: unknown): Promise<PushOutcome> {
  const { same } = await compareWithArchived(job)
  if (same) return same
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
    return (await compareWithArchived({ ...job, name })).same
  } catch (error) {
    if (!hasErrorCode(error, 'STORE_CONFLICT')) throw error
    const { identifyUnlabeledFile } = await import('./clusters.ts')
    if ((await identifyUnlabeledFile(job.archive, name.name)) === systemId) throw error
    return undefined
  }
}

/**
 * Compares the content with each archived copy of that name.
 *
 * @throws STORE_CONFLICT if a record describes other content, even if its data is damaged.
 */
async function compareWithArchived(job: PushJob): Promise<ArchivedCopies> {
  const { archive, name } = job
  const ignoreDamage = (error: unknown) => (isUnusableCopy(error) ? undefined : Promise.reject(error))
  const keys = (await listObjects(archive.store, walFilePrefix(archive.archive, name))).map(({ key }) => key)
  const lenient = { ...archive, verifier: acceptUnknownKeys(archive.verifier) }
  let copy = 1
  for (; keys.includes(walRecordKey(archive.archive, name, copy)); copy++) {
    const stored = await readWalRecord(lenient, name, copy).catch(ignoreDamage)
    if (!stored) continue
    requireSameContent(name, stored.record, await job.content.digest())
    const record = await verifyWalCopy(archive, name, copy).catch(ignoreDamage)
    if (record) return { same: { outcome: 'same', record }, nextCopy: copy }
  }
  return { nextCopy: copy }
}

/** A record with an unknown signing key may be the intact work of another server, so it can still show a conflict. */
const acceptUnknownKeys = (verifier: Verifier): Verifier => ({
  ...verifier,
  verify(record, object) {
    const { keyId } = (record as { signature?: { keyId?: unknown } }).signature ?? {}
    return typeof keyId === 'string' && !verifier.trusts(keyId) ? keyId : verifier.verify(record, object)
  },
})

function requireSameContent({ kind }: WalName, { archive, name, archivedAt, artifact }: WalRecord, digest: string) {
  if (digest === artifact.contentBlake3) return
  throw errors.storeConflict(
    `Cannot archive ${name}: ${archive} already has a different file of that name, archived at ${archivedAt} with BLAKE3 ${artifact.contentBlake3}; this one has ${digest}`,
    { object: name, next: kind === 'other' ? SHARED_ARCHIVE_HINT : DIVERGED_CLUSTER_HINT },
  )
}

/**
 * Throws INPUT_INVALID unless a segment's size is a power of two from 1 MiB to 1 GiB, so that recovery never receives a
 * truncated segment. Pieces come only from a receiver, which knows the size of their segment.
 */
function validateWalFileSize(stats: Stats, path: string, { kind }: WalName): void {
  const isSegment = kind === 'segment' || kind === 'partial'
  const hasValidSize = isSegment
    ? stats.size >= MIB && stats.size <= 1024 * MIB && Number.isInteger(Math.log2(stats.size))
    : kind !== 'piece'
  if (stats.isFile() && hasValidSize) return
  const problem = stats.isFile() ? `is not a whole WAL segment: it has ${stats.size} bytes` : 'is not a file'
  throw errors.inputInvalid(`${path} ${problem}`, { object: path, next: 'archive whole segments only' })
}
