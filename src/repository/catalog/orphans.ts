/**
 * Deletes orphans: objects and incomplete uploads left behind by failed backups, stale attempts and interrupted
 * deletions.
 */
import type { Manifest } from '../../core/records/schemas.ts'
import {
  manifestKey,
  parsePointKey,
  pointPrefix,
  reservationKey,
  sourcePrefix,
  isManifest,
  listOwnObjects,
  listPointObjects,
  type PointObject,
} from './layout.ts'
import { PROBE_ROOT } from '../stores/probe.ts'
import { deleteOldGenerations } from './index-cache.ts'
import { readOrReport } from './signed-records.ts'
import { findMissingRecords } from './completeness.ts'
import { listCatalog } from './list.ts'
import { readManifest } from './manifests.ts'
import type { CachingContext } from './memory-cache.ts'
import { deletePointObjects, type DeletionResult, discardUnpublished, findDependents } from './delete.ts'
import { abortPendingUploads } from '../stores/store.ts'

/** Minimum age at which the objects of a backup or replication that never wrote a manifest are deleted. */
export const ORPHAN_AGE_MS = 24 * 3600 * 1000

interface SweepOptions {
  /** Only uploads and objects from before this time are removed, because newer data may belong to a running backup. */
  olderThan: Date
  /** The IDs of recovery points to skip, because a run is writing or deleting them. */
  inUse: Iterable<string>
  /**
   * A manifest that was just published, and the source's objects as listed afterwards. Its leftovers are removed
   * regardless of age.
   */
  published?: { manifest: Manifest; objects: PointObject[] }
}

/**
 * Cleans up after the failed backups of a source: aborts old incomplete uploads, and deletes old objects that have no
 * manifest.
 */
export async function sweepOrphans(
  context: CachingContext,
  source: string,
  { olderThan, inUse, published }: SweepOptions,
) {
  const { store } = context
  const busy = new Set(inUse)
  const swept = await deletePointObjects(store, published ? selectLeftovers(published.manifest, published.objects) : [])
  const abortedUploads: { key: string; id: string }[] = []

  for await (const { key, id, started } of store.pendingUploads(sourcePrefix(source))) {
    const parsed = parsePointKey(key)
    if (!parsed) continue
    if (parsed.id !== published?.manifest.id && (busy.has(parsed.id) || started >= olderThan)) continue
    await store.abortUpload({ key, id })
    abortedUploads.push({ key, id })
  }
  const all = published?.objects ?? (await listPointObjects(store, sourcePrefix(source)))
  const isOrphan = ([id, objects]: [string, PointObject[]]) =>
    !objects.some(isManifest) && !busy.has(id) && objects.every(({ modified }) => modified < olderThan)
  const orphans = new Map([...Map.groupBy(all, ({ id }) => id)].filter(isOrphan))
  if (orphans.size === 0) return { ...swept, abortedUploads }

  // An interrupted deletion may have left objects that a newer recovery point depends on.
  const needed = await findDependents(context, await listCatalog(context, source), [...orphans.keys()])
  // The data of a recovery point whose manifest was hidden is needed to recover it.
  const getId = (key: string) => key.split('/')[0] ?? ''
  const hidden = new Set((await findMissingRecords(context, source, (key) => orphans.has(getId(key)))).map(getId))
  for (const [id, objects] of orphans) {
    // A run that the caller does not know about may have published the manifest since the listing.
    if (needed.has(id) || hidden.has(id) || (await store.head(manifestKey(source, id)))) continue
    const removed = await deletePointObjects(store, objects)
    swept.deleted.push(...removed.deleted)
    swept.locked.push(...removed.locked)
  }
  return { ...swept, abortedUploads }
}

/**
 * Deletes the objects that failed or timed-out attempts of a backup left behind. Keeps the objects that the backup's
 * manifest lists, or none if no manifest exists. Does nothing while the backup is still running.
 *
 * Call this function at the end of a stale attempt, which can keep uploading after the backup has finished.
 */
export async function deleteAttemptLeftovers(
  context: CachingContext,
  source: string,
  id: string,
): Promise<DeletionResult> {
  const { store } = context
  if (await store.head(reservationKey(source, id))) return { deleted: [], locked: [] }
  const objects = await listPointObjects(store, pointPrefix(source, id))
  if (!objects.some(isManifest)) return discardUnpublished(context, source, id)
  const { manifest } = await readManifest(context, source, id)
  await abortPendingUploads(store, pointPrefix(source, id))
  return deletePointObjects(store, selectLeftovers(manifest, objects))
}

/**
 * Removes the leftovers of a source that a key without the right to delete could not remove. Runs without the lock of
 * the source.
 *
 * @throws STORE_DENIED if this worker may not delete either.
 */
export async function removeLeftovers(
  context: CachingContext,
  source: string,
  olderThan = new Date(Date.now() - ORPHAN_AGE_MS),
): Promise<void> {
  const { store } = context
  const points = Map.groupBy(await listPointObjects(store, sourcePrefix(source)), ({ id }) => id)
  const published = [...points].filter(([, objects]) => objects.some(isManifest))
  for (const [id, objects] of published) {
    const reservation = objects.filter(({ kind }) => kind === 'reservation')
    const { manifest } =
      (reservation.length > 0 && (await readOrReport([], id, () => readManifest(context, source, id)))) || {}
    if (!manifest) continue
    // The reservation is deleted last, because it marks the recovery points that have leftovers.
    const { locked } = await deletePointObjects(store, selectLeftovers(manifest, objects))
    // Newer objects are locked for longer.
    if (locked.length > 0) break
    await deletePointObjects(store, reservation)
  }
  // The backups of a source run one at a time, so only those after the newest recovery point can still be running.
  const inUse = [...points.keys()].filter((id) => id > (published.at(-1)?.[0] ?? ''))
  await sweepOrphans(context, source, { olderThan, inUse })
  await deleteOldGenerations(store)
  for (const { key, modified } of await listOwnObjects(store, PROBE_ROOT))
    if (modified < olderThan) await store.delete(key)
}

/** Returns the data and staging objects of a published recovery point that its manifest does not list. */
function selectLeftovers(manifest: Manifest, objects: PointObject[]): PointObject[] {
  const listed = new Set([manifest.chunkIndex?.key, ...manifest.artifacts.map(({ key }) => key)])
  return objects.filter(
    ({ id, key, kind }) => id === manifest.id && (kind === 'data' || kind === 'other') && !listed.has(key),
  )
}
