import type { RepositoryConfig } from './config.ts'
import { errors, ignoreErrorCodes } from '../core/errors.ts'
import { formatShortList } from '../core/format.ts'
import { isArchiveClass } from '../core/retention/storage-classes.ts'
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import { indexPrefix, parsePointKey } from './catalog/layout.ts'
import { toFolderStoreError } from './stores/folder/store.ts'
import { openUnguardedStore } from './stores/open.ts'
import { PROBE_ROOT } from './stores/probe.ts'
import { encodeRepositoryId, readRepositoryMarker } from './stores/repository-id.ts'
import { isForeignKey, REPOSITORY_ROOT } from './foreign-files.ts'
import {
  abortPendingUploads,
  listObjects,
  measureStream,
  type ObjectInfo,
  type Store,
  tolerateDeniedCleanup,
  findKeyProblem,
} from './stores/store.ts'
import { type UploadOptions, uploadStream } from './stream/multipart-upload.ts'
import { getLocalPath } from './stores/registry.ts'
import { createFolders } from '../util/filesystem/ownership.ts'

const CLAIM_KEY = 'holdfast-move.json'
/** Larger objects are copied one at a time, because each saturates the network and needs buffers for several parts. */
const SMALL_OBJECT_BYTES = 1024 * 1024

/** Opens a store that has no repository ID yet. Creates the folder of a `folder` repository if it is missing. */
export async function openDestination(config: RepositoryConfig): Promise<Store> {
  const path = getLocalPath(config)
  if (path)
    await createFolders(path, 0o700).catch((error: unknown) => {
      throw toFolderStoreError(error, 'create', path)
    })
  return openUnguardedStore(config)
}

/** Returns true if the store has no records or data of any repository. */
export async function isEmptyStore(store: Store): Promise<boolean> {
  for await (const { key } of store.list(REPOSITORY_ROOT))
    if (!key.startsWith(PROBE_ROOT) && !isForeignKey(key)) return false
  return true
}

/** The steps of a move that depend on the workers and on the type of store. */
export interface MoveSteps {
  /** Resolves when no run would be interrupted by closing the old store. */
  awaitIdle(): Promise<void>
  /** Closes the old store for writes, and resolves when all writers know of that. */
  closeSource(): Promise<void>
  reopenSource(): Promise<void>
  /** Writes the repository ID to the new store. */
  openDestination(): Promise<void>
}

interface MoveOptions {
  signal?: AbortSignal
  /** Called with the bytes that the current pass has checked, and its total. */
  onProgress?(bytes: number, totalBytes: number): void
}

/**
 * Copies the repository with this ID, and hands over the right to write. Can be repeated after an interruption. If
 * copying fails, the old store accepts writes again. No data in `from` is changed.
 *
 * @returns The number of objects and bytes, and the keys that were deleted in `from` meanwhile but cannot be deleted in
 *   `to`.
 * @throws REPOSITORY_MISMATCH if `to` holds a repository, POINT_ARCHIVED if objects need retrieval, INTEGRITY if a copy
 *   differs.
 */
export async function moveRepository(from: Store, to: Store, id: string, steps: MoveSteps, options: MoveOptions = {}) {
  await requireReadable(from)
  await claimDestination(to, id)
  const mirror = await createMirror(from, tolerateDeniedCleanup(to), options)
  // The second round copies the objects that were written during the first, which shortens the time without writes.
  for (let round = 0; round < 2; round++) {
    await mirror.update({ isFinal: false })
    await steps.awaitIdle()
  }
  try {
    await steps.closeSource()
    // Repeats until a listing shows no change, because a write may have passed its check before the store was closed.
    while (await mirror.update({ isFinal: true })) options.signal?.throwIfAborted()
    await mirror.requireListed()
  } catch (error) {
    // If this fails too, the error of the next write says how to continue.
    await steps.reopenSource().catch(() => {})
    throw error
  }
  await steps.openDestination()
  await tolerateDeniedCleanup(to).delete(CLAIM_KEY)
  return mirror.summarize()
}

async function requireReadable(from: Store): Promise<void> {
  const archived = (await listObjects(from, REPOSITORY_ROOT)).filter(({ storageClass }) => isArchiveClass(storageClass))
  const names = await mapConcurrently(archived, async ({ key }) => {
    const point = parsePointKey(key)
    return (await from.head(key))?.retrieve === 'readable' ? [] : [point ? `${point.source} ${point.id}` : key]
  })
  const unreadable = [...new Set(names.flat())]
  if (unreadable.length > 0)
    throw errors.pointArchived(
      `Cannot move ${from.name}: ${formatShortList(unreadable)} must be retrieved from an archive storage class`,
      {
        object: from.name,
        details: { unreadable },
        next: `run "holdfast verify ${unreadable[0]} --retrieve", likewise for any other recovery point, then repeat the command. --json lists all`,
      },
    )
}

async function claimDestination(to: Store, id: string): Promise<void> {
  const marker = await readRepositoryMarker(to)
  if (!marker && (await isEmptyStore(to))) await to.put(CLAIM_KEY, encodeRepositoryId(id), { ifAbsent: true })
  const found = marker ?? (await readRepositoryMarker(to, CLAIM_KEY))
  if (marker || found?.id !== id) {
    const content =
      found?.id === id
        ? 'this repository, or a copy of it'
        : `another repository${found ? `, with the ID ${found.id}` : ''}`
    throw errors.repositoryMismatch(`Cannot move to ${to.name}: it already holds ${content}`, {
      object: to.name,
      next: 'choose an empty location, such as another prefix',
    })
  }
  await abortPendingUploads(tolerateDeniedCleanup(to), REPOSITORY_ROOT)
}

