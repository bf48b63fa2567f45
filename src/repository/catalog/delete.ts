/**
 * Deletes recovery points that are neither on hold nor needed by others.
 *
 * The manifest is deleted first, so an interruption never leaves a listed recovery point that cannot be restored.
 */
import type { ExpectedRecords } from '../../contract/expected-records.ts'
import { amendError, errors, hasErrorCode, type HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { indexPoints, listDependents } from '../../core/points/point-index.ts'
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
  /**
   * The keys that object lock protected from deletion. A later cleanup (`sweepOrphans`) deletes these objects after the
   * lock expires.
   */
  locked: string[]
}

const DELETION_ORDER: PointKey['kind'][] = ['manifest', 'reservation', 'other', 'data', 'verification', 'hold', 'keys']

/** The result of deleting one recovery point, or the POINT_PROTECTED error that prevented the deletion. */
export type DeletionOutcome = DeletionResult | HoldfastError

/** A recovery point whose manifest is gone, and whose other objects are still to be deleted. */
interface UnpublishedPoint {
  /** The bytes of the manifest. Absent if an earlier attempt has deleted it. */
  manifest?: Buffer
  objects: PointObject[]
  /** Signs the deletion. Absent if that has been done. */
  sign?(): Promise<void>
}

/**
 * Deletes a recovery point, as {@link deletePoints} does.
 *
 * @throws POINT_PROTECTED if the recovery point is on hold, another recovery point depends on it, or the source has
 *   missing records.
 */
export async function deletePoint(context: CachingContext, source: string, id: string): Promise<DeletionResult> {
  const outcome = (await deletePoints(context, source, [id])).get(id) as DeletionOutcome
  if ('code' in outcome) throw outcome
  return outcome
}

/**
 * Deletes recovery points with two listings of the source. Idempotent. Objects under object lock are skipped. If a
 * manifest is under object lock, nothing of its recovery point is deleted. The checks use new listings, never cached
 * ones. Each deletion is signed first, so that no check takes it for a loss.
 *
 * @param ids - The recovery points, each before its parents.
 * @returns The outcome of each ID, in the same order.
 * @throws UPGRADE_REQUIRED if a record of the source needs a newer version.
 * @throws NOT_FOUND if a backup was started but never published. Use `discardUnpublished` in that case.
 */
export async function deletePoints(
  context: CachingContext,
  source: string,
  ids: readonly string[],
  onProgress?: (id: string) => void,
): Promise<Map<string, DeletionOutcome>> {
  const outcomes = new Map<string, DeletionOutcome>(ids.map((id) => [id, { deleted: [], locked: [] }]))
  const unpublished = new Map<string, UnpublishedPoint>()
  const checkDeletable = await createDeletionCheck(context, source, ids)

  // The manifests go first. That frees their bases for the same batch.
  try {
    for (const id of ids) {
      onProgress?.(id)
      try {
        const point = await deleteManifest(context, source, id, await checkDeletable(id, unpublished))
        if (point) unpublished.set(id, point)
        else outcomes.set(id, { deleted: [], locked: [manifestKey(source, id)] })
      } catch (error) {
        if (!hasErrorCode(error, 'POINT_PROTECTED')) throw error
        outcomes.set(id, error)
      }
    }
  } finally {
    for (const [id, dependents] of await restoreNeededManifests(context, source, unpublished))
      outcomes.set(id, pointNeededError(id, dependents))
  }

  const witnessed: ExpectedRecords = {}
  for (const [id, { manifest, objects, sign }] of unpublished) {
    onProgress?.(id)
    const others = objects.filter((object) => !isManifest(object))
    const { deleted, locked } = await deletePointObjects(context.store, others, { isBatched: !sign })
    outcomes.set(id, { deleted: [...(manifest ? [manifestKey(source, id)] : []), ...deleted], locked })
    for (const { key } of objects.filter(isWitnessed))
      if (!locked.includes(key)) witnessed[key.slice(sourcePrefix(source).length)] = ''
  }
  await context.witness?.change(source, witnessed)

  // A full store may need the space of the whole batch before it accepts a record.
  for (const [id, { sign }] of unpublished)
    await sign?.().catch((error: unknown) => {
      if (!hasErrorCode(error, 'SPACE_SHORT')) throw error
      throw amendError(error, {
        message: `${id} was deleted, but its deletion could not be recorded: ${error.message}`,
      })
    })
  return outcomes
}

