/** Fetches and validates archived WAL files. */
import { randomBytes } from 'node:crypto'
import { createWriteStream } from 'node:fs'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { open, readdir, readFile, rename, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { blake3 } from '@napi-rs/blake-hash'
import { hasErrnoCode, errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { processExists } from '../../util/process/procfs.ts'
import { createArtifactSource, DOWNLOAD_CONCURRENCY } from '../stream/artifact-source.ts'
import { readWalWithFallback } from '../try-repositories.ts'
import { hasObjects } from '../stores/store.ts'
import { findClusterWalRecord, findOnlyCluster, listIdentifiedWalFiles } from './clusters.ts'
import {
  archivePrefix,
  parsePieceName,
  parseWalName,
  readWalRecord,
  tryWalCopies,
  type ReadableWalArchive,
  type WalRecord,
  type FetchableWalArchive,
} from './layout.ts'
import { findWalDamage } from './lost-files.ts'
import { listPieceChain, readPieceChain, readPieceRecord } from './pieces.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'

/**
 * Writes an archived file to `destination` atomically, after checking its digests. A segment that has only pieces is
 * joined from them, and padded with zeros.
 *
 * @param name - A file name, or `<system identifier>/<file name>` to select a PostgreSQL cluster.
 * @returns The record of the file or of its last piece, or undefined if the file is not archived.
 * @throws NOT_FOUND if the archive is empty, so that an unmounted disk is not mistaken for the end of the WAL.
 * @throws TARGET_AMBIGUOUS if `name` selects no cluster, and several clusters have the file.
 * @throws INTEGRITY or SIGNATURE_INVALID if the file or its record is damaged.
 */
export async function fetchWal(
  archive: FetchableWalArchive,
  name: string,
  destination: string,
  signal?: AbortSignal,
): Promise<WalRecord | undefined> {
  const file = parseWalName(name)
  const systemId =
    file.kind === 'other'
      ? undefined
      : (file.systemId ?? findOnlyCluster(await listIdentifiedWalFiles(archive), name, archive.archive))
  const fetchWhole = async () => {
    const record = await findClusterWalRecord(archive, file.name, systemId)
    const fetchCopy = (copy: WalRecord) => fetchParts(archive, [{ record: copy, from: 0 }], destination, signal)
    return record && readIntactCopy(archive, record, fetchCopy)
  }
  // A receiver may store the whole segment and delete its pieces at any moment.
  const fetchPieces = async () => {
    const pieces = readPieceChain(archive, file.name, systemId)
    const joined = pieces.then((parts) => fetchParts(archive, parts, destination, signal))
    await joined.catch(() => {})
    return (await fetchWhole()) ?? joined
  }
  const record = (await fetchWhole()) ?? (file.kind === 'segment' ? await fetchPieces() : undefined)

  // Only a listing reveals an empty archive, because a missing bucket and a missing object give the same error.
  if (record || (await hasWalObjects(archive))) return record
  throw errors.notFound(`the archive ${archive.archive} is empty`, {
    object: archivePrefix(archive.archive),
    next: 'mount its disk, or correct the bucket, the prefix or the path of the repository',
  })
}

/**
 * Finds the pieces of a segment that precede the first one without an intact copy.
 *
 * @returns Their length in bytes, and a function that joins them like {@link fetchWal}. Undefined if there are none.
 */
export async function openIntactPieces(archive: FetchableWalArchive, segment: string, systemId: string | undefined) {
  const parts: FilePart[] = []
  let bytes = 0
  for (const { name, from, to } of await listPieceChain(archive, segment, systemId)) {
    if (await findWalDamage(archive, name)) break
    parts.push({ from, record: await readPieceRecord(archive, name) })
    bytes = to
  }
  return bytes === 0 ? undefined : { bytes, fetch: (destination: string) => fetchParts(archive, parts, destination) }
}

/** Calls `read` with `record`, and after an integrity error with the record of each later copy of that file. */
function readIntactCopy<T>(archive: ReadableWalArchive, record: WalRecord, read: (copy: WalRecord) => Promise<T>) {
  const name = { ...parseWalName(record.name), systemId: record.systemId }
  return tryWalCopies(archive, name, async (copy) =>
    read(copy === 1 ? record : (await readWalRecord(archive, name, copy)).record),
  )
}

/** An archived file, and the offset of its content in the fetched file. */
type FilePart = { record: WalRecord; from: number }

/** Returns the record of the last part. Without parts, writes nothing. */
async function fetchParts(archive: FetchableWalArchive, parts: FilePart[], destination: string, signal?: AbortSignal) {
  if (parts.length === 0) return undefined
  const tempPath = `${destination}${TEMP_FILE_INFIX}${process.pid}-${randomBytes(4).toString('hex')}`
  await removeStaleTempFiles(destination)
  try {
    await writeVerifiedFile(archive, parts, tempPath, { signal, isDurable: true })
    await rename(tempPath, destination)
    return parts.at(-1)?.record
  } catch (error) {
    throw error instanceof HoldfastError ? error : toWriteError(destination, error, signal)
  } finally {
    await rm(tempPath, { force: true })
  }
}

/**
 * Removes a segment that was joined from pieces, if its directory already has that segment with the same start and
 * further bytes. PostgreSQL would replace the longer file, such as a standby's own. Returns true if it was removed.
 */
export async function discardIfLocalIsLonger({ name }: WalRecord, destination: string): Promise<boolean> {
  const piece = parsePieceName(name)
  const local = piece && (await readFile(join(dirname(destination), piece.segment)).catch(ifMissing(undefined)))
  if (!local) return false
  const joined = await readFile(destination)
  if (local.equals(joined) || !local.subarray(0, piece.to).equals(joined.subarray(0, piece.to))) return false
  await rm(destination)
  return true
}

const TEMP_FILE_INFIX = '.holdfast-'

/** Returns true if the archive contains at least one object. */
export async function hasWalObjects({
  archive,
  store,
}: Pick<ReadableWalArchive, 'archive' | 'store'>): Promise<boolean> {
  return hasObjects(store, archivePrefix(archive))
}

/**
 * Writes the content of archived files to the new file `path`. After an error, that file may be incomplete.
 *
 * @throws INTEGRITY if a content differs from its record.
 */
export async function writeVerifiedFile(
  archive: FetchableWalArchive,
  parts: FilePart[],
  path: string,
  { signal, isDurable }: { signal?: AbortSignal; isDurable: boolean },
) {
  const options = { store: archive.store, identityFile: archive.identityFile, signal }
  const readPiece = (from: FetchableWalArchive, record: WalRecord) =>
    readIntactCopy(from, record, async ({ artifact }) => {
      const piece = await buffer(await createArtifactSource({ ...options, store: from.store }).read(artifact))
      requireDigest(artifact, blake3(piece).toString('hex'))
      return piece
    })
  const file = await open(path, 'wx', 0o600)
  const writePart = async ({ record, from }: FilePart) => {
    const { artifact, segmentBytes } = record
    if (segmentBytes === undefined) {
      await createArtifactSource(options).decodeInto(artifact, file.fd)
      return requireDigest(artifact, await digestOfFile(path, signal))
    }

    // A replica may lack the later pieces, so it replaces only the damaged piece, and not the segment.
    const { found: piece } = await readWalWithFallback(archive, (copy) => readPiece(copy, record))
    await pipeline([piece], createWriteStream(path, { flags: 'r+', start: from }))
    await file.truncate(segmentBytes)
  }

  try {
    await forEachConcurrently(parts, DOWNLOAD_CONCURRENCY, writePart)
    if (isDurable) await file.sync()
  } finally {
    await file.close()
  }
}

function requireDigest({ key, contentBlake3 }: WalRecord['artifact'], digest: string): void {
  if (digest !== contentBlake3)
    throw errors.integrity(`${key} is damaged: its BLAKE3 is ${digest}, and its record says ${contentBlake3}`, {
      object: key,
    })
}

/** Removes the temporary files of killed fetches. Keeps those whose process is still running. */
async function removeStaleTempFiles(destination: string): Promise<void> {
  const tempPrefix = `${basename(destination)}${TEMP_FILE_INFIX}`
  for (const entry of await readdir(dirname(destination)).catch(() => [])) {
    const pid = entry.startsWith(tempPrefix) ? Number.parseInt(entry.slice(tempPrefix.length), 10) : undefined
    if (pid !== undefined && !processExists(pid)) await rm(join(dirname(destination), entry), { force: true })
  }
}

function toWriteError(destination: string, error: unknown, signal: AbortSignal | undefined): HoldfastError {
  if (signal?.aborted)
    return errors.cancelled(`${destination} was not written, because the command was stopped`, { cause: error })
  const code = hasErrnoCode(error, 'ENOSPC') ? 'SPACE_SHORT' : 'INPUT_INVALID'
  return new HoldfastError(code, `Cannot write ${destination}: ${messageOf(error)}`, {
    object: destination,
    cause: error,
  })
}