/**
 * Returns true for the objects that exist only while a backup runs. Copying them early could leave them in a locked
 * bucket.
 */
const isTemporary = (key: string): boolean => ['reservation', 'other'].includes(parsePointKey(key)?.kind ?? '')
/** A foreign file is copied if every store can hold its name, because a newer version may have written it. */
const isCopied = (key: string): boolean =>
  !key.startsWith(PROBE_ROOT) && !key.startsWith(indexPrefix) && !findKeyProblem(key)
const isRecord = (key: string): boolean => key.endsWith('.json')
const isSameVersion = (a: ObjectInfo, b?: ObjectInfo): boolean => a.size === b?.size && +a.modified === +b.modified

/** Keeps `to` equal to `from`. The index is left out, because it is a cache that depends on modification times. */
async function createMirror(from: Store, to: Store, options: MoveOptions) {
  const present = new Set((await listObjects(to, REPOSITORY_ROOT)).map(({ key }) => key))
  /** The originals whose copies this process has checked, by key. */
  const checked = new Map<string, ObjectInfo>()
  let leftovers: string[] = []

  /** Copies new objects, and removes the copies of deleted objects. Returns true if any object was new. */
  async function update({ isFinal }: { isFinal: boolean }): Promise<boolean> {
    const objects = (await listObjects(from, REPOSITORY_ROOT)).filter(({ key }) => isCopied(key))
    // An unmounted disk lists nothing, which must not pass for an empty repository.
    if (!(await readRepositoryMarker(from)))
      throw errors.repositoryMismatch(`Cannot move ${from.name}: its repository ID has disappeared`, {
        object: from.name,
      })
    const isChecked = (object: ObjectInfo) => isSameVersion(object, checked.get(object.key))
    // Oldest first, because readers order audit records and WAL files by their modification time.
    const due = objects
      .filter((object) => !isChecked(object) && (isFinal || !isTemporary(object.key)))
      .sort((a, b) => +a.modified - +b.modified)
    const totalBytes = due.reduce((sum, { size }) => sum + size, 0)
    let bytes = 0
    const copy = async (object: ObjectInfo) => {
      options.signal?.throwIfAborted()
      const onStored = (stored: { bytes: number }) => options.onProgress?.(bytes + stored.bytes, totalBytes)
      if (await copyObject(from, to, object, present, { ...options, onStored })) checked.set(object.key, object)
      bytes += object.size
    }
    // Data goes before records, so that an interrupted copy has no manifest without its data.
    const {
      large = [],
      small = [],
      records = [],
    } = Object.groupBy(due, ({ key, size }) =>
      isRecord(key) ? 'records' : size > SMALL_OBJECT_BYTES ? 'large' : 'small',
    )
    await mapConcurrently(large, copy, 1)
    await mapConcurrently(small, copy)
    await mapConcurrently(records, copy)
    await removeCopies(
      [...present.difference(new Set(objects.map(({ key }) => key)))].filter((key) => !isForeignKey(key)),
    )
    return due.length > 0
  }

  async function removeCopies(keys: string[]): Promise<void> {
    const remove = async (key: string) => {
      checked.delete(key)
      if ((await to.delete(key)) !== 'locked') present.delete(key)
    }
    await mapConcurrently(keys.filter(isRecord), remove)
    // If a record could not be deleted, it still needs its data.
    if (!keys.some((key) => isRecord(key) && present.has(key)))
      await mapConcurrently(
        keys.filter((key) => present.has(key)),
        remove,
      )
    leftovers = keys.filter((key) => present.has(key))
  }

  async function requireListed(): Promise<void> {
    const sizes = new Map((await listObjects(to, REPOSITORY_ROOT)).map(({ key, size }) => [key, size]))
    const missing = [...checked.values()].filter(({ key, size }) => sizes.get(key) !== size).map(({ key }) => key)
    if (missing.length > 0) throw copyFailedError(to, formatShortList(missing))
  }

  const summarize = () => ({
    objects: checked.size,
    bytes: [...checked.values()].reduce((sum, { size }) => sum + size, 0),
    leftovers,
  })
  return { update, requireListed, summarize }
}

/**
 * Copies one object unless `to` has an equal copy, and adds its key to `present`. Returns false if the original was
 * deleted meanwhile.
 */
async function copyObject(from: Store, to: Store, { key }: ObjectInfo, present: Set<string>, options: UploadOptions) {
  if (present.has(key)) {
    const original = await readChecksum(from, key)
    if (original === undefined) return false
    if (original === (await readChecksum(to, key))) return true
    if ((await to.delete(key)) === 'locked')
      throw errors.objectLocked(
        `Cannot copy ${key} to ${to.name}: a different object exists at this key, and cannot be deleted`,
        {
          object: key,
          next: 'move to another prefix',
        },
      )
  }
  const stream = await from.get(key).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!stream) return false
  present.add(key)
  const { size, crc32 } = await uploadStream(to, key, stream, options)
  if ((await readChecksum(to, key)) !== `${size} ${crc32}`) throw copyFailedError(to, key)
  return true
}

/**
 * Returns the size and CRC32 of an object, or undefined if it is missing. Reads the object only if its store keeps no
 * checksum.
 */
async function readChecksum(store: Store, key: string): Promise<string | undefined> {
  const info = await store.head(key)
  const found =
    info && (info.crc32 ? info : await store.get(key).then(measureStream).catch(ignoreErrorCodes('NOT_FOUND')))
  return found && `${found.size} ${found.crc32}`
}

const copyFailedError = (to: Store, keys: string) =>
  errors.integrity(`The copy of ${keys} in ${to.name} is missing or differs from the original`, {
    object: to.name,
    next: 'the configuration was not changed; check the new store, then repeat the command',
  })
