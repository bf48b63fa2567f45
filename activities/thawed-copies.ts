/** Of the points that are to be copied, those in an archive: which of them can be read by now, and which have to be asked for. */
import type { Catalog } from '../src/catalog/catalog.ts'
import { mapConcurrently } from '../src/catalog/concurrent.ts'
import type { ReplicationSelection } from '../src/core/copies.ts'
import type { PointSummary } from '../src/core/records.ts'
import { findArchiveClass } from '../src/core/transitions.ts'
import type { Store } from '../src/storage/store.ts'

/** A recovery point that must be retrieved before it can be replicated. */
export interface PendingRetrieval {
  id: string
  /** The storage class. */
  archived: string
}

interface ReplicationOrigin {
  source: string
  store: Store
  catalog: Catalog
  /** All recovery points of the source. */
  here: readonly PointSummary[]
  signal: AbortSignal
}

/**
 * Selects the recovery points that can be replicated now, and lists the recovery points that must be retrieved first.
 *
 * @param choose - Selects the recovery points to replicate, given the ids of archived recovery points to treat as readable.
 */
export async function partitionByReadability(
  origin: ReplicationOrigin,
  choose: (thawed: ReadonlySet<string>) => ReplicationSelection,
): Promise<{ choice: ReplicationSelection; frozen: PendingRetrieval[] }> {
  const { here } = origin
  const archives = new Map<string, string>()
  for (const point of here) {
    const archive = findArchiveClass(point, here)
    if (archive !== undefined) archives.set(point.id, archive)
  }
  const wanted = choose(new Set(archives.keys())).points.filter(({ id }) => archives.has(id))
  const readable = await mapConcurrently(wanted, async ({ id }) => ({ id, open: await isReadable(origin, id) }))
  const retrieved = new Set<string>()
  // Parents come before their children in this list. A recovery point is replicated only if its parents are available too.
  for (const { id, open } of readable) {
    const { parents = [] } = here.find((point) => point.id === id) ?? {}
    if (open && parents.every((parent) => retrieved.has(parent) || !wanted.some((one) => one.id === parent))) retrieved.add(id)
  }
  const frozen = wanted.flatMap(({ id }) => (retrieved.has(id) ? [] : [{ id, archived: archives.get(id) ?? '' }]))
  return { choice: choose(retrieved), frozen }
}

async function isReadable({ source, store, catalog, signal }: ReplicationOrigin, id: string): Promise<boolean> {
  const { manifest } = await catalog.readManifest(source, id)
  for (const { key } of manifest.artifacts) {
    signal.throwIfAborted()
    const { thaw = 'readable' } = (await store.head(key)) ?? {}
    if (thaw !== 'readable') return false
  }
  return true
}
