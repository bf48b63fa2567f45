/** Selects the version of an object at a given time, and refuses stores without versions. */
import { errors, HoldfastError } from '../../core/errors.ts'
import type { ObjectHistory, ObjectVersion, Store, StoreCapabilities, VersionOperations } from './store.ts'

/**
 * Returns the version that was current at `time` (epoch milliseconds), or undefined if the object was missing or
 * deleted then.
 */
export function selectVersion({ versions, markers }: ObjectHistory, time: number): ObjectVersion | undefined {
  const version = versions.find(({ modified }) => +modified <= time)
  // A listing does not order a marker and a version of the same date, unless one of them is current.
  const isDeleted =
    version &&
    markers.some(({ modified, isCurrent }) => +modified <= time && (isCurrent || modified > version.modified))
  return isDeleted ? undefined : version
}

/** Creates the error for a repository that cannot be read as it was. Pass the capabilities if its type is the reason. */
export function noVersionsError(name: string, { isObjectStorage }: StoreCapabilities = {}) {
  if (isObjectStorage)
    return errors.storeUnsupported(
      `--as-of and undelete are not supported for ${name}: Holdfast reads older versions only from S3`,
      {
        object: name,
        next: "restore the objects with the provider's soft delete or versioning, or use a replica",
      },
    )
  return errors.storeUnsupported(`${name} keeps no older versions: only an S3 bucket with versioning does`, {
    object: name,
    next: 'put the lost files back from a copy or a replica, or restore with --repository REPLICA and without --as-of; see docs/ransomware.md',
  })
}

/** Returns the version operations of a store. Throws STORE_UNSUPPORTED if its type has none. */
export function requireVersions({ name, capabilities, versions }: Store): VersionOperations {
  if (versions) return versions
  throw noVersionsError(name, capabilities)
}

/** Limits the requests of {@link hasHiddenVersion}, which sends one for each key. */
const MAX_PROBED_KEYS = 10

/**
 * Returns true if one of the last of these keys has a version that is not current, so that `repository undelete` has
 * something to bring back. Returns false if the bucket has no versioning, or its versions cannot be listed.
 */
export async function hasHiddenVersion({ versions }: Store, keys: readonly string[]): Promise<boolean> {
  try {
    for (const key of keys.slice(-MAX_PROBED_KEYS))
      for await (const history of versions?.list(key) ?? [])
        if (history.key === key && history.versions.some(({ isCurrent }) => !isCurrent)) return true
  } catch (error) {
    if (!(error instanceof HoldfastError)) throw error
  }
  return false
}
