/** The recovery point whose objects a new backup may share. Without one, the backup stores everything again. */
import type { PointKind } from '../core/ids.ts'
import { baseOfDump, baseOfIncremental } from '../core/points.ts'
import type { Manifest } from '../core/records.ts'
import { isArchive } from '../core/storage-classes.ts'
import type { Reader } from '../storage/store.ts'
import type { Catalog } from './catalog.ts'
import { mapConcurrently } from './concurrent.ts'
import { checkStored } from './stored.ts'

export interface NewBackup {
  source: string
  kind: PointKind
  /** Whether its driver takes incremental backups. The others share objects without being asked. */
  incremental: boolean
  recipients: readonly string[]
}

export interface ChosenBase {
  base?: Manifest
  /** Names the damage that ruled a base out. */
  warning?: string
}

/** A safety backup may soon be the only copy of its data: it must not rely on objects that nobody has read since they were stored. */
const STANDALONE: readonly PointKind[] = ['full', 'pre_restore', 'pre_migration']

/** Only a base whose objects are all in the store, and can be read at once. */
export async function chooseBase(catalog: Catalog, store: Reader, backup: NewBackup): Promise<ChosenBase> {
  const { source, kind, incremental, recipients } = backup
  if (incremental ? kind !== 'incremental' : STANDALONE.includes(kind)) return {}
  const point = (incremental ? baseOfIncremental : baseOfDump)(await catalog.listPoints(source))
  const base = point && (await catalog.findManifest(source, point.id))
  if (!base) return {}
  const found = new Map(await mapConcurrently(base.artifacts, async ({ key }) => [key, await store.head(key)] as const))
  const damage = (await checkStored({ head: async (key) => found.get(key) }, base)).find(({ ok }) => !ok)
  if (damage) {
    const why = `${damage.name}: ${damage.actual} instead of ${damage.expected}`
    return {
      warning: `everything was stored again, because ${base.id} is damaged (${why}). Check it: holdfast verify ${source} ${base.id}`,
    }
  }
  const objects = [...found.values()]
  if (objects.some((object) => isArchive(object?.storageClass))) return {}
  if (incremental) return { base }
  // The lock of an older object ends before that of the new recovery point.
  const isLocked = objects.some((object) => object?.retainUntil !== undefined)
  const hasSameReaders = base.encryption.recipients.toSorted().join() === recipients.toSorted().join()
  return hasSameReaders && !isLocked ? { base } : {}
}
