/** Fetches and validates archived WAL files. */
import { randomBytes } from 'node:crypto'
import { open, readdir, rename, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { hasErrnoCode, errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { processExists } from '../../util/process/procfs.ts'
import { createArtifactSource } from '../stream/artifact-source.ts'
import { findClusterWalRecord, findOnlyCluster, listIdentifiedWalFiles } from './clusters.ts'
import {
  archivePrefix,
  parseWalName,
  type ReadableWalArchive,
  type WalRecord,
  type FetchableWalArchive,
} from './layout.ts'

/**
 * Writes an archived file to `destination` atomically, after checking its digests.
 *
 * @param name - A file name, or `<system identifier>/<file name>` to select a PostgreSQL cluster.
 * @returns The file's record, or undefined if the file is not archived.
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
  const record = await findClusterWalRecord(archive, file.name, systemId)
  if (!record) {
    // Only a listing reveals an empty archive, because a missing bucket and a missing object give the same error.
    if (await hasWalObjects(archive)) return undefined
    throw errors.notFound(`the archive ${archive.archive} is empty`, {
      object: archivePrefix(archive.archive),
      next: 'mount its disk, or correct the bucket, the prefix or the path of the repository',
    })
  }
  const tempPath = `${destination}${TEMP_FILE_INFIX}${process.pid}-${randomBytes(4).toString('hex')}`
  await removeStaleTempFiles(destination)
  try {
    await writeVerifiedFile(archive, record, tempPath, { signal, isDurable: true })
    await rename(tempPath, destination)
    return record
  } catch (error) {
    throw error instanceof HoldfastError ? error : toWriteError(destination, error, signal)
  } finally {
    await rm(tempPath, { force: true })
  }
}

const TEMP_FILE_INFIX = '.holdfast-'

/** Returns true if the archive contains at least one object. */
export async function hasWalObjects({
  archive,
  store,
}: Pick<ReadableWalArchive, 'archive' | 'store'>): Promise<boolean> {
  for await (const _ of store.list(archivePrefix(archive))) return true
  return false
}

/**
 * Writes the content of an archived file to the new file `path`. After an error, that file may be incomplete.
 *
 * @throws INTEGRITY if the content differs from the record.
 */
export async function writeVerifiedFile(
  archive: FetchableWalArchive,
  { artifact }: WalRecord,
  path: string,
  { signal, isDurable }: { signal?: AbortSignal; isDurable: boolean },
) {
  const source = createArtifactSource({ store: archive.store, identityFile: archive.identityFile, signal })
  const hasher = new Blake3Hasher()
  const plain = await source.read(artifact)
  const file = await open(path, 'wx', 0o600)
  try {
    for await (const chunk of plain as AsyncIterable<Buffer>) {
      hasher.update(chunk)
      await file.writeFile(chunk)
    }
    const digest = hasher.digest('hex')
    if (digest !== artifact.contentBlake3) {
      throw errors.integrity(
        `${artifact.key} is damaged: its BLAKE3 is ${digest}, and its record says ${artifact.contentBlake3}`,
        {
          object: artifact.key,
        },
      )
    }
    if (isDurable) await file.sync()
  } finally {
    plain.destroy()
    await file.close()
  }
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
