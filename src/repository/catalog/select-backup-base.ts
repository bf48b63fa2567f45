/** Selects the earlier recovery point whose objects a new backup may reuse. */
import type { PointKind } from '../../core/ids.ts'
import { newestFirst } from '../../core/select-point.ts'
import type { Manifest, PointSummary } from '../../core/records.ts'
import { isArchiveClass } from '../../core/storage-classes.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { chooseChunkBytes, IndexBuilder, loadChunkIndex } from '../delta/chunk-index.ts'
import type { Deltas } from '../delta/chunk-writer.ts'
import type { StoreReader } from '../stores/store.ts'
import type { Catalog } from './catalog.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { checkStoredObjects } from './manifests.ts'

/** The properties of a new backup that determine which earlier recovery point it may reuse objects from. */
export interface NewBackup {
  source: string
  id: string
  kind: PointKind
  /**
   * True if the source's driver supports incremental backups. Such a driver reuses earlier data only for `kind: 'incremental'`. Other
   * drivers reuse unchanged objects for every kind except the `STANDALONE_KINDS`.
   */
  incremental: boolean
  recipients: readonly string[]
  /** If set, the driver reuses only artifacts with this role. */
  sharedRole?: string
}

export interface ChosenBase {
  base?: Manifest
  /** A warning for the user, set if the earlier recovery point is damaged and therefore cannot be reused. */
  warning?: string
}

/**
 * The kinds of backup that never reuse objects of earlier backups. A safety backup may soon be the only copy of the data, so it must not
 * depend on old objects that may be damaged.
 */
const STANDALONE_KINDS: readonly PointKind[] = ['full', 'pre_restore', 'pre_migration']

/**
 * Selects the base of a new backup: the earlier recovery point whose objects the backup may reuse. Without a base, all data is stored
 * again.
 *
 * No base is returned if one of the candidate's objects is missing, damaged or in an archive storage class.
 */
export async function selectBasePoint(catalog: Catalog, store: StoreReader, backup: NewBackup): Promise<ChosenBase> {
  const { source, id, kind, incremental, recipients, sharedRole } = backup
  if (incremental ? kind !== 'incremental' : STANDALONE_KINDS.includes(kind)) return {}
  const point = (incremental ? selectIncrementalBase : selectDumpBase)(await catalog.listEarlierPoints(source, id))
  const base = point && (await catalog.findManifest(source, point.id))
  if (!base || (sharedRole !== undefined && !base.artifacts.some(({ role }) => role === sharedRole))) return {}
  const found = new Map(await mapConcurrently(base.artifacts, async ({ key }) => [key, await store.head(key)] as const))
  const damage = (await checkStoredObjects({ head: async (key) => found.get(key) }, base)).find(({ ok }) => !ok)
  if (damage) {
    const reason = `${damage.name}: ${damage.actual} instead of ${damage.expected}`
    return {
      warning: `no existing data was reused, because ${base.id} is damaged (${reason}). Check it: holdfast verify ${source} ${base.id}`,
    }
  }
  const objects = [...found.values()]
  if (objects.some((object) => isArchiveClass(object?.storageClass))) return {}
  if (incremental) return { base }
  // The lock on a reused object would expire before the locks of the new recovery point.
  const isLocked = objects.some((object) => object?.retainUntil !== undefined)
  const hasSameRecipients = base.encryption.recipients.toSorted().join() === recipients.toSorted().join()
  return hasSameRecipients && !isLocked ? { base } : {}
}

/** A source of less than this size in bytes is always stored whole, unless its driver has incremental backups. */
export const MIN_DELTA_SOURCE_BYTES = 1024 * 1024

/** Returns the chunk index of the last full backup if the new backup can be a delta of it, and otherwise a builder for a new index. */
export async function selectDeltas(
  catalog: Catalog,
  store: StoreReader,
  backup: NewBackup & { estimateBytes: number; signal: AbortSignal },
): Promise<{ deltas: Deltas; warning?: string }> {
  const secret = catalog.getIndexSecret()
  const full = new IndexBuilder(secret, chooseChunkBytes(backup.estimateBytes))
  if (backup.incremental && backup.kind !== 'incremental' && backup.kind !== 'differential') return { deltas: full }
  const { base, warning } = await selectBasePoint(catalog, store, { ...backup, incremental: false })
  if (!base?.chunkIndex) return { deltas: full, warning }
  try {
    return { deltas: await loadChunkIndex(store, { ...base, chunkIndex: base.chunkIndex }, secret, backup.signal) }
  } catch (error) {
    if (!hasErrorCode(error, 'INTEGRITY', 'KEY_WRONG')) throw error
    return { deltas: full, warning: `this is a full backup, because the chunk index of ${base.id} is unusable: ${error.message}` }
  }
}

/** Returns the newest recovery point as the base for an incremental backup. Returns undefined if that recovery point may be damaged. */
export function selectIncrementalBase(points: readonly PointSummary[]): PointSummary | undefined {
  return unlessSuspect(points.toSorted(newestFirst)[0], points)
}

/**
 * Returns the base for a new dump: the newest backup that reuses no objects itself, excluding `pre_restore` backups. Returns undefined if
 * that backup may be damaged.
 */
function selectDumpBase(points: readonly PointSummary[]): PointSummary | undefined {
  // If each dump reused its predecessor, the dumps would form a chain, and retention could never delete the old ones.
  const standalone = points.filter(({ kind, parents }) => kind !== 'pre_restore' && parents.length === 0)
  return unlessSuspect(standalone.sort(newestFirst)[0], points)
}

/**
 * Returns `base`, or undefined if a failed verification suggests that its objects are damaged. Recovery points share objects, so this
 * considers every recovery point that is at least as new as `base` or one of its parents.
 */
function unlessSuspect(base: PointSummary | undefined, points: readonly PointSummary[]): PointSummary | undefined {
  const owners = points.filter(({ id }) => id === base?.id || base?.parents.includes(id))
  const since = Math.min(...owners.map(({ createdAt }) => Date.parse(createdAt)))
  return points.some(({ verification, createdAt }) => verification?.ok === false && Date.parse(createdAt) >= since) ? undefined : base
}
