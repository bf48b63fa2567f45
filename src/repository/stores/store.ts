/**
 * The contract of an object store: its interfaces, key rules, checksum format and common errors.
 *
 * test/conformance/store.ts tests every implementation. Implementations do not retry; retrying.ts adds that.
 */
import type { Readable } from 'node:stream'
import { crc32 } from 'node:zlib'
import { errors, hasErrorCode, type HoldfastError } from '../../core/errors.ts'
import type { Peer } from '../../util/network/circuit-breaker.ts'

/** Metadata of a stored object. `size` is in bytes. */
export interface ObjectInfo {
  key: string
  size: number
  modified: Date
  /** The store's own CRC32 of the whole object (big-endian, base64), if it keeps one. */
  crc32?: string
  /** The retention period of the object's lock, which may have expired. Only `head` sets it. */
  lock?: ObjectLock
  /** The storage class of the object. Absent for the store's default class. */
  storageClass?: string
  /**
   * Retrieval state of an object in an archive storage class: not requested, requested, or readable. Only `head` sets
   * it.
   */
  retrieve?: 'none' | 'asked' | 'readable'
}

/** S3 Object Lock retention. `mode` is `GOVERNANCE` or `COMPLIANCE`. */
export type ObjectLock = { until: Date; mode: string }

/** `versionId` selects an older version in a store with `versions`. */
export type ReadOptions = { signal?: AbortSignal; start?: number; versionId?: string }

export type PutOptions = { ifAbsent: boolean; isTemporary?: boolean }

/** The objects that one listing request returned, in key order. */
export type ObjectPage = { objects: ObjectInfo[]; isLast: boolean }

/** Read-only access to a store. Prefer it to `Store` in code that does not write. */
export interface StoreReader {
  /**
   * Lists the objects whose keys start with the prefix, in key order and without duplicates. The listing includes every
   * completed write.
   */
  list(prefix: string): AsyncIterable<ObjectInfo>
  /** Set on a reader that merges several stores: like `list`, but lists each of them with `listOne`. */
  listEach?(prefix: string, listOne: (store: StoreReader) => Promise<ObjectInfo[]>): Promise<ObjectInfo[]>
  /** Returns the object's metadata, or undefined if the object is missing. */
  head(key: string): Promise<ObjectInfo | undefined>
  /**
   * Streams the object from the byte offset `start`. Throws NOT_FOUND if the object is missing. After a lost
   * connection, the stream fails instead of ending early.
   */
  get(key: string, options?: ReadOptions): Promise<Readable>
}

/** A multipart upload. The object is invisible until the upload completes. */
export interface MultipartUpload {
  readonly key: string
  readonly id: string
  /**
   * Stores a part, numbered from 1. Parts may be sent in any order and repeatedly. The buffer may be reused once the
   * promise resolves. A store that writes sequentially may delay that until it has the earlier parts.
   */
  part(number: number, body: Buffer, signal?: AbortSignal): Promise<void>
  /**
   * Makes the object visible atomically. `whole` has the size and base64 CRC32 of the entire object; a store that keeps
   * checksums rejects a mismatch.
   *
   * @throws STORE_CONFLICT if an object exists at the key. That object is unchanged.
   */
  complete(whole: { size: number; crc32: string }): Promise<ObjectInfo>
  /** Discards the parts. Idempotent, and safe after any failure. */
  abort(): Promise<void>
}

export interface PendingUpload {
  key: string
  id: string
  started: Date
}

interface RetrievalRequest {
  /** The store's retrieval tier: Expedited, Standard or Bulk. */
  tier: string
  /** Number of days that the retrieved object stays readable. */
  days: number
}

