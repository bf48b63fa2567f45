/** What is damaged in one repository, another one may have whole. */
import { HoldfastError, isIntegrityError } from '../core/errors.ts'
import type { FetchableWalArchive } from './fetch.ts'

export interface WalFallbackResult<T> {
  found: T
  /** Set after a fallback: the archive that supplied the result, and the error of the first read. */
  instead?: { place: FetchableWalArchive; why: string }
}

/**
 * Calls `read` on the archive. If the data is damaged or has an invalid signature, it tries each of the archive's repositories until one
 * returns a value.
 *
 * @throws The original error if no repository returns a value.
 */
export async function readWalWithFallback<T>(
  archive: FetchableWalArchive,
  read: (place: FetchableWalArchive) => Promise<T>,
): Promise<WalFallbackResult<T>> {
  try {
    return { found: await read(archive) }
  } catch (error) {
    if (!isIntegrityError(error)) throw error
    for (const place of (await archive.places?.()) ?? []) {
      const found = await read(place).catch(ignoreReplicaError)
      if (found !== undefined) return { found, instead: { place, why: error.message } }
    }
    throw error
  }
}

/** Ignores every `HoldfastError` except cancellation, so that the next repository is tried. */
function ignoreReplicaError(error: unknown): undefined {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
}
