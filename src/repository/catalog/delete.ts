/**
 * Deletes recovery points that are neither on hold nor needed by others.
 *
 * The manifest is deleted first, so an interruption never leaves a listed recovery point that cannot be restored.
 */
import { errors } from '../../core/errors.ts'
import { type ObjectInfo, readObject } from '../stores/store.ts'
import type { CatalogProblem } from './index-cache.ts'
import { manifestKey, parsePointKey, type PointKey, pointPrefix } from './layout.ts'
import { listHolds } from './annotations.ts'
import { type CatalogContext, isNotFoundError } from './signed-records.ts'
import { hasManualHold, listCatalog } from './list.ts'

export interface DeletionResult {
  deleted: string[]
  /** Keys that are under object lock. A later orphan sweep deletes them after the lock expires. */
  locked: string[]
}

const DELETION_ORDER: PointKey['kind'][] = ['manifest', 'reservation', 'other', 'data', 'verification', 'hold', 'keys']

/**
 * Deletes a recovery point. Idempotent. If the manifest is locked, nothing is deleted; other locked objects are skipped.
 *
 * @throws POINT_PROTECTED if the recovery point is on hold or another one depends on it.
 * @throws NOT_FOUND if it is reserved but unpublished. Use `discardUnpublished` in that case.
 */
export async function deletePoint(context: CatalogContext, source: string, id: string): Promise<DeletionResult> {
  const objects = await listPointObjects(context, source, id)
  const published = objects.some(({ kind }) => kind === 'manifest')
  if (!published && objects.some(({ kind }) => kind === 'reservation')) {
    throw errors.notFound(`Cannot delete ${source} ${id}: it was never published, and a run may still be writing it`, {
      object: id,
      next: `holdfast point list ${source}`,
    })
  }
  if (published && hasManualHold(await listHolds(context, source, id))) {
    throw errors.pointProtected(`Cannot delete ${source} ${id}: it is on hold`, {
      object: id,
      next: `holdfast point hold ${source} ${id} --release --reason "…"`,
    })
  }
  await requireNoDependents(context, source, id)
  if (!published) return deletePointObjects(context, objects)
  const key = manifestKey(source, id)
  const bytes = await readObject(context.store, key)
  const manifest = await deletePointObjects(
    context,
    objects.filter(({ kind }) => kind === 'manifest'),
  )
  if (manifest.locked.length > 0) return manifest
  // A dependent recovery point may be published concurrently. The publisher checks the objects after writing its manifest, and this code
  // checks for such a manifest before deleting the objects.
  await requireNoDependents(context, source, id).catch(async (error: unknown) => {
    await context.store.put(key, bytes, { ifAbsent: true })
    throw error
  })
  const rest = await deletePointObjects(
    context,
    objects.filter(({ kind }) => kind !== 'manifest'),
  )
  return { deleted: [...manifest.deleted, ...rest.deleted], locked: rest.locked }
}

/**
 * Deletes the uploads, objects and reservation of a backup that was not published. Does nothing if it already has a manifest. A manifest
 * that a stale attempt publishes during the deletion is deleted too, because its objects are gone.
 */
export async function discardUnpublished(context: Pick<CatalogContext, 'store'>, source: string, id: string): Promise<DeletionResult> {
  const objects = await listPointObjects(context, source, id)
  if (objects.some(({ kind }) => kind === 'manifest')) return { deleted: [], locked: [] }
  for await (const pending of context.store.pendingUploads(pointPrefix(source, id))) await context.store.abortUpload(pending)
  const removed = await deletePointObjects(context, objects)
  const late = await listPointObjects(context, source, id)
  if (!late.some(({ kind }) => kind === 'manifest')) return removed
  const again = await deletePointObjects(context, late)
  return { deleted: [...removed.deleted, ...again.deleted], locked: [...new Set([...removed.locked, ...again.locked])] }
}

/** Deletes the objects, starting with the manifest. Stops if the manifest is locked. */
export async function deletePointObjects({ store }: Pick<CatalogContext, 'store'>, objects: PointObject[]): Promise<DeletionResult> {
  const removed: DeletionResult = { deleted: [], locked: [] }
  const inOrder = [...objects].sort((a, b) => DELETION_ORDER.indexOf(a.kind) - DELETION_ORDER.indexOf(b.kind))
  for (const { key, kind } of inOrder) {
    const outcome = await store.delete(key)
    if (outcome === 'deleted') removed.deleted.push(key)
    if (outcome === 'locked') removed.locked.push(key)
    if (outcome === 'locked' && kind === 'manifest') return removed
  }
  return removed
}

export type PointObject = ObjectInfo & { kind: PointKey['kind'] }

export async function listPointObjects({ store }: Pick<CatalogContext, 'store'>, source: string, id: string): Promise<PointObject[]> {
  const objects: PointObject[] = []
  for await (const info of store.list(pointPrefix(source, id))) objects.push({ ...info, kind: parsePointKey(info.key)?.kind ?? 'other' })
  return objects
}

/** Returns the IDs of the published recovery points that have this one as a parent. */
export async function findDependentPoints(context: CatalogContext, source: string, id: string): Promise<string[]> {
  const { points, problems } = await listCatalog(context, source)
  const needing = points.filter(({ parents }) => parents.includes(id)).map((point) => point.id)
  return [...needing, ...(await findUntrustedDependents(context, problems, id))]
}

/**
 * Returns the IDs of untrusted manifests that name `id` as a parent. They become valid again if a removed public key is put back. Reading
 * them unverified is safe, because the result can only prevent a deletion.
 */
async function findUntrustedDependents({ store }: CatalogContext, problems: readonly CatalogProblem[], id: string): Promise<string[]> {
  const claiming: string[] = []
  for (const { key } of problems) {
    const place = parsePointKey(key)
    if (place?.kind === 'manifest' && parseParents(await readObject(store, key).catch(emptyIfMissing)).includes(id)) claiming.push(place.id)
  }
  return claiming
}

/** Treats an object that was deleted after the listing as empty. */
function emptyIfMissing(error: unknown): Buffer {
  if (isNotFoundError(error)) return Buffer.alloc(0)
  throw error
}

function parseParents(manifest: Buffer): unknown[] {
  try {
    const { parents }: { parents?: unknown } = JSON.parse(manifest.toString('utf8'))
    return Array.isArray(parents) ? parents : []
  } catch {
    return []
  }
}

/** Throws POINT_PROTECTED if a published recovery point depends on this one. */
async function requireNoDependents(context: CatalogContext, source: string, id: string): Promise<void> {
  const children = await findDependentPoints(context, source, id)
  if (children.length === 0) return
  throw errors.pointProtected(`Cannot delete ${id}: ${children.join(', ')} need${children.length === 1 ? 's' : ''} it`, {
    object: id,
    next: `delete ${children.join(', ')} first`,
  })
}
