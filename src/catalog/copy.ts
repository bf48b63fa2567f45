/**
 * Replicates recovery points, their annotations and their recovery set records to another repository.
 *
 * Objects keep their keys and bytes, so signatures stay valid and a replica is read like the original. The manifest is written last, so an
 * interruption never publishes an incomplete replica.
 */
import { HoldfastError } from '../core/errors.ts'
import { readObject, type Store } from '../storage/store.ts'
import { blake3Hex } from './canonical.ts'
import { replicatePointAnnotations } from './copy-notes.ts'
import { type ReplicateObjectsOptions, type ReplicationTotals, replicateObjects } from './copy-objects.ts'
import { dataPrefix, manifestKey, pointPrefix } from './keys.ts'
import { publishReplica, readManifest } from './manifests.ts'
import { type CatalogContext, misplacedRecordError } from './records.ts'

export interface ReplicatePointOptions extends ReplicateObjectsOptions {
  /** Called just before the manifest is written. Throws if this attempt is stale. */
  stillWanted?(): Promise<void>
}

/** The objects and bytes that were transferred for one recovery point. */
export interface ReplicatedPoint extends ReplicationTotals {
  id: string
  /** Error messages for invalid annotations, which were not replicated. */
  problems: string[]
}

/**
 * Replicates one recovery point. Idempotent: objects that the destination already has are skipped.
 *
 * @throws INTEGRITY if the original objects do not match the manifest.
 * @throws NOT_FOUND if a parent has not been replicated yet.
 */
export async function replicatePoint(
  from: Pick<CatalogContext, 'store' | 'verifier'>,
  to: Store,
  { source, id }: { source: string; id: string },
  options: ReplicatePointOptions = {},
): Promise<ReplicatedPoint> {
  const { manifest, digest, key } = await readManifest(from, source, id)
  const bytes = await readObject(from.store, key)
  if (blake3Hex(bytes) !== digest) throw misplacedRecordError(key, 'it was changed while it was read')
  if (manifest.reference)
    throw new HoldfastError(
      'INPUT_INVALID',
      `Cannot copy ${id}: its data is in a repository of ${manifest.reference.engine}, which Holdfast does not copy`,
      {
        object: id,
        next: `configure a second repository in ${manifest.reference.engine} itself`,
      },
    )
  for (const parent of manifest.parents)
    if (!(await to.head(manifestKey(source, parent))))
      throw new HoldfastError('NOT_FOUND', `Cannot copy ${id}: it needs ${parent}, and ${to.name} has no copy of that`, {
        object: parent,
        next: `holdfast copy ${source}`,
      })
  const isReplicated = await hasSameManifest(to, key, bytes)
  if (isReplicated && !options.again)
    return { id, objects: 0, bytes: 0, problems: await replicatePointAnnotations(from, to, { source, id, digest }) }
  // Abort multipart uploads left by earlier attempts.
  for await (const pending of to.pendingUploads(pointPrefix(source, id))) await to.abortUpload(pending)
  const isPublished = (object: string) => !object.startsWith(dataPrefix(source, id))
  const sent = await replicateObjects(from.store, to, manifest.artifacts, { ...options, isPublished })
  const problems = await replicatePointAnnotations(from, to, { source, id, digest })
  await publishReplica({ store: to }, { manifest, bytes }, options.stillWanted)
  return { id, ...sent, problems }
}

/** Returns true if the destination already has this manifest. Throws STORE_CONFLICT if it has a different one. */
async function hasSameManifest(to: Store, key: string, bytes: Buffer): Promise<boolean> {
  if (!(await to.head(key))) return false
  if ((await readObject(to, key)).equals(bytes)) return true
  throw new HoldfastError('STORE_CONFLICT', `Cannot write ${key} to ${to.name}: a different manifest is there; it was kept`, {
    object: key,
  })
}