/** Operations on cheaper storage classes, some of which require a retrieval before a read. */
export interface StorageClassOperations {
  /**
   * Changes an object's storage class, and preserves its bytes, checksum and metadata. Idempotent. Skips locked
   * objects. In a versioned store the change creates a new version, so this method deletes the previous version and any
   * identical older versions.
   */
  moveTo(key: string, storageClass: string, signal?: AbortSignal): Promise<'moved' | 'there' | 'locked' | 'absent'>
  /** Requests the retrieval of an archived object. Does nothing if it was already requested or is unnecessary. */
  retrieve(key: string, request: RetrievalRequest): Promise<void>
}

/** Operations on S3 Object Lock. They throw STORE_DENIED without the permission, or STORE_UNSUPPORTED. */
export interface ObjectLockOperations {
  /** Returns the bucket's default retention, which every new object gets, or undefined if the bucket has none. */
  getDefault(): Promise<{ days: number; mode: string } | undefined>
  /**
   * Returns true if the store reports a lock on the object. Sends no request to a bucket that is known to have no
   * versioning.
   */
  isLocked(key: string): Promise<boolean>
  /** Sets the lock of an object. The store refuses to shorten a lock. */
  set(key: string, lock: ObjectLock): Promise<void>
}

/**
 * A version of an object, or a delete marker. `modified` is its creation time by the store's clock, which may be
 * rounded down to seconds.
 */
export interface ObjectVersion extends ObjectInfo {
  id: string
  etag?: string
  isCurrent?: boolean
}

/** The versions and delete markers of one key, each newest first. Use this order, because dates can be equal. */
export interface ObjectHistory {
  key: string
  versions: ObjectVersion[]
  markers: ObjectVersion[]
}

/** Operations on object versions. None of them deletes data. */
export interface VersionOperations {
  /**
   * Lists the keys that start with the prefix, including deleted ones, in key order.
   *
   * @throws STORE_UNSUPPORTED if versioning was never enabled.
   */
  list(prefix: string): AsyncIterable<ObjectHistory>
  /**
   * Makes the content of a version current, with its storage class and at least its lock. Idempotent, apart from
   * leaving a second copy.
   */
  restore(history: ObjectHistory, version: ObjectVersion): Promise<void>
  /** Adds a delete marker. */
  hide(key: string): Promise<void>
}

/** The properties that all stores of one type share. An absent field is false. */
export interface StoreCapabilities {
  /** True for a service that charges for requests and cannot be unmounted, and false for a file system. */
  isObjectStorage?: boolean
  /** True if the server is expected to keep the CRC32 of each object. */
  hasChecksums?: boolean
  /** True if the store implements `versions` and the setting `asOf`. */
  hasVersions?: boolean
  /** True if the store implements `locks.set`. */
  canExtendLocks?: boolean
}

/** Read and write access to the objects of one repository. Call `close` to release its connections. */
export interface Store extends StoreReader {
  readonly capabilities: StoreCapabilities
  /**
   * Writes a small object atomically. With `ifAbsent`, keeps an existing object and returns `exists`. If a response is
   * lost and the retry finds the same bytes already stored, the result is `created`. With `isTemporary`, the store may
   * write the same bytes twice, to test whether its server enforces `ifAbsent`.
   */
  put(key: string, body: Buffer, options: PutOptions): Promise<'created' | 'exists'>
  startUpload(key: string): Promise<MultipartUpload>
  /** The minimum size in bytes of every part of a multipart upload except the last. */
  readonly minPartBytes: number
  /** Lists incomplete uploads. A store that discards them by itself lists none. */
  pendingUploads(prefix: string): AsyncIterable<PendingUpload>
  abortUpload(upload: { key: string; id: string }): Promise<void>
  /**
   * Deletes an object. Returns `locked` for an object under object lock and `absent` for a missing object, instead of
   * throwing. With `isExpected`, the store may save the request that tells `absent` from `deleted`. With `isBatched`,
   * the caller tells the witness of the repository later, together with other deletions.
   */
  delete(key: string, options?: { isExpected: boolean; isBatched?: boolean }): Promise<'deleted' | 'absent' | 'locked'>
  /**
   * Lists the objects after the key `startAfter` with one request. Only stores that charge for requests have this
   * method. If the server does not list in key order, the page has all remaining objects, and costs a whole listing.
   */
  listPage?(prefix: string, startAfter?: string): Promise<ObjectPage>
  /** The operations on storage classes. Absent if the store has no storage classes. */
  readonly classes?: StorageClassOperations
  /** The operations on object locks. Absent if the type of store has none. */
  readonly locks?: ObjectLockOperations
  /**
   * The operations on older versions. Absent if the type of store has none. They do not check the repository ID, which
   * may be hidden.
   */
  readonly versions?: VersionOperations
  /** The name of the store in messages, without secrets: `s3://bucket/prefix`, `folder:/path` or `memory`. */
  readonly name: string
  /**
   * Throws REPOSITORY_MISMATCH if the repository ID in the store differs from the configured ID. Writes run this check
   * automatically. Call this method in operations that might write nothing, so that they too detect a wrong repository.
   *
   * @param maxAgeMs - How long a successful check of an S3 bucket stays valid; 30 s by default. A file system is always
   *   checked again.
   */
  checkId?(maxAgeMs?: number): Promise<void>
  /** The store's server, for the circuit breaker. Absent if the store is on this machine. */
  readonly peer?: Pick<Peer, 'key' | 'probe'>
  /** Closes the store's connections, which fails their requests. A later request connects again. */
  close(): void
}

