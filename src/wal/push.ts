/** Archives one WAL file. It runs once per segment, so keep its imports light. */
import { randomBytes } from 'node:crypto'
import type { FileHandle } from 'node:fs/promises'
import { basename } from 'node:path'
import { seal } from '../catalog/records.ts'
import type { Signer } from '../catalog/signing.ts'
import { HoldfastError } from '../core/errors.ts'
import { VERSION } from '../core/version.ts'
import { parseHistory } from '../core/wal.ts'
import { createSink } from '../pipeline/capture.ts'
import { type ObjectInfo, readAll, type Store } from '../storage/store.ts'
import { digestOf, openFile, sizeOf, textOf, unchanged } from './file.ts'
import { parseWalName, placeOf, recordKeyOf, type WalName } from './names.ts'
import { findRecord, type ReadingArchive, type WalRecord, walRecordSchema } from './record.ts'

export interface WritingArchive extends ReadingArchive {
  store: Store
  signer: Signer | undefined
  recipients: readonly string[]
  compressionLevel: number
}

export interface Pushed {
  name: string
  /** `same` means that the file was already archived with identical content. */
  outcome: 'archived' | 'same'
  plainBytes: number
  storedBytes: number
}

const MIB = 1024 * 1024
/** Files up to this size are uploaded in one request, which leaves nothing behind if it is interrupted. */
const ONE_REQUEST = 64 * MIB
/** Returns an upper bound for the size of incompressible data after zstd and age. */
const packed = (bytes: number): number => bytes + Math.ceil(bytes / 100) + MIB

/**
 * Archives a file, and resolves once its data and record are durable in the store. Idempotent.
 *
 * Never deletes the data of another attempt. If the store ignores `If-None-Match`, that attempt may still replace the record. Data left by
 * a killed attempt is pruned together with the segment.
 *
 * @throws STORE_CONFLICT if different content is archived under the same name. That content is kept.
 * @throws INPUT_INVALID if the file is unreadable, is a truncated segment, or changes during the push.
 */
export async function pushWal(archive: WritingArchive, path: string, signal?: AbortSignal): Promise<Pushed> {
  const name = parseWalName(basename(path))
  // Check the ID first, so that a file found in the wrong repository does not count as archived.
  await archive.store.checkId?.()
  const file = await openFile(path)
  try {
    const size = await sizeOf(file, path, name)
    const there = await standing(archive, name)
    const record = there.has(recordKeyOf(archive.archive, name)) ? await findRecord(archive, name) : undefined
    const pushed = record ? await compare(archive, record, file, there) : await archiveFile({ archive, name, file, path, signal })
    if (size > ONE_REQUEST) await sweepUploads(archive, name)
    const { plainBytes, storedBytes } = pushed.record.artifact
    return { name: name.name, outcome: pushed.outcome, plainBytes, storedBytes }
  } finally {
    await file.close()
  }
}

type Outcome = Pick<Pushed, 'outcome'> & { record: WalRecord }

interface Archiving {
  archive: WritingArchive
  name: WalName
  file: FileHandle
  path: string
  signal: AbortSignal | undefined
}

async function archiveFile(work: Archiving): Promise<Outcome> {
  const { archive, name } = work
  const stored = await storeContent(work)
  if ('record' in stored) return stored
  const { artifact } = stored
  const { record, bytes } = await sealRecord(work, artifact).catch(async (error: unknown) => {
    await archive.store.delete(artifact.key)
    throw error
  })
  const key = recordKeyOf(archive.archive, name)
  // If this throws, the record may have been stored nevertheless, so the data must stay.
  await archive.store.put(key, bytes, { ifAbsent: true })
  // Only the stored record tells which of several concurrent attempts won.
  if ((await readAll(archive.store, key)).equals(bytes)) return { outcome: 'archived', record }
  await archive.store.delete(artifact.key)
  return compareWithWinner(work)
}

