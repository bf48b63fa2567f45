/** Turns damaged WAL that the server no longer has into a gap, without deleting or overwriting anything. */
import { finished } from 'node:stream/promises'
import { hasErrorCode, ignoreErrorCodes, isDiskError, isIntegrityError, messageOf } from '../../core/errors.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { Store } from '../stores/store.ts'
import { downloadArtifact, requireStoredObject } from '../stream/download.ts'
import { readWalWithFallback } from '../try-repositories.ts'
import type { ArchivedWalFile } from './files.ts'
import {
  parsePieceName,
  parseWalName,
  type ReadableWalArchive,
  readWalRecord,
  tryWalCopies,
  walDamageMarkerKey,
  type WalName,
  type WalRecord,
} from './layout.ts'

/**
 * Reads the record and the data of one copy of a file, and returns the record. Needs no decryption key. Data in cold
 * storage, or data that these credentials may not read, is checked only by its size and the store's checksum.
 *
 * @throws SIGNATURE_INVALID or INTEGRITY if the copy is damaged, or NOT_FOUND if it does not exist.
 */
export async function verifyWalCopy(archive: ReadableWalArchive, name: WalName, copy: number): Promise<WalRecord> {
  const { record } = await readWalRecord(archive, name, copy)
  await requireStoredObject(archive.store, record.artifact)
  const { stream } = downloadArtifact(archive.store, record.artifact)
  await finished(stream.resume()).catch(ignoreErrorCodes('POINT_ARCHIVED', 'STORE_DENIED'))
  return record
}

/**
 * Returns the reason why no copy of a file is intact, here or in a replica that `archive` can open. Returns undefined
 * if a copy is intact. Throws if the store cannot be read.
 */
export async function findWalDamage(archive: ReadableWalArchive, name: string): Promise<string | undefined> {
  const file = parseWalName(name)
  try {
    await readWalWithFallback({ ...archive, identityFile: undefined }, (from) =>
      tryWalCopies(from, file, (copy) => verifyWalCopy(from, file, copy)),
    )
    return undefined
  } catch (error) {
    if (isUnusableCopy(error)) return messageOf(error)
    throw error
  }
}

/** True if an error shows that a copy of a file is damaged or missing, and not that its store has failed. */
export const isUnusableCopy = (error: unknown): boolean =>
  isIntegrityError(error) || isDiskError(error) || hasErrorCode(error, 'NOT_FOUND')

/**
 * Reads the files, and writes a marker for each damaged one. Idempotent.
 *
 * @returns True if any file is damaged.
 */
export async function markLostFiles(
  archive: ReadableWalArchive & { store: Store },
  files: readonly ArchivedWalFile[],
): Promise<boolean> {
  const problems = await mapConcurrently(files, async ({ name, hasDamageMarker }) => {
    const problem = await findWalDamage(archive, name)
    const key = walDamageMarkerKey(archive.archive, parseWalName(name))
    if (problem && !hasDamageMarker) await archive.store.put(key, Buffer.from(`${problem}\n`), { ifAbsent: true })
    return problem
  })
  return problems.some(Boolean)
}

/**
 * Filters out the files that have a damage marker and are still damaged. A marker is only a reason to read
 * the file, so it needs no signature, and a repair need not delete it.
 */
export async function omitLostFiles<File extends ArchivedWalFile>(
  archive: ReadableWalArchive,
  files: readonly File[],
): Promise<File[]> {
  const marked = files.filter(({ hasDamageMarker }) => hasDamageMarker)
  const lost = await mapConcurrently(marked, async (file) => (await findWalDamage(archive, file.name)) && file)
  const names = new Set(lost.flatMap((file) => (file ? file.name : [])))

  // A fetch never falls back from a whole segment to its pieces, which an object lock may have kept.
  const isLost = ({ name }: File) => names.has(name) || names.has(parsePieceName(name)?.segment ?? name)
  return names.size === 0 ? [...files] : files.filter((file) => !isLost(file))
}
