/**
 * Selects the earlier recovery points whose objects a new backup may reuse, and checks that they are intact and stay
 * locked.
 */
import {
  type BasePlan,
  canBeBase,
  canUseBase,
  type DeltaSettings,
  listChainIds,
  planDelta,
  type Increments,
  usesDeltas,
  willBeBase,
} from '../../core/points/delta-policy.ts'
import { hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import type { PointKind } from '../../core/points/ids.ts'
import { listStoredObjects, type Manifest, type PointSummary } from '../../core/records/schemas.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { isArchiveClass } from '../../core/retention/storage-classes.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { type Attachment, loadChunkIndex } from '../delta/chunk-index.ts'
import type { Deltas } from '../delta/chunk-writer.ts'
import { chooseChunkBytes, IndexBuilder } from '../delta/index-builder.ts'
import type { ObjectInfo, Store } from '../stores/store.ts'
import { downloadArtifact } from '../stream/download.ts'
import type { Catalog } from './catalog.ts'
import { extendLocks } from './extend-locks.ts'
import { parsePointKey } from './layout.ts'
import { checkStoredObjects } from './manifests.ts'
import { isAbandonedPoint } from '../../core/points/forked-history.ts'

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
export interface ChosenBase extends Pick<BasePlan, 'note' | 'warning'> {
  /** The newest recovery point of the chain that the backup builds on. */
  base?: Manifest
  /** Set if the backup is a delta. */
  deltaNumber?: number
  deltas?: Deltas
  /** Descriptions of the damaged objects that were found in the planned chain, by key. */
  damage?: Map<string, string>
}

/** The errors of a chunk index that cannot be used. */
const INDEX_ERRORS = ['INTEGRITY', 'KEY_WRONG', 'NOT_FOUND', 'POINT_ARCHIVED'] as const

/**
 * Selects the base of a new backup, and extends the object locks of its chain. Without a base, all data is stored
 * again. The number of requests depends only on the number of the chain's objects.
 */
export async function selectBasePoint(catalog: Catalog, store: Store, backup: NewBackup): Promise<ChosenBase> {
  const { source, id, kind, driver, settings } = backup
  const keyId = catalog.getSigningKeyId()
  const plan = async (): Promise<BasePlan> => {
    const listPoints = () => catalog.listEarlierPoints(source, id)
    if (!usesDeltas(driver.increments)) {
      const base = driver.increments && kind === 'incremental' && selectIncrementalBase(await listPoints())
      return base ? { chain: [base] } : {}
    }
    if (!settings.enabled || !canUseBase(kind, driver.increments)) return {}
    if (keyId === undefined) return { note: 'the worker that reads the source has no usable signing.privateKeyFile' }
    return planDelta(await listPoints(), settings, keyId, Date.now(), kind)
  }
  const planned = await plan()
  const chosen: ChosenBase = planned.chain ? await openChain(catalog, store, backup, planned) : planned
  if (chosen.base) return chosen

  const isIndexed = usesDeltas(driver.increments) && settings.enabled && canBeBase(kind) && keyId !== undefined
  const explain = (reason?: string) => reason && `this is a full backup, because ${reason}`
  const openDeltas = (): Deltas => ({
    builder: new IndexBuilder(catalog.getIndexSecret(), chooseChunkBytes(backup.estimateBytes)),
    readPreviousAttachments: () => readNewestAttachments(catalog, store, backup),
  })
  return {
    deltas: isIndexed ? openDeltas() : undefined,
    note: explain(chosen.note),
    warning: explain(chosen.warning),
    damage: chosen.damage,
  }
}

/**
 * Reads the attachments of the newest chain whose indexes have this worker's key. Returns none if one of them is
 * unusable.
 */
async function readNewestAttachments(
  catalog: Catalog,
  store: Store,
  { source, id, signal }: NewBackup,
): Promise<Attachment[]> {
  const points = await catalog.listEarlierPoints(source, id)
  const [newest] = points.filter(({ indexKeyId }) => indexKeyId === catalog.getSigningKeyId()).sort(newestFirst)
  const chain = await mapConcurrently(listChainIds(newest), (link) => catalog.findManifest(source, link))
  if (chain.length === 0 || !chain.every((manifest) => manifest !== undefined)) return []
  const index = await loadChunkIndex(store, chain, catalog.getIndexSecret(), signal).catch(
    ignoreErrorCodes(...INDEX_ERRORS),
  )
  return index?.attachments ?? []
}

/**
 * Checks the objects of a planned chain, loads its chunk indexes and extends its locks. If a step fails, returns the
 * reason instead.
 */
async function openChain(
  catalog: Catalog,
  store: Store,
  backup: NewBackup,
  { chain: points = [], number }: BasePlan,
): Promise<ChosenBase> {
  const { source, driver, recipients, signal } = backup
  const id = points.at(-1)?.id
  const chain = await mapConcurrently(points, (point) => catalog.findManifest(source, point.id))
  if (!chain.every((manifest) => manifest !== undefined))
    return { warning: `${points[chain.indexOf(undefined)]?.id} was deleted` }

  // A removed key could still read the shared data, and a new key could not.
  const rekeyed = chain.find(
    ({ encryption }) => encryption.recipients.toSorted().join() !== recipients.toSorted().join(),
  )
  if (rekeyed) return { note: `${rekeyed.id} was encrypted for other recipients` }

  // A new backup must not depend on an object that is damaged, or that takes hours to retrieve.
  const keys = listStoredObjects({ artifacts: chain.flatMap(({ artifacts }) => artifacts) }).map(({ key }) => key)
  const found = new Map(await mapConcurrently(keys, async (key) => [key, await store.head(key)] as const))
  const archived = keys.find((key) => isArchiveClass(found.get(key)?.storageClass))
  if (archived) return { note: `${parsePointKey(archived)?.id} is in an archive storage class` }
  const damage = await findDamage(store, chain, found, signal)
  const [damagedKey] = damage.keys()
  if (damagedKey) {
    const owner = parsePointKey(damagedKey)?.id
    return {
      warning: `${owner} is damaged (${damage.get(damagedKey)}). Check it: holdfast verify ${source} ${owner}`,
      damage,
    }
  }

  let deltas: Deltas | undefined
  try {
    deltas = number === undefined ? undefined : await loadDeltas(catalog, store, chain, number, signal)
  } catch (error) {
    if (!hasErrorCode(error, ...INDEX_ERRORS)) throw error
    return { warning: `the chunk index of ${id} is unusable: ${error.message}` }
  }

  const refusal = await extendLocks(store, { source, keys })
  if (refusal === undefined) return { base: chain.at(-1), deltaNumber: number, deltas }
  const alternative = usesDeltas(driver.increments) ? `, or set sources.${source}.deltas.enabled to false` : ''
  return { warning: `the object lock of ${id} would end too early: ${refusal}${alternative}` }
}

async function loadDeltas(
  catalog: Catalog,
  store: Store,
  manifests: Manifest[],
  number: number,
  signal: AbortSignal,
): Promise<Deltas> {
  const chain = await loadChunkIndex(store, manifests, catalog.getIndexSecret(), signal)
  return {
    chain,
    builder: willBeBase(number) ? new IndexBuilder(chain.secret, chain.averageChunkBytes, chain.entryCount) : undefined,
  }
}

/**
 * Compares the objects of a chain with their manifests, and returns the problem of each damaged one by its key. Where
 * the store has no checksum, the objects of deltas are downloaded to check their digests, which needs no key. The
 * objects of the full backup are too large for that.
 *
 * @param found - The store's metadata of each object.
 */
async function findDamage(
  store: Store,
  chain: Manifest[],
  found: Map<string, ObjectInfo | undefined>,
  signal: AbortSignal,
) {
  const artifacts = chain.flatMap((manifest) => manifest.artifacts)
  const failed = (await checkStoredObjects({ head: async (key) => found.get(key) }, { artifacts })).filter(
    ({ ok }) => !ok,
  )
  const damage = new Map(
    failed.map(({ name, actual, expected }) => [name, `${name}: ${actual} instead of ${expected}`]),
  )

  const deltaIds = chain.flatMap(({ id, deltaNumber }) => (deltaNumber ? id : []))
  const unchecked = listStoredObjects({ artifacts }).filter(
    ({ key }) =>
      deltaIds.includes(parsePointKey(key)?.id ?? '') && !damage.has(key) && found.get(key)?.crc32 === undefined,
  )
  await mapConcurrently(unchecked, async (object) => {
    try {
      for await (const _ of downloadArtifact(store, object, { signal }).stream) noteProgress()
    } catch (error) {
      if (!hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND')) throw error
      damage.set(object.key, error.message)
    }
  })
  return damage
}

/**
 * Returns the newest recovery point that is not on an abandoned timeline, as the base for an engine's own incremental
 * backup. Returns undefined if a failed verification suggests that its objects are damaged. Such backups form a chain,
 * so this considers every recovery point since the start of the chain.
 */
export function selectIncrementalBase(points: readonly PointSummary[]): PointSummary | undefined {
  const [base] = points.filter((point) => !isAbandonedPoint(point)).sort(newestFirst)
  const owners = points.filter(({ id }) => id === base?.id || base?.parents.includes(id))
  const since = Math.min(...owners.map(({ createdAt }) => Date.parse(createdAt)))
  if (owners.some(({ hasNewerRecords }) => hasNewerRecords)) return undefined
  return points.some(({ verification, createdAt }) => verification?.ok === false && Date.parse(createdAt) >= since)
    ? undefined
    : base
}
