/**
 * Replicates recovery points to another repository, with their verification, hold, key rotation and recovery set
 * records.
 *
 * Objects keep their keys and bytes, so signatures remain valid and a replica is read like the original. The manifest
 * is written last, so an interruption never publishes an incomplete replica.
 */
import { z } from 'zod'
import { errors, ignoreErrorCodes, hasErrorCode } from '../../core/errors.ts'
import {
  isRestoreDepth,
  listStoredObjects,
  VERIFICATION_DEPTHS,
  type VerificationDepth,
} from '../../core/records/schemas.ts'
import { readObject, type Store, abortPendingUploads, compareKeys, type StoreReader } from '../stores/store.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { describeShortLock, extendLocks } from './extend-locks.ts'
import { type ReplicateObjectsOptions, type ReplicationTotals, replicateObjects } from './replicate-objects.ts'
import {
  dataPrefix,
  manifestKey,
  pointPrefix,
  sourcePrefix,
  isManifest,
  listOwnObjects,
  listPointObjects,
  type PointObject,
  SETS_PREFIX,
} from './layout.ts'
import { type PublishOptions, readManifest, writeManifest } from './manifests.ts'
import {
  misplacedRecordError,
  type CatalogProblem,
  type CatalogReadContext,
  parseSignedRecord,
  readOrReport,
} from './signed-records.ts'
import { readSet } from './set-records.ts'
import { blake3Hex } from './signing.ts'
import { putAnnotation, requireAnnotationKey } from './annotations.ts'

/** The objects and bytes that were transferred for one recovery point. */
export interface ReplicatedPoint extends ReplicationTotals {
  id: string
  /**
   * One message for each invalid verification, hold or key rotation record, which was not replicated, and for a refused
   * lock.
   */
  problems: string[]
}

/**
 * Replicates one recovery point. Idempotent: objects that the destination already has are skipped.
 *
 * @throws INTEGRITY if the original objects do not match the manifest.
 * @throws NOT_FOUND if a parent has not been replicated yet.
 */
export async function replicatePoint(
  from: CatalogReadContext,
  to: Store,
  source: string,
  id: string,
  options: ReplicateObjectsOptions & Pick<PublishOptions, 'requireCurrent'> = {},
): Promise<ReplicatedPoint> {
  const { manifest, digest, key } = await readManifest(from, source, id)
  const bytes = await readObject(from.store, key)
  if (blake3Hex(bytes) !== digest) throw misplacedRecordError(key, 'it was changed while it was read')
  if (manifest.reference)
    throw errors.inputInvalid(
      `Cannot replicate ${id}: its data is in a repository of ${manifest.reference.engine}, which Holdfast does not replicate`,
      { object: id, next: `configure a second repository in ${manifest.reference.engine} itself` },
    )
  const parentManifests = await mapConcurrently(manifest.parents, (parent) => to.head(manifestKey(source, parent)))
  const missingParent = manifest.parents.find((_, at) => !parentManifests[at])
  if (missingParent)
    throw errors.notFound(
      `Cannot replicate ${id}: it depends on ${missingParent}, which has no replica in ${to.name}`,
      {
        object: missingParent,
        next: `holdfast point replicate ${source}`,
      },
    )
  const replicateOwnAnnotations = async () => {
    const prefix = pointPrefix(source, id)
    const missing = findMissingAnnotations(await listMetadata(from.store, prefix), await listMetadata(to, prefix))
    return (await copyAnnotations(from, to, { source, id, digest }, missing)).map(({ message }) => message)
  }
  if ((await hasSameManifest(to, key, bytes)) && !options.isRepair)
    return { id, objects: 0, bytes: 0, problems: await replicateOwnAnnotations() }
  // Earlier attempts may have left multipart uploads.
  await abortPendingUploads(to, pointPrefix(source, id))
  const isPublished = (object: string) => !object.startsWith(dataPrefix(source, id))
  const objects = listStoredObjects(manifest)
  const sent = await replicateObjects(from.store, to, objects, { ...options, isPublished })
  // The index is needed only if the replica repository becomes the source's own, and its loss then costs one full
  // backup.
  const index =
    manifest.chunkIndex &&
    (await replicateObjects(from.store, to, [manifest.chunkIndex], { ...options, onProgress: undefined }).catch(
      ignoreErrorCodes('INTEGRITY', 'POINT_ARCHIVED', 'OBJECT_LOCKED'),
    ))
  const problems = await replicateOwnAnnotations()
  const refusal = await extendLocks(to, { source, keys: objects.map((object) => object.key).filter(isPublished) })
  if (refusal) problems.push(describeShortLock(id, refusal))
  const isCreated = await writeManifest(to, manifest, bytes, {
    requireCurrent: options.requireCurrent,
    next: 'replicate it again',
  })
  if (!isCreated && !(await readObject(to, key)).equals(bytes)) throw manifestConflictError(to, key)
  return { id, objects: sent.objects + (index?.objects ?? 0), bytes: sent.bytes + (index?.bytes ?? 0), problems }
}

/** Returns true if the destination already has this manifest. Throws STORE_CONFLICT if it has a different one. */
async function hasSameManifest(to: Store, key: string, bytes: Buffer): Promise<boolean> {
  if (!(await to.head(key))) return false
  if ((await readObject(to, key)).equals(bytes)) return true
  throw manifestConflictError(to, key)
}

