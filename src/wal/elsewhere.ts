/** What is damaged in one repository, another one may have whole. */
import { HoldfastError, isUnsound } from '../core/errors.ts'
import type { FetchingArchive } from './fetch.ts'

export interface Found<T> {
  found: T
  /** Set after a fallback: the archive that supplied the result, and the error of the first read. */
  instead?: { place: FetchingArchive; why: string }
}

/**
 * Calls `read` on the archive. If the data is damaged or has an invalid signature, it tries each of the archive's repositories until one
 * returns a value.
 *
 * @throws The original error if no repository returns a value.
 */
export async function readWhole<T>(archive: FetchingArchive, read: (place: FetchingArchive) => Promise<T>): Promise<Found<T>> {
  try {
    return { found: await read(archive) }
  } catch (error) {
    if (!isUnsound(error)) throw error
    for (const place of (await archive.places?.()) ?? []) {
      const found = await read(place).catch(unhelpful)
      if (found !== undefined) return { found, instead: { place, why: error.message } }
    }
    throw error
  }
}

/** Ignores every `HoldfastError` except cancellation, so that the next repository is tried. */
function unhelpful(error: unknown): undefined {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
}
