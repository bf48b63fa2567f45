/**
 * Retrieves recovery points from archive storage classes such as Glacier, and determines which of them are readable.
 */
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { retrievalSchema } from '../../src/repository/stores/s3/config.ts'
import type { ReplicationSelection } from '../../src/core/retention/replication-policy.ts'
import { parseDurationSeconds } from '../../src/core/format.ts'
import { errors } from '../../src/core/errors.ts'
import { listStoredObjects, type PointSummary } from '../../src/core/records/schemas.ts'
import { findArchiveClass } from '../../src/core/retention/storage-classes.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import {
  openSourceRepository,
  type RecoveryPointRef,
  resolveRepositoryName,
  type Services,
} from '../runtime/services.ts'

/** The progress of retrieving one recovery point. */
export interface RetrievalStatus {
  /** Number of the recovery point's objects that are in an archive storage class. */
  archived: number
  /** Number of archived objects that are not readable yet. */
  remaining: number
  tier: string
  /** Seconds to wait before polling again. */
  pollSeconds: number
}

/** Creates the activity that requests and polls a retrieval. */
export function createRetrievalActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Counts the objects of a recovery point that are archived and not yet readable. With `request`, also requests
     * their retrieval. Idempotent.
     *
     * @throws INTEGRITY if an object is missing.
     */
    retrievePoint: withContext(
      async (input: RecoveryPointRef & { request: boolean }, { signal }): Promise<RetrievalStatus> => {
        const { source, id, repository, request } = input
        const configured = config.repositories[resolveRepositoryName(config, source, repository)]
        const { tier, days, pollInterval } = retrievalSchema
          .unwrap()
          .parse((configured && 'retrieval' in configured && configured.retrieval) || {})
        const { store, catalog } = await openSourceRepository(services, source, repository)
        const { manifest } = await catalog.readManifest(source, id)
        const states = await mapConcurrently(listStoredObjects(manifest), async ({ key }) => {
          signal.throwIfAborted()
          const info = await store.head(key)
          if (!info) throw errors.integrity(`${key} is missing from the repository`, { object: key })
          if (request && info.retrieve === 'none') await store.classes?.retrieve(key, { tier, days })
          return info.retrieve
        })
        const archived = states.filter((state) => state !== undefined)
        const remaining = archived.filter((state) => state !== 'readable').length
        return { archived: archived.length, remaining, tier, pollSeconds: parseDurationSeconds(pollInterval) }
      },
    ),
  }
}

/** A recovery point that must be retrieved before it can be replicated. */
export interface PendingRetrieval {
  id: string
  /** The archive storage class that holds the recovery point, such as `GLACIER`. */
  archived: string
}

interface ReplicationOrigin {
  source: string
  store: Store
  catalog: Catalog
  /** All recovery points of the source. */
  points: readonly PointSummary[]
  signal: AbortSignal
}

/**
 * Splits the recovery points to replicate into two groups. `selection` is readable now, and `toRetrieve` must first be
 * retrieved from an archive storage class such as GLACIER.
 *
 * @param choose - Selects the recovery points to replicate. Receives the IDs of archived recovery points that it must
 *   treat as readable.
 */
export async function partitionByReadability(
  origin: ReplicationOrigin,
  choose: (retrieved: ReadonlySet<string>) => ReplicationSelection,
): Promise<{ selection: ReplicationSelection; toRetrieve: PendingRetrieval[] }> {
  const { points } = origin
  const archives = new Map<string, string>()
  for (const point of points) {
    const archive = findArchiveClass(point, points)
    if (archive !== undefined) archives.set(point.id, archive)
  }
  const candidates = choose(new Set(archives.keys())).points.filter(({ id }) => archives.has(id))
  const readable = await mapConcurrently(candidates, async ({ id }) => ({
    id,
    isAvailable: await isReadable(origin, id),
  }))
  const retrieved = new Set<string>()
  // Parents come before their children in this list. A recovery point is replicated only if its parents are available
  // too.
  for (const { id, isAvailable } of readable) {
    const { parents = [] } = points.find((point) => point.id === id) ?? {}
    if (
      isAvailable &&
      parents.every((parent) => retrieved.has(parent) || !candidates.some((other) => other.id === parent))
    )
      retrieved.add(id)
  }
  const toRetrieve = candidates.flatMap(({ id }) =>
    retrieved.has(id) ? [] : [{ id, archived: archives.get(id) ?? '' }],
  )
  return { selection: choose(retrieved), toRetrieve }
}

async function isReadable({ source, store, catalog, signal }: ReplicationOrigin, id: string): Promise<boolean> {
  const { manifest } = await catalog.readManifest(source, id)
  for (const { key } of listStoredObjects(manifest)) {
    signal.throwIfAborted()
    const { retrieve = 'readable' } = (await store.head(key)) ?? {}
    if (retrieve !== 'readable') return false
  }
  return true
}
