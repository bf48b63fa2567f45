/**
 * Replicates recovery points, their annotations and their recovery set records to another repository.
 *
 * Objects keep their keys and bytes, so signatures stay valid and a replica is read like the original. The manifest is written last, so an
 * interruption never publishes an incomplete replica.
 */
import { z } from 'zod'
import { errors, isIntegrityError } from '../../core/errors.ts'
import { VERIFICATION_DEPTHS } from '../../core/records.ts'
import { setRecordSchema } from '../../core/sets.ts'
import { readObject, type Store } from '../stores/store.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { type ReplicateObjectsOptions, type ReplicationTotals, replicateObjects } from './replicate-objects.ts'
import { dataPrefix, manifestKey, parsePointKey, pointPrefix, sourcePrefix, timestampedKey } from './layout.ts'
import { publishReplica, readManifest } from './manifests.ts'
import { type CatalogContext, isNotFoundError, misplacedRecordError, parseSignedRecord } from './signed-records.ts'
import { SETS_PREFIX } from './recovery-sets.ts'
import { blake3Hex } from './signing.ts'

export interface ReplicatePointOptions extends ReplicateObjectsOptions {
  /** Called just before the manifest is written. Throws if this attempt is stale. */
  requireCurrent?(): Promise<void>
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
    throw errors.inputInvalid(
      `Cannot copy ${id}: its data is in a repository of ${manifest.reference.engine}, which Holdfast does not copy`,
      { object: id, next: `configure a second repository in ${manifest.reference.engine} itself` },
    )
  for (const parent of manifest.parents)
    if (!(await to.head(manifestKey(source, parent))))
      throw errors.notFound(`Cannot copy ${id}: it needs ${parent}, and ${to.name} has no copy of that`, {
        object: parent,
        next: `holdfast point replicate ${source}`,
      })
  const isReplicated = await hasSameManifest(to, key, bytes)
  if (isReplicated && !options.again)
    return { id, objects: 0, bytes: 0, problems: await replicatePointAnnotations(from, to, { source, id, digest }) }
  // Abort multipart uploads left by earlier attempts.
  for await (const pending of to.pendingUploads(pointPrefix(source, id))) await to.abortUpload(pending)
  const isPublished = (object: string) => !object.startsWith(dataPrefix(source, id))
  const sent = await replicateObjects(from.store, to, manifest.artifacts, { ...options, isPublished })
  const problems = await replicatePointAnnotations(from, to, { source, id, digest })
  await publishReplica({ store: to }, { manifest, bytes }, options.requireCurrent)
  return { id, ...sent, problems }
}

/** Returns true if the destination already has this manifest. Throws STORE_CONFLICT if it has a different one. */
async function hasSameManifest(to: Store, key: string, bytes: Buffer): Promise<boolean> {
  if (!(await to.head(key))) return false
  if ((await readObject(to, key)).equals(bytes)) return true
  throw errors.storeConflict(`Cannot write ${key} to ${to.name}: a different manifest is there; it was kept`, { object: key })
}

type CatalogReadContext = Pick<CatalogContext, 'store' | 'verifier'>

const ANNOTATION_KEY = /\/(verifications|holds|keys)\/[^/]+\.json$/
/** Verification depths that restore the data. Their result applies to every replica; the other depths test only one repository. */
const RESTORING_DEPTHS: readonly string[] = ['restore', 'full']

const annotationSchema = z.looseObject({
  source: z.string(),
  id: z.string(),
  at: z.string().optional(),
  completedAt: z.string().optional(),
  depth: z.enum(VERIFICATION_DEPTHS).optional(),
  manifestDigest: z.string().optional(),
})

export interface ReplicaState {
  id: string
  /** Keys of the annotations that the replica lacks. */
  notes: string[]
  /** True if a verification was recorded in the replica's repository. */
  looked: boolean
}

/** Compares the listings of two stores and returns the state of each recovery point that is published in both. */
export async function compareReplicas(from: Store, to: Store, source: string): Promise<ReplicaState[]> {
  const [originals, replicas] = [await listMetadataSizes(from, sourcePrefix(source)), await listMetadataSizes(to, sourcePrefix(source))]
  return [...originals].flatMap(([id, notes]) => {
    const copied = replicas.get(id)
    if (!notes.has(manifestKey(source, id)) || !copied?.has(manifestKey(source, id))) return []
    const looked = [...copied.keys()].some((key) => parsePointKey(key)?.kind === 'verification' && !notes.has(key))
    return [{ id, notes: findMissingAnnotations(copied, notes), looked }]
  })
}

/** Copies missing annotations to all existing replicas of a source. Returns an error message for each invalid record that was skipped. */
export async function replicateSourceAnnotations(from: CatalogReadContext, to: Store, source: string): Promise<string[]> {
  const problems: string[] = []
  for (const { id, notes } of await compareReplicas(from.store, to, source)) {
    if (notes.length === 0) continue
    const replicateMissing = async () =>
      copyAnnotations(from, to, { source, id, digest: (await readManifest(from, source, id)).digest }, notes)
    problems.push(...(await collectInvalidRecords(replicateMissing)))
  }
  return problems
}

interface PointIdentity {
  source: string
  id: string
  /** Digest of the manifest. */
  digest: string
}

