/** Deletes orphans: objects and incomplete uploads left behind by failed backups, stale attempts and interrupted deletions. */
import { manifestKey, parsePointKey, pointPrefix, reservationKey, sourcePrefix, isManifest, listPointObjects } from './layout.ts'
import { readManifest } from './manifests.ts'
import type { CatalogContext } from './signed-records.ts'
import { deletePointObjects, type DeletionResult, discardUnpublished, findDependentPoints } from './delete.ts'
import { abortPendingUploads } from '../stores/store.ts'

/**
 * Cleans up after the failed backups of a source: aborts old incomplete uploads, and deletes old objects that have no manifest.
 *
 * @param options - Uploads and objects are removed only if they predate `olderThan`, because newer data may belong to a running backup.
 *   `inUse` has the IDs of recovery points to skip, because a run is writing or deleting them.
 */
export async function sweepOrphans(context: CatalogContext, source: string, options: { olderThan: Date; inUse: Iterable<string> }) {
  const { olderThan, inUse } = options
  const { store } = context
  const busy = new Set(inUse)
  const swept: DeletionResult = { deleted: [], locked: [] }
  const abortedUploads: { key: string; id: string }[] = []

  for await (const { key, id, started } of store.pendingUploads(sourcePrefix(source))) {
    const parsed = parsePointKey(key)
    if (!parsed || busy.has(parsed.id) || started >= olderThan) continue
    await store.abortUpload({ key, id })
    abortedUploads.push({ key, id })
  }
  for (const [id, objects] of Map.groupBy(await listPointObjects(store, sourcePrefix(source)), ({ id }) => id)) {
    if (objects.some(isManifest) || busy.has(id) || objects.some(({ modified }) => modified >= olderThan)) continue
    // A run that the caller does not know about may have published the manifest since the listing.
    if (await store.head(manifestKey(source, id))) continue
    // An interrupted deletion may have left objects that a newer recovery point depends on.
    if ((await findDependentPoints(context, source, id)).length > 0) continue
    const removed = await deletePointObjects(store, objects)
    swept.deleted.push(...removed.deleted)
    swept.locked.push(...removed.locked)
  }
  return { ...swept, abortedUploads }
}

/**
 * Deletes the objects that failed or timed-out attempts of a backup left behind. Keeps the objects that the backup's manifest lists, or
 * none if no manifest exists. Does nothing while the backup is still running.
 *
 * Call this function after publishing the manifest, and also at the end of each attempt, because a timed-out attempt can keep uploading
 * after the backup has finished.
 */
export async function deleteAttemptLeftovers(context: CatalogContext, source: string, id: string): Promise<DeletionResult> {
  const { store } = context
  if (await store.head(reservationKey(source, id))) return { deleted: [], locked: [] }
  const objects = await listPointObjects(store, pointPrefix(source, id))
  if (!objects.some(isManifest)) return discardUnpublished(context, source, id)
  const { manifest } = await readManifest(context, source, id)
  const listed = new Set(manifest.artifacts.map(({ key }) => key))
  await abortPendingUploads(store, pointPrefix(source, id))
  const leftovers = objects.filter(({ key, kind }) => (kind === 'data' || kind === 'other') && !listed.has(key))
  return deletePointObjects(store, leftovers)
}