/**
 * Reads a small object into memory.
 *
 * @throws NOT_FOUND if the object is missing.
 */
export async function readObject(store: StoreReader, key: string): Promise<Buffer> {
  const stream = await store.get(key)
  return Buffer.concat(await stream.toArray())
}

/** Returns the objects whose keys start with the prefix, in key order. */
export const listObjects = (store: StoreReader, prefix: string): Promise<ObjectInfo[]> =>
  Array.fromAsync(store.list(prefix))

/** Returns true if any key starts with the prefix. Prefer it to `list`, which may read all pages before it yields. */
export async function hasObjects(store: StoreReader & Pick<Store, 'listPage'>, prefix: string): Promise<boolean> {
  if (store.listPage) return (await store.listPage(prefix)).objects.length > 0
  for await (const _ of store.list(prefix)) return true
  return false
}

/** Returns the first page of a listing that has objects. A server can send an empty page although more follow. */
export async function findFirstPage(pages: AsyncIterable<ObjectPage>): Promise<ObjectPage> {
  for await (const page of pages) if (page.objects.length > 0) return page
  return { objects: [], isLast: true }
}

/**
 * Writes a small object unless the key exists. Returns false only if the existing object has different content; that
 * object is kept.
 */
export async function putOnce(store: Store, key: string, body: Buffer): Promise<boolean> {
  return (await store.put(key, body, { ifAbsent: true })) === 'created' || (await readObject(store, key)).equals(body)
}

/**
 * Wraps a store for operations that must succeed with a key that can only read and add. A denied deletion returns
 * `locked`, a denied abort does nothing, and neither is tried again. The worker that prunes removes these leftovers.
 */
export function tolerateDeniedCleanup(store: Store): Store {
  const denied = new Set<string>()
  const tolerate = async <T>(action: string, request: () => Promise<T>): Promise<T | undefined> => {
    try {
      return denied.has(action) ? undefined : await request()
    } catch (error) {
      if (!hasErrorCode(error, 'STORE_DENIED')) throw error
      denied.add(action)
      return undefined
    }
  }
  return {
    ...store,
    delete: async (key, options) => (await tolerate('delete', () => store.delete(key, options))) ?? 'locked',
    abortUpload: (upload) => tolerate('abort', () => store.abortUpload(upload)),
  }
}

/** Aborts every incomplete multipart upload whose key starts with the prefix. */
export async function abortPendingUploads(store: Store, prefix: string): Promise<void> {
  for await (const upload of store.pendingUploads(prefix)) await store.abortUpload(upload)
}

