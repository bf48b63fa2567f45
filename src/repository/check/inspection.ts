/** The state of one pass over a scope of a repository, and the checks of single records and data objects. */
import { hash } from 'node:crypto'
import { CHECK_PARTS, type CheckExtent, sumCheckCounts } from '../../contract/repository-check.ts'
import { hasErrorCode, isDiskError, isIntegrityError, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import { isArchiveClass } from '../../core/retention/storage-classes.ts'
import type { Catalog } from '../catalog/catalog.ts'
import type { CatalogReadContext } from '../catalog/signed-records.ts'
import type { ObjectInfo, Store, StoreReader } from '../stores/store.ts'
import { downloadArtifact, requireStoredObject } from '../stream/download.ts'

/** A signed record, and the way to validate a copy of it. */
export interface CheckedRecord {
  key: string
  /** Returns the data objects that the record needs. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
  validate(context: CatalogReadContext): Promise<StoredObject[]>
  /** How a deletion record would name it, if one can. */
  deletion?: { scope: string; key: string }
}

/** A problem with an object. `problem` is a sentence that includes the key. */
export interface ObjectFault {
  problem: string
  isMissing?: true
}

/** A damaged or missing object, with what a repair needs to know of it. See `DamagedObject`. */
export interface FoundDamage extends ObjectFault {
  target: CheckedRecord | StoredObject
  points: string[]
  isNeeded: boolean
}

/** The repository to check, and the data to read. */
export interface InspectionOptions extends CatalogReadContext, Pick<DriverContext, 'signal' | 'onProgress'> {
  store: Store
  catalog: Catalog
  repositoryId?: string
  extent: CheckExtent
  /** The keys that an earlier check found damaged. They are read whatever the extent is. */
  suspects: Set<string>
  /** The data objects that were read and are intact. Later passes of the same repair do not read them again. */
  intact: Set<string>
  /** True in a repair, whose earlier attempt may have been interrupted after it removed a damaged record. */
  isRepair?: boolean
}

/** One pass over a scope. It always reads from the store, and never from a cache. */
export type Inspection = ReturnType<typeof createInspection>

/** Starts a pass. Its checks return faults, and throw the errors that say nothing about an object. */
export function createInspection(options: InspectionOptions) {
  const { store, extent, suspects, intact, signal, onProgress } = options
  const counts = sumCheckCounts([])
  const count = (name: keyof typeof counts, amount = 1) => {
    counts[name] += amount
    onProgress({ phase: 'check', bytes: counts.readBytes, parts: counts.records + counts.objects })
  }
  const countSkipped = (error: unknown): undefined => {
    if (!hasErrorCode(error, 'UPGRADE_REQUIRED', 'POINT_ARCHIVED')) throw error
    count(error.code === 'POINT_ARCHIVED' ? 'archived' : 'newer')
  }
  const isDue = (key: string) => extent === 'all' || suspects.has(key) || extent === getPartOfKey(key)

  return {
    ...options,
    counts,
    isDue,

    /** Counts a record, and returns the fault that `read` throws, if any. */
    async checkRecord(key: string, read: () => Promise<unknown>): Promise<ObjectFault | undefined> {
      signal.throwIfAborted()
      count('records')
      return findFault(key, read()).catch(countSkipped)
    },

    /** Compares a data object with its entry in a listing, and reads it if it is due. */
    async checkObject(object: StoredObject, listed: Pick<ObjectInfo, 'size' | 'storageClass'> | undefined) {
      const { key } = object
      signal.throwIfAborted()
      count('objects')

      // A listing can miss an object that was written while it ran.
      if (listed?.size !== object.storedBytes) {
        const info = await store.head(key)
        const fault = info ? await findFault(key, requireStoredObject(store, object)) : describeMissingObject(key)
        if (fault) return fault
      }

      if (isArchiveClass(listed?.storageClass)) return void count('archived')
      if (!isDue(key) || intact.has(key)) return undefined
      const read = async () => {
        const fault = await findFault(
          key,
          readData(store, object, signal, (bytes) => count('readBytes', bytes)),
        )
        count('readObjects')
        if (!fault) intact.add(key)
        return fault
      }
      return read().catch(countSkipped)
    },
  }
}

/** Returns the rotating part in which an object is read, from 1. */
const getPartOfKey = (key: string): number => (hash('sha256', key, 'buffer').readUInt32BE() % CHECK_PARTS) + 1

/** Downloads a data object, and discards it. Needs no key. Throws INTEGRITY if its digest differs. */
export async function readData(
  store: StoreReader,
  object: StoredObject,
  signal: AbortSignal,
  onBytes: (bytes: number) => void,
): Promise<void> {
  for await (const chunk of downloadArtifact(store, object, { signal }).stream) onBytes(chunk.length)
}

const describeMissingObject = (key: string): ObjectFault => ({ problem: `${key} is missing`, isMissing: true })

/** Returns the fault that a read of an object shows. Rethrows errors that say nothing about the object. */
export async function findFault(key: string, read: Promise<unknown>): Promise<ObjectFault | undefined> {
  try {
    await read
    return undefined
  } catch (error) {
    if (hasErrorCode(error, 'NOT_FOUND')) return describeMissingObject(key)
    if (isIntegrityError(error))
      return { problem: error.message.includes(key) ? error.message : `${key}: ${error.message}` }
    if (isDiskError(error)) return { problem: `${key} cannot be read: ${messageOf(error)}` }
    throw error
  }
}

/** Returns the damage without the missing records whose deletion was signed, in the scope of that name. */
export async function omitDeletedRecords(catalog: Catalog, scope: string, all: FoundDamage[]): Promise<FoundDamage[]> {
  const getKeys = ({ target, isMissing }: FoundDamage) =>
    isMissing && 'validate' in target && target.deletion?.scope === scope ? [target.deletion.key] : []
  const unsigned = new Set(await catalog.omitDeleted(scope, all.flatMap(getKeys)))
  return all.filter((damage) => getKeys(damage).every((key) => unsigned.has(key)))
}
