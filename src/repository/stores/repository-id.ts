/**
 * Guards writes with the repository ID, a random value that is stored in both the repository and the configuration.
 *
 * Writers compare the two, so that an empty mount point, another disk or a mistyped bucket is never mistaken for the
 * repository. Readers ignore the ID.
 */
import { formatUndeleteCommand } from '../../contract/expected-records.ts'
import { errors, type HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { type StoreReader, readObject, type Store, type MultipartUpload } from './store.ts'
import { hasHiddenVersion } from './versions.ts'
import { VERSION } from '../../core/version.ts'

/**
 * The key of the object that holds the repository ID. The key has no directory part, because a directory created by one
 * user might not be writable for other users.
 */
export const REPOSITORY_ID_KEY = 'holdfast-repository.json'

/** The repository that a writer expects to find in a store. */
interface ExpectedRepository {
  /** The name of the repository under `repositories` in the configuration. */
  name: string
  /** The repository ID from the configuration. If undefined, every write is refused. */
  id: string | undefined
  /**
   * True if the store is on a file system, which can be unmounted at any time. The repository ID is then also checked
   * after each write.
   */
  canBeUnmounted: boolean
}

/** The content of the object {@link REPOSITORY_ID_KEY}. */
export interface RepositoryMarker {
  id: string
  /**
   * The new location, if `repository move` has closed this store for writes. The marker is unsigned, so use it only in
   * messages.
   */
  movedTo?: string
  /** The repository's version for writers, if it is higher than {@link WRITER_VERSION}. */
  newerVersion?: number
}

/**
 * The version of the rules by which this program writes and deletes. A later version raises the number in a repository
 * before it does anything there that earlier versions could break. Readers ignore it.
 */
const WRITER_VERSION = 1

/** Encodes a repository ID as the JSON content of the object {@link REPOSITORY_ID_KEY}. */
export const encodeRepositoryId = (id: string, movedTo?: string): Buffer => {
  const marker = {
    format: 'holdfast/v1',
    type: 'repository',
    writerVersion: WRITER_VERSION,
    id,
    createdAt: new Date().toISOString(),
    movedTo,
  }
  return Buffer.from(`${JSON.stringify(marker)}\n`)
}

/**
 * Returns the marker stored in the repository, or undefined if it has none.
 *
 * @throws REPOSITORY_MISMATCH if the object exists but contains no ID.
 */
export async function readRepositoryMarker(
  store: NamedReader,
  key = REPOSITORY_ID_KEY,
): Promise<RepositoryMarker | undefined> {
  const bytes = await readObject(store, key).catch(ignoreErrorCodes('NOT_FOUND'))
  if (bytes === undefined) return undefined
  const id = /"id":\s*"([\w-]+)"/.exec(bytes.toString())?.[1]
  const movedTo = /"movedTo":\s*"([^"\p{C}]+)"/u.exec(bytes.toString())?.[1]
  const version = Number(/"writerVersion":\s*(\d+)/.exec(bytes.toString())?.[1])
  if (id) return { id, movedTo, ...(version > WRITER_VERSION && { newerVersion: version }) }
  throw errors.repositoryMismatch(`Cannot read the repository ID of ${store.name}: ${key} is damaged`, {
    object: key,
    next: `delete ${key}, then store the configured ID again: holdfast repository init <name> --id <id>`,
  })
}

type NamedReader = StoreReader & Pick<Store, 'name'>

/** Like {@link readRepositoryMarker}, but returns only the ID. */
export const readRepositoryId = async (store: NamedReader): Promise<string | undefined> =>
  (await readRepositoryMarker(store))?.id

/** Creates the error for a write to a store that `repository move` has closed. */
export const repositoryMovedError = (name: string, location: string, movedTo: string): HoldfastError =>
  errors.repositoryMismatch(`Cannot write to the repository ${name} in ${location}: it has moved to ${movedTo}`, {
    object: name,
    next: `use the holdfast.yaml that "holdfast repository move" wrote, and try again. If that command was interrupted, repeat it. To use the old store anyway: holdfast repository attach ${name} --force`,
  })

/** Throws UPGRADE_REQUIRED if the marker of the store at `location` admits only newer versions as writers. */
export function requireWriterVersion(location: string, { newerVersion }: Partial<RepositoryMarker> = {}): void {
  if (newerVersion === undefined) return
  const reason = `its version for writers is ${newerVersion}, and Holdfast ${VERSION} knows only ${WRITER_VERSION}`
  throw errors.upgradeRequired(`Cannot write to ${location}: ${reason}. It can still read the backups`, {
    object: location,
  })
}

/**
 * How long a successful call of `checkId`, with which an operation such as a backup begins, covers the writes to a
 * bucket.
 */