const manifestConflictError = (to: Store, key: string) =>
  errors.storeConflict(`Cannot write ${key} to ${to.name}: a different manifest already exists, and was kept`, {
    object: key,
  })

/**
 * Compares the recovery points of a source with their replicas in another store, using only the object listings.
 *
 * @returns One entry per recovery point that is published in both stores. `missingAnnotations` has the keys of the
 *   verification, hold and key rotation records that the replica lacks. `hasOwnVerification` is true if the replica was
 *   verified separately.
 */
export async function compareReplicas(from: CatalogReadContext, to: Store, source: string) {
  const originals = Map.groupBy(await listMetadata(from.store, sourcePrefix(source)), ({ id }) => id)
  const replicas = Map.groupBy(await listMetadata(to, sourcePrefix(source)), ({ id }) => id)
  return [...originals].flatMap(([id, original]) => {
    const replica = replicas.get(id)
    if (!original.some(isManifest) || !replica?.some(isManifest)) return []
    const originalKeys = new Set(original.map(({ key }) => key))
    const hasOwnVerification = replica.some(({ key, kind }) => kind === 'verification' && !originalKeys.has(key))
    return [{ id, missingAnnotations: findMissingAnnotations(original, replica), hasOwnVerification }]
  })
}

/**
 * Updates the metadata of a source's recovery points that are already replicated to the store `to`. Copies their
 * missing verification, hold and key rotation records, and the records of the recovery sets that they belong to.
 *
 * @returns An error message for each invalid record that was skipped.
 */
export async function replicateAnnotations(from: CatalogReadContext, to: Store, source: string): Promise<string[]> {
  const problems: CatalogProblem[] = []
  for (const { id, missingAnnotations } of await compareReplicas(from, to, source)) {
    if (missingAnnotations.length === 0) continue
    const published = await readOrReport(problems, manifestKey(source, id), () => readManifest(from, source, id))
    if (published)
      problems.push(...(await copyAnnotations(from, to, { source, id, digest: published.digest }, missingAnnotations)))
  }
  const replicatedSets = new Set((await listOwnObjects(to, SETS_PREFIX)).map(({ key }) => key))
  for (const { key } of await listOwnObjects(from.store, SETS_PREFIX)) {
    if (replicatedSets.has(key)) continue
    await readOrReport(problems, key, async () => {
      const { record, bytes } = await readSet(from, key)
      const id = record.members.find((member) => member.source === source)?.id
      if (id !== undefined && (await to.head(manifestKey(source, id)))) await to.put(key, bytes, { ifAbsent: true })
    })
  }
  return problems.map(({ message }) => message)
}

const ANNOTATION_KEY = /\/(verifications|holds|keys)\/[^/]+\.json$/
const annotationSchema = z.looseObject({
  source: z.string(),
  id: z.string(),
  at: z.string().optional(),
  completedAt: z.string().optional(),
  depth: z.enum(VERIFICATION_DEPTHS).optional(),
  manifestDigest: z.string().optional(),
})

/** A recovery point with the digest of its manifest. */
type PointIdentity = { source: string; id: string; digest: string }

/**
 * Copies the verification, hold and key rotation records in `keys` to a replica of the recovery point. Skips invalid
 * records, and returns one problem for each. Signed records of a newer version are copied unchanged.
 */
async function copyAnnotations(
  from: CatalogReadContext,
  to: Store,
  point: PointIdentity,
  keys: string[],
): Promise<CatalogProblem[]> {
  const problems: CatalogProblem[] = []
  const copy = async (key: string) => {
    const bytes = await readObject(from.store, key)
    try {
      await copyKnownRecord(key, bytes)
    } catch (error) {
      if (!hasErrorCode(error, 'UPGRADE_REQUIRED')) throw error
      // The record may be a hold or the only usable key. In the replica, it also stops this version from pruning.
      if (appliesToReplicas(JSON.parse(String(bytes)))) await to.put(key, bytes, { ifAbsent: true })
    }
  }
  const copyKnownRecord = async (key: string, bytes: Buffer) => {
    const { record } = parseSignedRecord(from.verifier, annotationSchema, key, bytes)
    const prefix = key.slice(0, key.lastIndexOf('/') + 1)
    const at = record.completedAt ?? record.at ?? ''
    requireAnnotationKey(key, { ...point, prefix }, record, at)
    if (record.manifestDigest !== undefined && record.manifestDigest !== point.digest)
      throw misplacedRecordError(key, 'it belongs to another manifest')
    if (appliesToReplicas(record)) await putAnnotation(to, prefix, at, bytes)
  }
  await mapConcurrently(keys, (key) => readOrReport(problems, key, () => copy(key)))
  return problems.sort((a, b) => compareKeys(a.key, b.key))
}

/** A test restore is valid for every replica. Verifications at other depths test only one repository. */
const appliesToReplicas = ({ depth }: { depth?: VerificationDepth }): boolean =>
  depth === undefined || isRestoreDepth(depth)

/** Lists the manifests and the verification, hold and key rotation records below a prefix. */
const listMetadata = (store: StoreReader, prefix: string): Promise<PointObject[]> =>
  listPointObjects(store, prefix, (object) => isManifest(object) || ANNOTATION_KEY.test(object.key))

function findMissingAnnotations(original: PointObject[], replica: PointObject[]): string[] {
  const sizes = new Map(replica.map(({ key, size }) => [key, size]))
  return original.filter(({ key, size }) => ANNOTATION_KEY.test(key) && sizes.get(key) !== size).map(({ key }) => key)
}