/**
 * Lists the source. Returns a function that returns the objects of a recovery point, or throws the error that prevents
 * its deletion.
 */
async function createDeletionCheck(context: CachingContext, source: string, ids: readonly string[]) {
  const sourceObjects = await listSourceObjects(context.store, source)
  const listing = await summarizeObjects(context, sourceObjects)
  const dependents = await findDependents(context, listing, ids)
  let completeness: Promise<void> | undefined
  return async (id: string, gone: ReadonlyMap<string, unknown>): Promise<PointObject[]> => {
    // A hold may have arrived while the batch was running.
    const objects =
      id === ids[0]
        ? sourceObjects.objects.filter((object) => object.id === id)
        : await listPointObjects(context.store, pointPrefix(source, id))
    const isPublished = objects.some(isManifest)
    if (!isPublished && objects.some(({ kind }) => kind === 'reservation'))
      throw errors.notFound(
        `Cannot delete ${source} ${id}: it was never published, and a run may still be writing it`,
        {
          object: id,
          next: `holdfast point list ${source}`,
        },
      )

    // The records are read strictly, because a summary ignores an invalid hold.
    const hasHolds = isPublished && objects.some(({ kind }) => kind === 'hold')
    if (hasHolds && hasManualHold(await holdRecords.list(context, source, id))) throw pointHeldError(source, id)
    // This includes the automatic hold after a shrink, which a backup may have detected since the deletion was planned.
    if (indexPoints(listing.points).get(id)?.held) throw pointHeldError(source, id)

    completeness ??= requireComplete(context, source, listing)
    await completeness
    const remaining = dependents.get(id)?.filter((dependent) => !gone.has(dependent)) ?? []
    if (remaining.length > 0) throw pointNeededError(id, remaining)
    return objects
  }
}

/**
 * Signs the deletion of a recovery point, and deletes its manifest. Returns undefined if the manifest is under object
 * lock.
 */
async function deleteManifest(
  context: CachingContext,
  source: string,
  id: string,
  objects: PointObject[],
): Promise<UnpublishedPoint | undefined> {
  const { store } = context
  const key = manifestKey(source, id)
  if (!objects.some(isManifest)) return { objects }
  // A locked recovery point is not deleted, and a signed deletion record for it would later excuse its loss.
  if (await store.locks?.isLocked(key)) return undefined

  if (context.repositoryId) requireSigner(context)
  const records = objects.filter(isWitnessed).map((object) => object.key.slice(sourcePrefix(source).length))
  const sign = () => signDeletion(context, source, records)
  // A full disk accepts the signed deletion only afterwards.
  const { error: signingError } = await writeIfPossible(sign)

  const manifest = await readObject(store, key)
  // A key that cannot delete leaves the reservation. Without the manifest, it would make a retry take this for a
  // running backup.
  for (const { key, kind } of objects) if (kind === 'reservation') await store.delete(key)
  const { locked } = await deletePointObjects(store, objects.filter(isManifest), { isBatched: !signingError })
  return locked.length > 0 ? undefined : { manifest, objects, sign: signingError && sign }
}

/**
 * Puts back the manifests that a concurrently published recovery point depends on, and removes them from `unpublished`.
 * The publisher checks the objects after writing its manifest, and this function checks for such a manifest before the
 * objects are deleted.
 *
 * @returns The dependents of each recovery point that is kept.
 */
async function restoreNeededManifests(
  context: CachingContext,
  source: string,
  unpublished: Map<string, UnpublishedPoint>,
) {
  const restore = async (id: string) => {
    const { manifest } = unpublished.get(id) ?? {}
    if (manifest) await context.store.put(manifestKey(source, id), manifest, { ifAbsent: true })
    unpublished.delete(id)
  }
  const needed = new Map<string, string[]>()
  if (![...unpublished.values()].some(({ manifest }) => manifest)) return needed

  // A restored recovery point can depend on another one of the batch.
  while (unpublished.size > 0) {
    const ids = [...unpublished.keys()]
    const found = await listCatalog(context, source)
      .then((listing) => findDependents(context, listing, ids))
      .catch(async (error: unknown) => {
        for (const id of ids.toReversed()) await restore(id)
        throw error
      })
    if (found.size === 0) break
    for (const [id, dependents] of found) {
      await restore(id)
      needed.set(id, dependents)
    }
  }
  return needed
}

