/** Copies stored objects unchanged between repositories and checks them against the manifest in transit. */
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import type { Progress } from '../../core/progress.ts'
import { type BandwidthLimiter, uploadStream } from '../stream/multipart-upload.ts'
import { downloadArtifact, requireStoredObject } from '../stream/download.ts'
import type { ObjectInfo, StoreReader, Store } from '../stores/store.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'

/** Options for replicating objects. */
export interface ReplicateObjectsOptions {
  signal?: AbortSignal
  /** Bandwidth limit of the destination repository. */
  bandwidth?: BandwidthLimiter
  onProgress?(progress: Progress): void
  /**
   * If true, downloads and verifies the objects that already exist at the destination. Metadata alone can miss damage,
   * because a damaged object can have the right size and stored checksum.
   */
  isRepair?: boolean
  /**
   * Returns true if the key belongs to an earlier recovery point that is already replicated. Many recovery points can
   * share such an object, so the destination's copy is not downloaded for verification again, unless `isRepair` is set.
   */
  isPublished?(key: string): boolean
}

export interface ReplicationTotals {
  objects: number
  bytes: number
}

/**
 * The maximum size of objects that are copied concurrently. Larger objects are copied one at a time, because each
 * saturates the network.
 */
const SMALL_OBJECT_BYTES = 1024 * 1024

/**
 * Copies the artifacts that the destination lacks, and replaces damaged ones.
 *
 * @returns The number of objects and bytes that were transferred.
 * @throws INTEGRITY if an object in `from` does not match its artifact entry.
 * @throws OBJECT_LOCKED if the destination has a different, locked object at the key.
 */
export async function replicateObjects(
  from: StoreReader,
  to: Store,
  artifacts: readonly StoredObject[],
  options: ReplicateObjectsOptions,
): Promise<ReplicationTotals> {
  const sent: ReplicationTotals = { objects: 0, bytes: 0 }

  // A delta can share thousands of large objects with its parents. Their metadata is checked concurrently.
  const shared = options.isRepair ? [] : artifacts.filter(({ key }) => options.isPublished?.(key))
  const intact = new Set(
    await mapConcurrently(shared, async (object) => (await keepIfIntact(to, object, options)) && object.key),
  )
  const pending = artifacts.filter(({ key }) => !intact.has(key))

  const totalBytes = pending.reduce((sum, { storedBytes }) => sum + storedBytes, 0)
  let done = 0
  const reportProgress = (bytes: number) =>
    options.onProgress?.({ phase: 'replicate', bytes: done + bytes, totalBytes })
  const send = async (artifact: StoredObject) => {
    if (await replicateObject(from, to, artifact, { ...options, onStored: ({ bytes }) => reportProgress(bytes) })) {
      sent.objects += 1
      sent.bytes += artifact.storedBytes
    }
    done += artifact.storedBytes
    reportProgress(0)
  }
  const { small = [], large = [] } = Object.groupBy(pending, ({ storedBytes }) =>
    storedBytes <= SMALL_OBJECT_BYTES ? 'small' : 'large',
  )
  await mapConcurrently(small, send)
  for (const artifact of large) await send(artifact)
  return sent
}

type ObjectOptions = ReplicateObjectsOptions & { onStored(stored: { bytes: number }): void }

/**
 * Copies one object, and checks its digest before completing the upload. Returns false if the destination already had
 * the object.
 */
async function replicateObject(
  from: StoreReader,
  to: Store,
  artifact: StoredObject,
  options: ObjectOptions,
  canRetry = true,
): Promise<boolean> {
  const { signal, bandwidth, onStored } = options
  if (await keepIfIntact(to, artifact, options)) return false
  await requireStoredObject(from, artifact)
  const { stream } = downloadArtifact(from, artifact, { signal })
  try {
    const { crc32 } = await uploadStream(to, artifact.key, stream, { signal, bandwidth, onStored })
    const { storeChecksum } = artifact
    if (storeChecksum && storeChecksum.value !== crc32)
      throw errors.integrity(
        `${to.name} has ${artifact.key} with the checksum ${crc32}, but its manifest says ${storeChecksum.value}`,
        {
          object: artifact.key,
        },
      )
    return true
  } catch (error) {
    // A stale attempt has uploaded the object in the meantime.
    if (canRetry && hasErrorCode(error, 'STORE_CONFLICT')) return replicateObject(from, to, artifact, options, false)
    throw error
  }
}

/**
 * Returns true if the destination repository already has an intact copy of the object. Deletes a damaged copy, so that
 * it can be replaced. Throws OBJECT_LOCKED if an object lock prevents the deletion.
 */
async function keepIfIntact(to: Store, artifact: StoredObject, options: ReplicateObjectsOptions): Promise<boolean> {
  const found = await to.head(artifact.key)
  if (!found) return false
  if (await matchesArtifact(to, artifact, found, options)) return true
  if ((await to.delete(artifact.key)) !== 'locked') return false
  throw errors.objectLocked(
    `Cannot replicate ${artifact.key} to ${to.name}: a different, locked object exists at this key`,
    {
      object: artifact.key,
      next: 'wait until the object lock expires; until then, restore from another repository',
    },
  )
}

async function matchesArtifact(
  to: Store,
  artifact: StoredObject,
  found: ObjectInfo,
  options: ReplicateObjectsOptions,
): Promise<boolean> {
  const { signal, isRepair, isPublished } = options
  if (found.size !== artifact.storedBytes) return false
  const canCompareCrc = found.crc32 !== undefined && artifact.storeChecksum !== undefined
  if (canCompareCrc && found.crc32 !== artifact.storeChecksum?.value) return false
  if (!isRepair && (canCompareCrc || isPublished?.(artifact.key))) return true
  try {
    for await (const chunk of downloadArtifact(to, artifact, { signal }).stream) void chunk
    return true
  } catch (error) {
    if (hasErrorCode(error, 'INTEGRITY')) return false
    throw error
  }
}
