/** Fetches and validates archived WAL files, with a fallback to replica repositories. */
import { randomBytes } from 'node:crypto'
import { open, readdir, rename, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { createSource } from '../pipeline/read.ts'
import { archivePrefix, parseWalName } from './names.ts'
import { findRecord, type ReadingArchive, type WalRecord } from './record.ts'

/** A WAL archive with the identity needed to decrypt its files. */
export interface FetchingArchive extends ReadingArchive {
  identityFile: string | undefined
  /** The name of the replica repository, if a replica is read instead of the archive's own repository. */
  copyIn?: string
  /** Returns one archive for each reachable repository that has this WAL. Absent if only one repository is configured. */
  places?(): Promise<FetchingArchive[]>
}

/**
 * Writes an archived file to `destination` atomically, after checking its digests.
 *
 * @returns The file's record, or undefined if the file is not archived.
 * @throws NOT_FOUND if the archive is empty, so that an unmounted disk is not mistaken for the end of the WAL.
 * @throws INTEGRITY or SIGNATURE_INVALID if the file or its record is damaged.
 */
export async function fetchWal(
  archive: FetchingArchive,
  name: string,
  destination: string,
  signal?: AbortSignal,
): Promise<WalRecord | undefined> {
  const record = await findRecord(archive, parseWalName(name))
  if (!record) {
    await requireSome(archive)
    return undefined
  }
  const aside = `${destination}${ASIDE}${process.pid}-${randomBytes(4).toString('hex')}`
  await removeLeft(destination)
  try {
    await write(archive, record, aside, signal)
    await rename(aside, destination)
    return record
  } catch (error) {
    throw error instanceof HoldfastError ? error : unwritable(destination, error, signal)
  } finally {
    await rm(aside, { force: true })
  }
}

const ASIDE = '.holdfast-'

/** Returns true if the archive contains at least one object. */
export async function holdsSome({ archive, store }: Pick<ReadingArchive, 'archive' | 'store'>): Promise<boolean> {
  for await (const _ of store.list(archivePrefix(archive))) return true
  return false
}

/**
 * Throws NOT_FOUND if the archive is empty. Only a listing shows this, because a missing bucket and a missing object give the same error.
 */
async function requireSome({ archive, store }: FetchingArchive): Promise<void> {
  if (await holdsSome({ archive, store })) return
  throw new HoldfastError('NOT_FOUND', `the archive ${archive} is empty`, {
    object: archivePrefix(archive),
    next: 'mount its disk, or correct the bucket, the prefix or the path of the repository',
  })
}

async function write(archive: FetchingArchive, { artifact }: WalRecord, path: string, signal: AbortSignal | undefined): Promise<void> {
  const source = createSource({ store: archive.store, identityFile: archive.identityFile, ...(signal && { signal }) })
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
      throw new HoldfastError(
        'INTEGRITY',
        `${artifact.key} is damaged: its BLAKE3 is ${digest}, and its record says ${artifact.contentBlake3}`,
        {
          object: artifact.key,
        },
      )
    }
    await file.sync()
  } finally {
    plain.destroy()
    await file.close()
  }
}

/** Removes the temporary files of killed fetches. Keeps those whose process is still running. */
async function removeLeft(destination: string): Promise<void> {
  const begin = `${basename(destination)}${ASIDE}`
  for (const entry of await readdir(dirname(destination)).catch(() => [])) {
    const pid = entry.startsWith(begin) ? Number.parseInt(entry.slice(begin.length), 10) : undefined
    if (pid !== undefined && !isAlive(pid)) await rm(join(dirname(destination), entry), { force: true })
  }
}

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0)
    return true
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'EPERM'
  }
}

function unwritable(destination: string, error: unknown, signal: AbortSignal | undefined): HoldfastError {
  if (signal?.aborted)
    return new HoldfastError('CANCELLED', `${destination} was not written, because the command was stopped`, { cause: error })
  const code = (error as NodeJS.ErrnoException).code === 'ENOSPC' ? 'SPACE_SHORT' : 'INPUT_INVALID'
  return new HoldfastError(code, `Cannot write ${destination}: ${messageOf(error)}`, { object: destination, cause: error })
}
