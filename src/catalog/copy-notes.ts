/**
 * What is said about a point, on its way to a copy of it. Whatever is true of the bytes wherever they are goes along: holds,
 * headers of rotated keys, and proofs that restored it. One that only looked at the objects speaks of one repository.
 */
import { z } from 'zod'
import { isIntegrityError } from '../core/errors.ts'
import { VERIFICATION_DEPTHS } from '../core/records.ts'
import { readObject, type Store } from '../storage/store.ts'
import { mapConcurrently } from './concurrent.ts'
import { manifestKey, parsePointKey, pointPrefix, sourcePrefix, timestampedKey } from './keys.ts'
import { readManifest } from './manifests.ts'
import { type CatalogContext, isNotFoundError, misplacedRecordError, parseSignedRecord } from './records.ts'

type CatalogReadContext = Pick<CatalogContext, 'store' | 'verifier'>

const ANNOTATION_KEY = /\/(proofs|holds|keys)\/[^/]+\.json$/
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
    const looked = [...copied.keys()].some((key) => parsePointKey(key)?.kind === 'proof' && !notes.has(key))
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
export async function replicatePointAnnotations(from: CatalogReadContext, to: Store, point: PointIdentity): Promise<string[]> {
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
export async function collectInvalidRecords(work: () => Promise<string[]>): Promise<string[]> {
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