async function sealRecord({ archive, name, file, signal }: Archiving, artifact: WalRecord['artifact']) {
  signal?.throwIfAborted()
  const history = name.kind === 'history' ? { history: parseHistory(await textOf(file)) } : {}
  const record: WalRecord = {
    format: 'holdfast/v1',
    type: 'wal',
    archive: archive.archive,
    name: name.name,
    archivedAt: new Date().toISOString(),
    writtenAt: (await file.stat()).mtime.toISOString(),
    holdfastVersion: VERSION,
    artifact,
    encryption: { recipients: [...archive.recipients] },
    ...history,
  }
  return { record, bytes: seal(archive, walRecordSchema, record).bytes }
}

/** Uploads the data under a random key, so that concurrent and stale attempts cannot overwrite each other. */
async function storeContent(work: Archiving): Promise<{ artifact: WalRecord['artifact'] } | Outcome> {
  const { archive, name, file, path, signal } = work
  const before = await file.stat()
  const sink = createSink({
    store: archive.store,
    prefix: placeOf(archive.archive, name),
    attempt: 1,
    recipients: archive.recipients,
    compressionLevel: archive.compressionLevel,
    firstPartBytes: before.size <= ONE_REQUEST ? packed(before.size) : ONE_REQUEST,
    ...(signal && { signal }),
  })
  const part = randomBytes(8).toString('hex')
  try {
    const stream = file.createReadStream({ start: 0, autoClose: false, highWaterMark: MIB })
    const artifact = await sink.storeStream({ part, role: 'wal', required: true, stream })
    if (!unchanged(before, await file.stat())) {
      await archive.store.delete(artifact.key)
      throw new HoldfastError('INPUT_INVALID', `Cannot archive ${path}: it changed while it was read`, {
        object: path,
        next: 'archive a file only after the database has finished it',
      })
    }
    return { artifact: walRecordSchema.shape.artifact.parse(artifact) }
  } catch (error) {
    // A concurrent push finished first and aborted this upload as a leftover.
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return compareWithWinner(work, error)
    throw error
  }
}

async function compareWithWinner({ archive, name, file }: Archiving, cause?: unknown): Promise<Outcome> {
  const winner = await findRecord(archive, name)
  if (winner) return compare(archive, winner, file, await standing(archive, name))
  throw cause ?? new HoldfastError('STORE_CONFLICT', `the record of ${name.name} was removed again`, { object: name.name })
}

async function compare(
  { archive }: WritingArchive,
  record: WalRecord,
  file: FileHandle,
  there: ReadonlyMap<string, ObjectInfo>,
): Promise<Outcome> {
  const { name, archivedAt, artifact } = record
  const digest = await digestOf(file)
  if (digest !== artifact.contentBlake3) {
    throw new HoldfastError(
      'STORE_CONFLICT',
      `Cannot archive ${name}: ${archive} already has a different file of that name, archived at ${archivedAt} with BLAKE3 ${artifact.contentBlake3}; this one has ${digest}`,
      { object: name, next: 'find out which other server uses this archive, and give each server its own' },
    )
  }
  const { size } = there.get(artifact.key) ?? {}
  if (size !== artifact.storedBytes) {
    throw new HoldfastError(
      'INTEGRITY',
      `${archive} has a damaged ${name}: ${size === undefined ? 'its data is missing' : `it has ${size} bytes`} instead of ${artifact.storedBytes} bytes`,
      { object: artifact.key, next: `take a new base backup; to archive this file again, delete ${name} from the archive` },
    )
  }
  return { outcome: 'same', record }
}

async function standing({ archive, store }: WritingArchive, name: WalName): Promise<Map<string, ObjectInfo>> {
  const found = new Map<string, ObjectInfo>()
  for await (const info of store.list(placeOf(archive, name))) found.set(info.key, info)
  return found
}

async function sweepUploads({ archive, store }: WritingArchive, name: WalName): Promise<void> {
  for await (const upload of store.pendingUploads(placeOf(archive, name))) await store.abortUpload(upload)
}
