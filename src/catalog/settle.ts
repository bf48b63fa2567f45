/**
 * What a run's tries leave below their point. A try that was killed leaves whole objects of its own names; one that was
 * frozen may thaw long after its run has ended, and go on writing. Whoever was last, below a published point stands
 * only what its manifest names, and below one that was given up nothing.
 */
import { pointPrefix, reservationKey } from './keys.ts'
import { readManifest } from './manifests.ts'
import type { CatalogContext } from './records.ts'
import { discardUnpublished, listPointObjects, type DeletionResult, deletePointObjects } from './remove.ts'

/**
 * Deletes leftovers of a backup's attempts: data that the manifest does not list, or everything if no manifest exists. Does nothing while
 * the reservation exists, because the backup is then still running.
 *
 * A stale attempt can keep writing long after its run has ended. Therefore, both the run (after publishing) and each attempt (after its
 * last write) call this function, and the later call cleans up.
 */
export async function deleteAttemptLeftovers(
  context: Pick<CatalogContext, 'store' | 'verifier'>,
  source: string,
  id: string,
): Promise<DeletionResult> {
  const { store } = context
  if (await store.head(reservationKey(source, id))) return { deleted: [], locked: [] }
  const objects = await listPointObjects(context, source, id)
  if (!objects.some(({ kind }) => kind === 'manifest')) return discardUnpublished(context, source, id)
  const { manifest } = await readManifest(context, source, id)
  const named = new Set(manifest.artifacts.map(({ key }) => key))
  for await (const pending of store.pendingUploads(pointPrefix(source, id))) await store.abortUpload(pending)
  return deletePointObjects(
    context,
    objects.filter(({ key, kind }) => (kind === 'data' || kind === 'other') && !named.has(key)),
  )
}
