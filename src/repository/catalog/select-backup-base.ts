/** Selects the earlier recovery point whose objects a new backup may reuse, and checks that they are intact and stay locked. */
import {
  type BasePlan,
  canBeBase,
  canUseBase,
  type DeltaSettings,
  planDelta,
  type Increments,
  usesDeltas,
} from '../../core/delta-policy.ts'
import { hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import type { PointKind } from '../../core/ids.ts'
import { listStoredObjects, type Manifest, type PointSummary } from '../../core/records.ts'
import { newestFirst } from '../../core/select-point.ts'
import { isArchiveClass } from '../../core/storage-classes.ts'
import { mapConcurrently } from '../../concurrency/parallel.ts'
import { chooseChunkBytes, IndexBuilder, loadChunkIndex } from '../delta/chunk-index.ts'
import type { Deltas } from '../delta/chunk-writer.ts'
import type { Store } from '../stores/store.ts'
import type { Catalog } from './catalog.ts'
import { extendLocks } from './extend-locks.ts'
import { checkStoredObjects } from './manifests.ts'
import { isAbandonedPoint } from '../../core/forked-history.ts'

/** A source of less than this size in bytes is always stored whole, unless its driver has incremental backups. */
export const MIN_DELTA_SOURCE_BYTES = 1024 * 1024

/** The properties of a new backup that determine which earlier recovery point it may reuse objects from. */
export interface NewBackup {
  source: string
  id: string
  kind: PointKind
  driver: { increments?: Increments }
  settings: DeltaSettings
  recipients: readonly string[]
  /** The size of the source in bytes, which determines the chunk size of a new index. */
  estimateBytes: number
  signal: AbortSignal
}

/** The base of a backup, or the reason why it has none. */
export interface ChosenBase extends Omit<BasePlan, 'base'> {
  base?: Manifest
  /** The chunk index of the base, or a builder for the index of a full backup. */
  deltas?: Deltas
}

/**
 * Selects the base of a new backup, and extends its object locks. Without a base, all data is stored again. The number of requests depends
 * only on the number of the base's objects.
 */
export async function selectBasePoint(catalog: Catalog, store: Store, backup: NewBackup): Promise<ChosenBase> {
  const { source, id, kind, driver, settings } = backup
  const keyId = catalog.getSigningKeyId()
  const plan = async (): Promise<BasePlan> => {
    const listPoints = () => catalog.listEarlierPoints(source, id)
    if (!usesDeltas(driver.increments))
      return driver.increments && kind === 'incremental' ? { base: selectIncrementalBase(await listPoints()) } : {}
    if (!settings.enabled || !canUseBase(kind, driver.increments)) return {}
    if (keyId === undefined) return { note: 'the worker that reads the source has no usable signing.privateKeyFile' }
    return planDelta(await listPoints(), settings, keyId, Date.now())
  }
  const { base: planned, ...reasons } = await plan()
  const chosen: ChosenBase = planned ? await openBase(catalog, store, backup, planned.id) : reasons
  if (chosen.base) return chosen
  const isIndexed = usesDeltas(driver.increments) && settings.enabled && canBeBase(kind) && keyId !== undefined
  const explain = (reason?: string) => reason && `this is a full backup, because ${reason}`
  const readPreviousAttachment = async () => {
    const [previous] = (await catalog.listEarlierPoints(source, id)).filter(({ indexKeyId }) => indexKeyId === keyId).sort(newestFirst)
    const { chunkIndex, artifacts = [] } = (previous && (await catalog.findManifest(source, previous.id))) ?? {}
    const load = chunkIndex && loadChunkIndex(store, { chunkIndex, artifacts }, catalog.getIndexSecret(), backup.signal)
    return (await load?.catch(ignoreErrorCodes('INTEGRITY', 'KEY_WRONG', 'NOT_FOUND', 'POINT_ARCHIVED')))?.attachment
  }
  const createBuilder = () => new IndexBuilder(catalog.getIndexSecret(), chooseChunkBytes(backup.estimateBytes))
  return {
    deltas: isIndexed ? Object.assign(createBuilder(), { readPreviousAttachment }) : undefined,
    note: explain(chosen.note),
    warning: explain(chosen.warning),
  }
}

/** Checks the objects of a planned base, loads its chunk index and extends its locks. If a step fails, returns the reason instead. */
async function openBase(catalog: Catalog, store: Store, backup: NewBackup, id: string): Promise<ChosenBase> {
  const { source, driver, recipients, signal } = backup
  const base = await catalog.findManifest(source, id)
  if (!base) return { warning: `${id} was deleted` }
  // A removed key could still read the shared data, and a new key could not.
  if (base.encryption.recipients.toSorted().join() !== recipients.toSorted().join())
    return { note: `${id} was encrypted for other recipients` }
  const keys = listStoredObjects(base).map(({ key }) => key)
  const found = new Map(await mapConcurrently(keys, async (key) => [key, await store.head(key)] as const))
  const damage = (await checkStoredObjects({ head: async (key) => found.get(key) }, base)).find(({ ok }) => !ok)
  if (damage) {
    const reason = `${damage.name}: ${damage.actual} instead of ${damage.expected}`
    return { warning: `${id} is damaged (${reason}). Check it: holdfast verify ${source} ${id}` }
  }
  if ([...found.values()].some((object) => isArchiveClass(object?.storageClass))) return { note: `${id} is in an archive storage class` }
  const { chunkIndex } = base
  let deltas: Deltas | undefined
  try {
    deltas = chunkIndex && (await loadChunkIndex(store, { ...base, chunkIndex }, catalog.getIndexSecret(), signal))
  } catch (error) {
    if (!hasErrorCode(error, 'INTEGRITY', 'KEY_WRONG', 'NOT_FOUND', 'POINT_ARCHIVED')) throw error
    return { warning: `the chunk index of ${id} is unusable: ${error.message}` }
  }
  const refusal = await extendLocks(store, { source, keys })
  if (refusal === undefined) return { base, deltas }
  const alternative = usesDeltas(driver.increments) ? `, or set sources.${source}.deltas.enabled to false` : ''
  return { warning: `the object lock of ${id} would end too early: ${refusal}${alternative}` }
}

/**
 * Returns the newest recovery point that is not on an abandoned timeline, as the base for an engine's own incremental backup. Returns
 * undefined if a failed verification suggests that its objects are damaged. Such backups form a chain, so this considers every recovery
 * point since the start of the chain.
 */
export function selectIncrementalBase(points: readonly PointSummary[]): PointSummary | undefined {
  const [base] = points.filter((point) => !isAbandonedPoint(point)).sort(newestFirst)
  const owners = points.filter(({ id }) => id === base?.id || base?.parents.includes(id))
  const since = Math.min(...owners.map(({ createdAt }) => Date.parse(createdAt)))
  return points.some(({ verification, createdAt }) => verification?.ok === false && Date.parse(createdAt) >= since) ? undefined : base
}