/**
 * Deletes the uploads, objects and ID reservation of an unpublished backup. Does nothing if the backup is published
 * (has a manifest).
 */
export async function discardUnpublished(
  { store }: CachingContext,
  source: string,
  id: string,
): Promise<DeletionResult> {
  const prefix = pointPrefix(source, id)
  const objects = await listPointObjects(store, prefix)
  if (objects.some(isManifest)) return { deleted: [], locked: [] }
  await abortPendingUploads(store, prefix)
  const removed = await deletePointObjects(store, objects)
  // A stale attempt may have published a manifest meanwhile. Delete that manifest too, because its objects no longer
  // exist.
  const remaining = await listPointObjects(store, prefix)
  if (!remaining.some(isManifest)) return removed
  const lateDeletions = await deletePointObjects(store, remaining)
  return {
    deleted: [...removed.deleted, ...lateDeletions.deleted],
    locked: [...new Set([...removed.locked, ...lateDeletions.locked])],
  }
}

/** Deletes the given objects of a recovery point, starting with the manifest. Stops if the manifest is locked. */
export async function deletePointObjects(
  store: Store,
  objects: PointObject[],
  options?: { isBatched: boolean },
): Promise<DeletionResult> {
  const removed: DeletionResult = { deleted: [], locked: [] }
  const inOrder = objects.toSorted((a, b) => DELETION_ORDER.indexOf(a.kind) - DELETION_ORDER.indexOf(b.kind))
  for (const { key, kind } of inOrder) {
    const outcome = await store.delete(key, { isExpected: true, ...options })
    if (outcome === 'deleted') removed.deleted.push(key)
    if (outcome === 'locked') removed.locked.push(key)
    if (outcome === 'locked' && kind === 'manifest') return removed
  }
  return removed
}

/**
 * Maps each of `ids` to the published recovery points that list it as a parent, or that may depend on it. Leaves out an
 * ID without any.
 *
 * @param listing - A new listing of the source.
 */
export async function findDependents(
  context: CachingContext,
  listing: CatalogListing,
  ids: readonly string[],
): Promise<Map<string, string[]>> {
  const candidates: { id: string; parents: string[] }[] = [...listing.points]
  // An untrusted manifest becomes valid again if a removed public key is put back. Reading it unverified is safe,
  // because the result can only prevent a deletion.
  for (const problem of listing.problems) {
    const parsed = parsePointKey(problem.key)
    if (parsed?.kind !== 'manifest') continue
    const bytes = await readObject(context.store, problem.key).catch(ignoreErrorCodes('NOT_FOUND'))
    // A newer version may name its dependencies in another way.
    if (bytes) candidates.push({ id: parsed.id, parents: needsUpgrade(problem) ? [...ids] : parseParents(bytes) })
  }
  const dependents = listDependents(candidates)
  return new Map(ids.flatMap((id) => (dependents.has(id) ? [[id, dependents.get(id) ?? []]] : [])))
}

function parseParents(manifest: Buffer): string[] {
  try {
    const { parents }: { parents?: unknown } = JSON.parse(manifest.toString('utf8'))
    return Array.isArray(parents) ? parents.filter((parent) => typeof parent === 'string') : []
  } catch {
    return []
  }
}

/**
 * Creates the POINT_PROTECTED error for a recovery point that other recovery points depend on. `dependents` has their
 * IDs.
 */
export function pointNeededError(id: string, dependents: readonly string[]): HoldfastError {
  const names = formatShortList(dependents)
  const message = `Cannot delete ${id}: it is the base of ${names}, which cannot be restored without it`
  return errors.pointProtected(message, {
    object: id,
    next: `delete ${names} first, or let retention prune them together with their base`,
  })
}

/** Creates the POINT_PROTECTED error for a recovery point that is on hold. */
export function pointHeldError(source: string, id: string): HoldfastError {
  const next = `holdfast point hold ${source} ${id} --release --reason "…"`
  return errors.pointProtected(`Cannot delete ${id}: it is on hold`, { object: id, next })
}
