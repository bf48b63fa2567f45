/** Deletes orphans: objects and incomplete uploads left behind by failed backups, stale attempts and interrupted deletions. */
import { manifestKey, parsePointKey, sourcePrefix } from './keys.ts'
import { findDependentPoints } from './needed.ts'
import type { CatalogContext } from './records.ts'
import { type PointObject, type DeletionResult, deletePointObjects } from './remove.ts'

export interface SweepOptions {
  /** Newer leftovers are kept, because they may belong to a run that the caller does not know about. */
  olderThan: Date
  /** IDs of the recovery points that a run is currently writing or deleting. */
  inUse: Iterable<string>
}

export interface SweepResult extends DeletionResult {
  abortedUploads: { key: string; id: string }[]
}

/** Aborts the old uploads of a source and deletes its old objects that have no manifest. Skips the IDs in `inUse`. */
export async function sweepOrphans(context: CatalogContext, source: string, { olderThan, inUse }: SweepOptions): Promise<SweepResult> {
  const { store } = context
  const busy = new Set(inUse)
  const swept: SweepResult = { deleted: [], locked: [], abortedUploads: [] }

  for await (const { key, id, started } of store.pendingUploads(sourcePrefix(source))) {
    const place = parsePointKey(key)
    if (!place || busy.has(place.id) || started >= olderThan) continue
    await store.abortUpload({ key, id })
    swept.abortedUploads.push({ key, id })
  }
  for (const [id, objects] of await listUnpublishedObjects(context, source)) {
    if (busy.has(id) || objects.some(({ modified }) => modified >= olderThan)) continue
    // A run that the caller does not know about may have published the manifest since the listing.
    if (await store.head(manifestKey(source, id))) continue
    // An interrupted deletion may have left objects that a newer recovery point depends on.
    if ((await findDependentPoints(context, source, id)).length > 0) continue
    const removed = await deletePointObjects(context, objects)
    swept.deleted.push(...removed.deleted)
    swept.locked.push(...removed.locked)
  }
  return swept
}

async function listUnpublishedObjects({ store }: Pick<CatalogContext, 'store'>, source: string): Promise<Map<string, PointObject[]>> {
  const folders = new Map<string, PointObject[]>()
  for await (const info of store.list(sourcePrefix(source))) {
    const place = parsePointKey(info.key)
    if (!place) continue
    folders.set(place.id, [...(folders.get(place.id) ?? []), { ...info, kind: place.kind }])
  }
  for (const [id, objects] of folders) if (objects.some(({ kind }) => kind === 'manifest')) folders.delete(id)
  return folders
}
