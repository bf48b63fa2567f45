/**
 * Deletes recovery points that are neither on hold nor needed by others.
 *
 * The manifest is deleted first, so an interruption never leaves a listed recovery point that cannot be restored.
 */
import { HoldfastError } from '../core/errors.ts'
import { type ObjectInfo, readObject } from '../storage/store.ts'
import { manifestKey, type PointKey, parsePointKey, pointPrefix } from './keys.ts'
import { requireNoDependents } from './needed.ts'
import { listHolds } from './notes.ts'
import type { CatalogContext } from './records.ts'
import { hasManualHold } from './summary.ts'

export interface DeletionResult {
  deleted: string[]
  /** Keys that are under object lock. A later orphan sweep deletes them after the lock expires. */
  locked: string[]
}

const DELETION_ORDER: PointKey['kind'][] = ['manifest', 'reservation', 'other', 'data', 'proof', 'hold', 'keys']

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
    throw new HoldfastError('NOT_FOUND', `Cannot delete ${source} ${id}: it was never published, and a run may still be writing it`, {
      object: id,
      next: `holdfast list ${source}`,
    })
  }
  if (published && hasManualHold(await listHolds(context, source, id))) {
    throw new HoldfastError('POINT_PROTECTED', `Cannot delete ${source} ${id}: it is on hold`, {
      object: id,
      next: `holdfast hold ${source} ${id} --release --reason "…"`,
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
