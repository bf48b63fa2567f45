/**
 * Deletes recovery points that are neither on hold nor needed by others.
 *
 * The manifest is deleted first, so an interruption never leaves a listed recovery point that cannot be restored.
 */
import { errors, type HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { readObject, abortPendingUploads, type Store } from '../stores/store.ts'
import {
  manifestKey,
  parsePointKey,
  type PointKey,
  pointPrefix,
  isManifest,
  isWitnessed,
  sourcePrefix,
  listPointObjects,
  listSourceObjects,
  type PointObject,
} from './layout.ts'
import { hasManualHold, holdRecords } from './annotations.ts'
import { requireComplete, signDeletion } from './completeness.ts'
import { requireSigner, writeIfPossible, needsUpgrade } from './signed-records.ts'
import type { CachingContext } from './memory-cache.ts'
import { type CatalogListing, listCatalog, summarizeObjects } from './list.ts'

export interface DeletionResult {
  deleted: string[]
  /** The keys that object lock protected from deletion. A later cleanup (`sweepOrphans`) deletes these objects after the lock expires. */
  locked: string[]
}

const DELETION_ORDER: PointKey['kind'][] = ['manifest', 'reservation', 'other', 'data', 'verification', 'hold', 'keys']

/**
 * Deletes a recovery point. Idempotent. Objects under object lock are skipped. If the manifest is under object lock, nothing is deleted.
 * The checks use a new listing, never a cached one. The deletion is signed first, so that no check takes it for a loss.
 *
 * @throws POINT_PROTECTED if the recovery point is on hold, another recovery point depends on it, or the source has missing records.
 * @throws UPGRADE_REQUIRED if a record of the source needs a newer version.
 * @throws NOT_FOUND if the backup was started but never published. Use `discardUnpublished` in that case.
 */
export async function deletePoint(context: CachingContext, source: string, id: string): Promise<DeletionResult> {
  const { store } = context
  const key = manifestKey(source, id)
  const sourceObjects = await listSourceObjects(store, source)
  const objects = sourceObjects.objects.filter((object) => object.id === id)
  const published = objects.some(isManifest)
  if (!published && objects.some(({ kind }) => kind === 'reservation')) {
    throw errors.notFound(`Cannot delete ${source} ${id}: it was never published, and a run may still be writing it`, {
      object: id,
      next: `holdfast point list ${source}`,
    })
  }
  // The records are read strictly, because a summary ignores an invalid hold.
  const hasHolds = published && objects.some(({ kind }) => kind === 'hold')
  if (hasHolds && hasManualHold(await holdRecords.list(context, source, id))) throw pointHeldError(source, id)
  const listing = await summarizeObjects(context, sourceObjects)
  // This includes the automatic hold after a shrink, which a backup may have detected since the deletion was planned.
  if (listing.points.some((point) => point.id === id && point.held)) throw pointHeldError(source, id)
  await requireComplete(context, source, listing)
  await requireNoDependents(context, source, id, listing)
  if (!published) return deletePointObjects(store, objects)
  // A signed deletion of a recovery point that stays would later excuse its loss.
  if (await store.locks?.isLocked(key)) return { deleted: [], locked: [key] }
  if (context.repositoryId) requireSigner(context)
  const records = objects.filter(isWitnessed).map((object) => object.key.slice(sourcePrefix(source).length))
  const sign = () => signDeletion(context, source, records)
  // A full disk accepts the signed deletion only afterwards.
  const { error: signingError } = await writeIfPossible(sign)
  const bytes = await readObject(store, key)
  // A key that cannot delete leaves the reservation. Without the manifest, it would make a retry take this for a running backup.
  for (const { key, kind } of objects) if (kind === 'reservation') await store.delete(key)
  const manifest = await deletePointObjects(store, objects.filter(isManifest))
  if (manifest.locked.length > 0) return manifest
  // A dependent recovery point may be published concurrently. The publisher checks the objects after writing its manifest, and this code
  // checks for such a manifest before deleting the objects.
  await requireNoDependents(context, source, id).catch(async (error: unknown) => {
    await store.put(key, bytes, { ifAbsent: true })
    throw error
  })
  const others = objects.filter((object) => !isManifest(object))
  const rest = await deletePointObjects(store, others)
  if (signingError) await sign()
  return { deleted: [...manifest.deleted, ...rest.deleted], locked: rest.locked }
}

/** Deletes the uploads, objects and ID reservation of an unpublished backup. Does nothing if the backup is published (has a manifest). */
export async function discardUnpublished({ store }: CachingContext, source: string, id: string): Promise<DeletionResult> {
  const prefix = pointPrefix(source, id)
  const objects = await listPointObjects(store, prefix)
  if (objects.some(isManifest)) return { deleted: [], locked: [] }
  await abortPendingUploads(store, prefix)
  const removed = await deletePointObjects(store, objects)
  // A stale attempt may have published a manifest meanwhile. Delete that manifest too, because its objects no longer exist.
  const remaining = await listPointObjects(store, prefix)
  if (!remaining.some(isManifest)) return removed
  const lateDeletions = await deletePointObjects(store, remaining)
  return { deleted: [...removed.deleted, ...lateDeletions.deleted], locked: [...new Set([...removed.locked, ...lateDeletions.locked])] }
}

/** Deletes the given objects of a recovery point, starting with the manifest. Stops if the manifest is locked. */
export async function deletePointObjects(store: Store, objects: PointObject[]): Promise<DeletionResult> {
  const removed: DeletionResult = { deleted: [], locked: [] }
  const inOrder = objects.toSorted((a, b) => DELETION_ORDER.indexOf(a.kind) - DELETION_ORDER.indexOf(b.kind))
  for (const { key, kind } of inOrder) {
    const outcome = await store.delete(key, { isExpected: true })
    if (outcome === 'deleted') removed.deleted.push(key)
    if (outcome === 'locked') removed.locked.push(key)
    if (outcome === 'locked' && kind === 'manifest') return removed
  }
  return removed
}

/** Returns the IDs of the published recovery points that list the given recovery point as a parent, or that may depend on it. */
export async function findDependentPoints(
  context: CachingContext,
  source: string,
  id: string,
  listing?: CatalogListing,
): Promise<string[]> {
  const { points, problems } = listing ?? (await listCatalog(context, source))
  const dependents = points.filter(({ parents }) => parents.includes(id)).map((point) => point.id)
  // An untrusted manifest becomes valid again if a removed public key is put back. Reading it unverified is safe, because the result can
  // only prevent a deletion.
  for (const problem of problems) {
    const parsed = parsePointKey(problem.key)
    if (parsed?.kind !== 'manifest') continue
    const bytes = await readObject(context.store, problem.key).catch(ignoreErrorCodes('NOT_FOUND'))
    // A newer version may name its dependencies in another way.
    if (bytes && (needsUpgrade(problem) || parseParents(bytes).includes(id))) dependents.push(parsed.id)
  }
  return dependents
}

function parseParents(manifest: Buffer): unknown[] {
  try {
    const { parents }: { parents?: unknown } = JSON.parse(manifest.toString('utf8'))
    return Array.isArray(parents) ? parents : []
  } catch {
    return []
  }
}

/** Throws POINT_PROTECTED if another published recovery point depends on the given recovery point. */
async function requireNoDependents(context: CachingContext, source: string, id: string, listing?: CatalogListing): Promise<void> {
  const dependents = await findDependentPoints(context, source, id, listing)
  if (dependents.length > 0) throw pointNeededError(id, dependents)
}

/** Creates the POINT_PROTECTED error for a recovery point that other recovery points depend on. `dependents` has their IDs. */
export function pointNeededError(id: string, dependents: readonly string[]): HoldfastError {
  const names = formatShortList(dependents)
  const message = `Cannot delete ${id}: it is the base of ${names}, which cannot be restored without it`
  return errors.pointProtected(message, { object: id, next: `delete ${names} first, or let retention prune them together with their base` })
}

/** Creates the POINT_PROTECTED error for a recovery point that is on hold. */
export function pointHeldError(source: string, id: string): HoldfastError {
  const next = `holdfast point hold ${source} ${id} --release --reason "…"`
  return errors.pointProtected(`Cannot delete ${id}: it is on hold`, { object: id, next })
}
