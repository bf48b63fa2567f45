/** Selects the earlier recovery point whose objects a new backup may reuse. */
import type { PointKind } from '../../core/ids.ts'
import { selectDumpBase, selectIncrementalBase } from '../../core/select-point.ts'
import type { Manifest } from '../../core/records.ts'
import { isArchiveClass } from '../../core/storage-classes.ts'
import type { StoreReader } from '../stores/store.ts'
import type { Catalog } from './catalog.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { checkStoredObjects } from './manifests.ts'

/** The properties of a new backup that determine which earlier recovery point it may reuse objects from. */
export interface NewBackup {
  source: string
  kind: PointKind
  /** True if the driver takes incremental backups. Other drivers reuse unchanged objects automatically. */
  incremental: boolean
  recipients: readonly string[]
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
 * Selects the base of a new backup: the earlier recovery point whose objects it may reuse. Without a base, all data is stored again.
 *
 * A base is rejected if an object is missing, damaged or in an archive storage class. For drivers without incremental backups, a base is
 * also rejected if an object is locked or the encryption recipients have changed.
 */
export async function selectBasePoint(catalog: Catalog, store: StoreReader, backup: NewBackup): Promise<ChosenBase> {
  const { source, kind, incremental, recipients } = backup
  if (incremental ? kind !== 'incremental' : STANDALONE_KINDS.includes(kind)) return {}
  const point = (incremental ? selectIncrementalBase : selectDumpBase)(await catalog.listPoints(source))
  const base = point && (await catalog.findManifest(source, point.id))
  if (!base) return {}
  const found = new Map(await mapConcurrently(base.artifacts, async ({ key }) => [key, await store.head(key)] as const))
  const damage = (await checkStoredObjects({ head: async (key) => found.get(key) }, base)).find(({ ok }) => !ok)
  if (damage) {
    const reason = `${damage.name}: ${damage.actual} instead of ${damage.expected}`
    return {
      warning: `everything was stored again, because ${base.id} is damaged (${reason}). Check it: holdfast verify ${source} ${base.id}`,
    }
  }
  const objects = [...found.values()]
  if (objects.some((object) => isArchiveClass(object?.storageClass))) return {}
  if (incremental) return { base }
  // The lock on a reused object would expire before the locks of the new recovery point.
  const isLocked = objects.some((object) => object?.retainUntil !== undefined)
  const hasSameReaders = base.encryption.recipients.toSorted().join() === recipients.toSorted().join()
  return hasSameReaders && !isLocked ? { base } : {}
}