export const CHECK_MAX_AGE_MS = 30_000

/**
 * Wraps a store so that every write or deletion first checks the repository ID. On a file system the check is never
 * cached, because a disk can be unmounted or swapped at any moment. Reads are not checked.
 *
 * @returns A store whose writes, deletions and `checkId` throw REPOSITORY_MISMATCH if the ID is missing or different,
 *   or has moved, and UPGRADE_REQUIRED if only a newer version may write.
 */
export function guardWrites(store: Store, expected: ExpectedRepository): Store {
  const compareIds = async () => {
    const marker = await readRepositoryMarker(store)
    const { id: found, movedTo } = marker ?? {}
    if (found === undefined || found !== expected.id) throw await repositoryMismatchError(store, expected, found)
    if (movedTo) throw repositoryMovedError(expected.name, store.name, movedTo)
    requireWriterVersion(store.name, marker)
  }
  let last: { at: number; result: Promise<void> } | undefined
  const findRecentCheck = (maxAgeMs = CHECK_MAX_AGE_MS) => {
    const age = Date.now() - (last?.at ?? 0)
    return !expected.canBeUnmounted && age >= 0 && age < maxAgeMs ? last?.result : undefined
  }
  const checkId = (maxAgeMs?: number) => {
    const recent = findRecentCheck(maxAgeMs)
    if (recent) return recent
    last = { at: Date.now(), result: compareIds() }
    last.result.catch(() => {
      last = undefined
    })
    return last.result
  }
  const checkBeforeWrite = () => findRecentCheck() ?? compareIds()
  const change = async <T>(action: () => Promise<T>): Promise<T> => {
    await checkBeforeWrite()
    return action()
  }
  const publish = async <T>(action: () => Promise<T>): Promise<T> => {
    const result = await change(action)
    if (expected.canBeUnmounted) await compareIds()
    return result
  }
  const guardUpload = (upload: MultipartUpload): MultipartUpload => ({
    ...upload,
    complete: (whole) => publish(() => upload.complete(whole)),
  })
  const { classes, locks } = store
  return {
    ...store,
    checkId,
    put: (key, body, options) => publish(() => store.put(key, body, options)),
    startUpload: async (key) => guardUpload(await change(() => store.startUpload(key))),
    abortUpload: (upload) => change(() => store.abortUpload(upload)),
    delete: (key, options) => change(() => store.delete(key, options)),
    locks: locks && { ...locks, set: (...args) => change(() => locks.set(...args)) },
    // On a file system, this listing also deletes stale temporary files.
    async *pendingUploads(prefix) {
      await checkBeforeWrite()
      yield* store.pendingUploads(prefix)
    },
    // A retrieval from an archive storage class is part of a restore, so `retrieve` is not guarded.
    classes: classes && { ...classes, moveTo: (...args) => change(() => classes.moveTo(...args)) },
  }
}

async function repositoryMismatchError(
  store: Store,
  { name, id, canBeUnmounted }: ExpectedRepository,
  found: string | undefined,
): Promise<HoldfastError> {
  const { name: location, capabilities } = store
  // An unmounted disk leaves an empty folder, and a scheduled run waits for its return.
  const details = canBeUnmounted && id !== undefined && found === undefined ? { isOutage: true } : {}
  const refuse = (reason: string, next: string) =>
    errors.repositoryMismatch(`Cannot write to the repository ${name}: ${reason}`, { object: name, next, details })
  const otherAdvice = capabilities.isObjectStorage ? 'look for deleted objects' : 'mount its disk'
  const canUndelete = await hasHiddenVersion(store, [REPOSITORY_ID_KEY])
  const checkLocation = `${canUndelete ? `look for hidden objects with "${formatUndeleteCommand(name)}"` : otherAdvice}, or correct repositories.${name}`
  const attach = `holdfast repository attach ${name}`
  if (id === undefined && found === undefined)
    return refuse(
      `${location} is not initialized`,
      `${checkLocation}. To create a new repository: holdfast repository init ${name}`,
    )
  if (id === undefined)
    return refuse(
      `the configuration has no repositories.${name}.id, and ${location} has the ID ${found}`,
      `${attach}, then restart the workers`,
    )
  // With a new ID, the records that the repository has lost would no longer be expected.
  if (found === undefined)
    return refuse(
      `${location} has no repository ID, but ${id} is expected`,
      `${checkLocation}. If the ID is lost for good${capabilities.isObjectStorage ? ', for example to a lifecycle rule' : ''}, store it again: holdfast repository init ${name} --id ${id}`,
    )
  return refuse(
    `${location} has the repository ID ${found}, but ${id} is expected`,
    `${checkLocation}. To use this other repository: ${attach}. After a change of the ID, restart the workers`,
  )
}
