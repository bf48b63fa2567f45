import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { BackupRequest } from '../driver.ts'
import { parseIndex, type PackedEntry, type VersionedEntry } from './entries.ts'
import { INDEX_PART } from './indexed.ts'

/** The index and the packs of the recovery point that an incremental backup is based on. */
export interface BaseIndex<T> {
  entries: AsyncGenerator<T>
  /** Returns the packs of the base recovery point that have one of the given names. */
  packs(names: ReadonlySet<string>): Artifact[]
  warnings: readonly string[]
}

async function* noEntries<T>(): AsyncGenerator<T> {}

/**
 * Opens the index of the base recovery point. The result is empty, so that all objects are stored again, if there is no base, if the base
 * used the other storage method, or if this worker has no age identity to decrypt it. The last case adds a warning.
 *
 * @param locationField - `pack` for a backup into packs, `at` for a backup into a `copyTo` bucket.
 */
export async function readBaseIndex<T extends PackedEntry | VersionedEntry>(
  { base, baseSource }: BackupRequest,
  locationField: 'pack' | 'at',
): Promise<BaseIndex<T>> {
  const index =
    (base?.inventory?.['copies'] === undefined) === (locationField === 'pack')
      ? base?.artifacts.find(({ part }) => part === INDEX_PART)
      : undefined
  if (!base || !baseSource || !index) return { entries: noEntries<T>(), packs: () => [], warnings: [] }
  try {
    const entries = parseIndex<T>(await baseSource.read(index))
    return {
      entries,
      packs: (names) => base.artifacts.filter(({ role, part }) => role === 'pack' && names.has(part)),
      warnings: [],
    }
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'KEY_MISSING') throw error
    const why = 'all objects were stored again, because the worker has no age identity to read the previous backup'
    return { entries: noEntries<T>(), packs: () => [], warnings: [why] }
  }
}