/** Encodes a CRC32 in the form that stores use: the big-endian value in base64. */
export function encodeCrc32(value: number): string {
  const bytes = Buffer.alloc(4)
  bytes.writeUInt32BE(value >>> 0)
  return bytes.toString('base64')
}

/** Returns the CRC32 of the bytes, encoded with `encodeCrc32`. */
export const computeCrc32 = (bytes: Buffer): string => encodeCrc32(crc32(bytes))

/** Consumes a stream and returns its size in bytes and its CRC32. */
export async function measureStream(stream: AsyncIterable<Buffer>): Promise<{ size: number; crc32: string }> {
  let size = 0
  let value = 0
  for await (const chunk of stream) {
    size += chunk.length
    value = crc32(chunk, value)
  }
  return { size, crc32: encodeCrc32(value) }
}

const MAX_KEY_LENGTH = 900
const MAX_SEGMENT_LENGTH = 250

/**
 * Checks that a key is valid as an S3 object name, as a file path and as a line of a listing.
 *
 * @throws INPUT_INVALID if some store cannot hold the key, or if it would escape the repository's root.
 */
export function validateObjectKey(key: string): void {
  const problem = findKeyProblem(key)
  if (problem)
    throw errors.inputInvalid(`the object key ${JSON.stringify(key)} ${problem}`, {
      object: key,
      next: 'use letters, digits, ".", "_", "-" and single "/"',
    })
}

/** Returns the reason why `validateObjectKey` rejects the key, or undefined if the key is valid. */
export function findKeyProblem(key: string): string | undefined {
  if (key === '' || key.length > MAX_KEY_LENGTH)
    return `has ${key.length} characters; it must have 1 to ${MAX_KEY_LENGTH}`
  if (!/^[\x20-\x7e]+$/.test(key) || key.includes('\\')) return 'has characters other than printable ASCII'
  const segments = key.split('/')
  if (segments.some((segment) => segment === '')) return 'has an empty segment'
  if (segments.some((segment) => segment.startsWith('.'))) return 'has a segment that begins with "."'
  if (segments.some((segment) => segment.length > MAX_SEGMENT_LENGTH))
    return `has a segment of more than ${MAX_SEGMENT_LENGTH} characters`
  return undefined
}

/** Compares keys in byte order, as S3 lists them. */
export function compareKeys(a: string, b: string): number {
  if (a === b) return 0
  return a < b ? -1 : 1
}

/**
 * The advice for a repository that has no space left. It does not name `prune`, which keeps the older backups until a
 * verification of the newer ones is recorded.
 */
export const FULL_STORE_ADVICE =
  'give the repository more space or quota, or delete old recovery points: holdfast point list SOURCE, then holdfast point delete SOURCE ID'

export function objectNotFoundError(store: string, key: string, cause?: unknown): HoldfastError {
  return errors.notFound(`${store} has no object ${key}`, { object: key, cause })
}

/** Creates the error for an upload that was already completed or aborted. */
export function uploadNotFoundError(store: string, key: string, cause?: unknown): HoldfastError {
  return errors.notFound(
    `Cannot continue the upload of ${key}: ${store} no longer has it, because it was completed or aborted`,
    {
      object: key,
      cause,
      retryable: true,
      next: 'start the run again',
    },
  )
}

export function objectExistsError(key: string, cause?: unknown): HoldfastError {
  return errors.storeConflict(`Cannot write ${key}: an object already exists at this key, and was kept`, {
    object: key,
    cause,
  })
}

/** Creates the error for an upload whose stored size or CRC32 differs from the data that was sent. */
export function uploadMismatchError(
  key: string,
  arrived: { size: number; crc32: string | undefined },
  sent: { size: number; crc32: string },
): HoldfastError {
  return errors.integrity(
    `${key} arrived damaged in the repository: ${sent.size} bytes with CRC32 ${sent.crc32} were sent, and ${arrived.size} bytes with CRC32 ${arrived.crc32 ?? '?'} arrived`,
    { object: key, next: 'nothing was published; start the backup again', retryable: true },
  )
}
