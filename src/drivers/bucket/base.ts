import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { CaptureRequest } from '../driver.ts'
import { entriesOf, type Packed, type Versioned } from './entries.ts'
import { INDEX } from './indexed.ts'

/** The index and the packs of the recovery point that an incremental backup is based on. */
export interface Base<T> {
  entries: AsyncGenerator<T>
  /** Returns the packs of the base recovery point that have one of the given names. */
  packs(names: ReadonlySet<string>): Artifact[]
  warnings: readonly string[]
}

async function* nothing<T>(): AsyncGenerator<T> {}

/**
 * Opens the index of the base recovery point. The result is empty, so that all objects are stored again, if there is no base, if the base
 * used the other storage method, or if this worker has no age identity to decrypt it. The last case adds a warning.
 *
 * @param locationField - `pack` for a backup into packs, `at` for a backup into a `copyTo` bucket.
 */
export async function baseEntries<T extends Packed | Versioned>({ base, baseSource }: CaptureRequest, by: 'pack' | 'at'): Promise<Base<T>> {
  const index =
    (base?.inventory?.['copies'] === undefined) === (by === 'pack') ? base?.artifacts.find(({ part }) => part === INDEX) : undefined
  if (!base || !baseSource || !index) return { entries: nothing<T>(), packs: () => [], warnings: [] }
  try {
    const entries = entriesOf<T>(await baseSource.read(index))
    return {
      entries,
      packs: (names) => base.artifacts.filter(({ role, part }) => role === 'pack' && names.has(part)),
      warnings: [],
    }
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'KEY_MISSING') throw error
    const why = 'all objects were stored again, because the worker has no age identity to read the previous backup'
    return { entries: nothing<T>(), packs: () => [], warnings: [why] }
  }
}