/** Copies the missing annotations of one recovery point. The replica does not need to be published yet. */
async function replicatePointAnnotations(from: CatalogReadContext, to: Store, point: PointIdentity): Promise<string[]> {
  const { source, id } = point
  const [originals, replicas] = [
    await listMetadataSizes(from.store, pointPrefix(source, id)),
    await listMetadataSizes(to, pointPrefix(source, id)),
  ]
  return copyAnnotations(from, to, point, findMissingAnnotations(replicas.get(id) ?? new Map(), originals.get(id) ?? new Map()))
}

async function copyAnnotations(from: CatalogReadContext, to: Store, point: PointIdentity, notes: readonly string[]): Promise<string[]> {
  const problems = await mapConcurrently(notes, (key) =>
    collectInvalidRecords(async () => {
      const bytes = await readObject(from.store, key)
      const at = getReplicableTimestamp(from, point, key, bytes)
      if (at !== undefined) await putAnnotation(to, key.slice(0, key.lastIndexOf('/') + 1), at, bytes)
      return []
    }),
  )
  return problems.flat()
}

/** Runs `work` and reports an invalid record as a message instead of throwing. Ignores records that were deleted after the listing. */
async function collectInvalidRecords(work: () => Promise<string[]>): Promise<string[]> {
  try {
    return await work()
  } catch (error) {
    if (isNotFoundError(error)) return []
    if (!isIntegrityError(error)) throw error
    return [error.message]
  }
}

/**
 * Returns the timestamp of an annotation, or undefined for a verification that applies only to its own repository.
 *
 * @throws SIGNATURE_INVALID or INTEGRITY if the annotation is invalid.
 */
function getReplicableTimestamp(
  { verifier }: CatalogReadContext,
  { source, id, digest }: PointIdentity,
  key: string,
  bytes: Buffer,
): string | undefined {
  const { record } = parseSignedRecord(verifier, annotationSchema, key, bytes)
  if (record.source !== source || record.id !== id) throw misplacedRecordError(key, `it is about ${record.source} ${record.id}`)
  if (record.manifestDigest !== undefined && record.manifestDigest !== digest)
    throw misplacedRecordError(key, 'it belongs to another manifest')
  const at = record.completedAt ?? record.at ?? ''
  const stem = Number.isNaN(Date.parse(at)) ? undefined : timestampedKey('', at).replace(/\.json$/, '')
  const name = key.slice(key.lastIndexOf('/') + 1)
  if (stem === undefined || !(name === `${stem}.json` || name.startsWith(`${stem}-`))) throw misplacedRecordError(key, `it is from ${at}`)
  return record.depth === undefined || RESTORING_DEPTHS.includes(record.depth) ? at : undefined
}

/**
 * Writes an annotation under the first free key for its timestamp. Idempotent: an existing object with the same bytes counts as success.
 */
async function putAnnotation(to: Store, prefix: string, at: string, bytes: Buffer): Promise<void> {
  for (let attempt = 1; ; attempt++) {
    const key = timestampedKey(prefix, at, attempt)
    if ((await to.put(key, bytes, { ifAbsent: true })) === 'created' || (await readObject(to, key)).equals(bytes)) return
  }
}

type SizesByKey = Map<string, number>

/** Returns the sizes of the manifest and the annotations of each recovery point, by recovery point ID. */
async function listMetadataSizes(store: Store, prefix: string): Promise<Map<string, SizesByKey>> {
  const found = new Map<string, SizesByKey>()
  for await (const { key, size } of store.list(prefix)) {
    const place = parsePointKey(key)
    if (!place || !(place.kind === 'manifest' || ANNOTATION_KEY.test(key))) continue
    found.set(place.id, (found.get(place.id) ?? new Map<string, number>()).set(key, size))
  }
  return found
}

const findMissingAnnotations = (replica: SizesByKey, original: SizesByKey): string[] =>
  [...original].flatMap(([key, size]) => (ANNOTATION_KEY.test(key) && replica.get(key) !== size ? [key] : []))

/**
 * Copies the recovery set records that refer to a replicated recovery point of the source, so that any surviving repository can describe
 * the set. Returns an error message for each invalid record that was skipped.
 */
export async function replicateSets(
  { store, verifier }: Pick<CatalogContext, 'store' | 'verifier'>,
  to: Store,
  source: string,
): Promise<string[]> {
  const existingKeys = new Set<string>()
  for await (const { key } of to.list(SETS_PREFIX)) existingKeys.add(key)
  const problems: string[] = []
  for await (const { key } of store.list(SETS_PREFIX)) {
    if (existingKeys.has(key)) continue
    const replicateRecord = async () => {
      const bytes = await readObject(store, key)
      const { record } = parseSignedRecord(verifier, setRecordSchema, key, bytes)
      if (key !== `${SETS_PREFIX}${record.id}.json`) throw misplacedRecordError(key, `it is the record of ${record.id}`)
      const id = record.members.find((member) => member.source === source)?.id
      if (id !== undefined && (await to.head(manifestKey(source, id)))) await to.put(key, bytes, { ifAbsent: true })
      return []
    }
    problems.push(...(await collectInvalidRecords(replicateRecord)))
  }
  return problems
}
