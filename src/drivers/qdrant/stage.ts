/**
 * Stages a restore in place: plans each collection, restores it under another name on the live server and verifies it.
 */
import { errors } from '../../core/errors.ts'
import { createSilentContext } from '../../core/progress.ts'
import type { StageResult } from '../../driver-kit/driver.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import { requireChecksPassed } from '../../driver-kit/checks.ts'
import { requireInSafetyBackup } from '../../driver-kit/confirm-in-place.ts'
import { planCopy } from './collection-copy.ts'
import { openNodes, type QdrantNodes, type QdrantServer } from './client.ts'
import {
  type CollectionAlias,
  changeAliases,
  deleteSnapshot,
  findAliasNames,
  INTERNAL_PREFIX,
  isTemporaryName,
  listAllAliases,
  listCollections,
  listSnapshots,
  listUserAliases,
  MAX_NAME_BYTES,
  removeTemporaryCollection,
  selectCollections,
  shortenName,
} from './collections.ts'
import {
  getRunTag,
  isExportRestore,
  loadFromExport,
  loadFromSnapshots,
  type QdrantRestoreJob,
  readRecordedCollection,
  readStoredSample,
  uploadFileName,
} from './load-collection.ts'
import { describeExportGaps } from './export-gaps.ts'
import { ALIASES, selectCollectionsToRestore } from './manifest.ts'
import { compareCollection } from './compare-collection.ts'

/**
 * The plan for restoring one Qdrant collection to the live server. `stageCollections` creates the plan, and the commit
 * step uses the plan to replace the live data.
 */
export interface CollectionPlan {
  /** The collection's name in the recovery point. */
  collection: string
  /** The name of the copy that is restored and verified before live data changes. */
  staging: string
  /**
   * The name of the collection after the restore. If this name equals `staging`, the verified copy is kept as the live
   * collection. Otherwise the backup is loaded under this name, replacing the live data.
   */
  final: string
  /** The aliases to point at the restored collection. */
  aliases: string[]
  /** The collections that the aliases pointed to before the restore. These collections stay on the server. */
  kept: string[]
}

/** Returns the name prefix of the temporary collections in which this restore verifies the data. */
export const stagingPrefix = (job: QdrantRestoreJob): string => `${INTERNAL_PREFIX}staging_${getRunTag(job)}`
/**
 * Returns `_restored_<run tag>`. This text marks the name of a collection that this run restores alongside the live
 * collection.
 */
const restoredInfix = (job: QdrantRestoreJob): string => `_restored_${getRunTag(job)}`

export async function stageCollections(job: QdrantRestoreJob): Promise<StageResult<CollectionPlan[]>> {
  await removeStagedCollections(job)
  const nodes = await openNodes(job)
  const plan = await planCollections(job, nodes)
  try {
    for (const { collection, staging } of plan) await stageCollection(job, nodes, collection, staging)
  } catch (error) {
    // A rollback would not find an uploaded snapshot whose collection was never created.
    const removeUploads = async ([server]: QdrantNodes) => {
      for (const { staging } of plan) await removeTemporaryCollection(server, staging, !isExportRestore(job))
    }
    await openNodes({ ...job, ...createSilentContext() })
      .then(removeUploads)
      .catch(() => {})
    throw error
  }
  const database = plan.map(({ final }) => final).join(', ')
  return { database, staged: plan, bytes: job.manifest.sizeBytes, ...describeExportGaps(job) }
}

/**
 * Returns the aliases that point to each restored collection after the restore, and the `moves` of the aliases that
 * exist now. An alias belongs to the collection that had it in the backup. If that collection is not restored, the
 * alias belongs to its current collection.
 */
export async function planAliases(job: Omit<QdrantRestoreJob, 'dir'>, liveAliases: readonly CollectionAlias[]) {
  const collections = selectCollectionsToRestore(job.manifest, job.options)
  const recorded = JSON.parse(await readPart(job.manifest, job.artifacts, ALIASES)) as CollectionAlias[]
  const candidates = [...liveAliases, ...recorded].filter(({ collection_name }) =>
    collections.includes(collection_name),
  )
  const owners = [...new Map(candidates.map((alias) => [alias.alias_name, alias])).values()]
  return collections.map((collection) => {
    const aliases = findAliasNames(owners, collection).sort()
    return { collection, aliases, moves: liveAliases.filter(({ alias_name }) => aliases.includes(alias_name)) }
  })
}

/**
 * Matches the suffix of an earlier restore. It is replaced, because Qdrant cannot take the snapshot of a collection
 * with a long name.
 */
const RESTORED_SUFFIX = /_restored_\d{8}_\d{6}_\w+_[0-9a-f]{16,}$/

async function planCollections(job: QdrantRestoreJob, nodes: QdrantNodes): Promise<CollectionPlan[]> {
  const { options } = job
  const existing = await listCollections(nodes[0])
  const liveAliases = await listUserAliases(nodes[0])
  // Use new names in each attempt, so that a stale attempt cannot write to this attempt's collections.
  const attempt = crypto.randomUUID().slice(0, 4)
  const plan = (await planAliases(job, liveAliases)).map(({ collection, aliases, moves }, index): CollectionPlan => {
    const kept = moves.map(({ collection_name }) => collection_name)
    // Clients that use an alias do not depend on the collection name, so the staging collection can be kept.
    const canSwitch = kept.length > 0 && existing.includes(collection) && !isExportRestore(job)
    // The index tells apart two collections that differ only in their suffix.
    const suffix = `${restoredInfix(job)}${attempt}${index}`
    const base = shortenName(collection.replace(RESTORED_SUFFIX, ''), MAX_NAME_BYTES.generated - suffix.length)
    const newName = options.into ?? (canSwitch ? `${base}${suffix}` : undefined)
    if (newName !== undefined) return { collection, staging: newName, final: newName, aliases, kept }
    const staging = shortenName(`${stagingPrefix(job)}${attempt}_${collection}`, MAX_NAME_BYTES.temporary)
    return { collection, staging, final: collection, aliases, kept: kept.filter((name) => name !== collection) }
  })
  const overwritten = plan.flatMap(({ staging, final }) =>
    staging !== final && existing.includes(final) ? [final] : [],
  )
  requireInSafetyBackup(overwritten, selectCollections(job.config, existing, liveAliases), 'collections')
  // A collection may have been created after the precondition checks, and an alias cannot share a name with a
  // collection.
  const taken = existing.find((name) => plan.some(({ staging, aliases }) => staging === name || aliases.includes(name)))
  if (taken === undefined) return plan
  throw errors.sourceUnfit(`Cannot restore: the server already has a collection ${taken}`, {
    object: taken,
    next: 'choose another name with --into, or delete the collection first',
  })
}

async function stageCollection(
  job: QdrantRestoreJob,
  nodes: QdrantNodes,
  collection: string,
  name: string,
): Promise<void> {
  const { source, id } = job.manifest
  const isExport = isExportRestore(job)
  // If the operator chose the name, a marker alias identifies the collection as this run's.
  const mark = () =>
    changeAliases(nodes[0], [{ create_alias: { collection_name: name, alias_name: stagingPrefix(job) } }])
  const hooks = { onCreated: name === job.options.into ? mark : undefined }
  const copy = await planCopy(nodes, collection, name, await readRecordedCollection(job, collection))
  const loaded = isExport
    ? [await loadFromExport(job, copy, hooks)]
    : await loadFromSnapshots(job, copy, hooks).then(() => [])
  const checks = await compareCollection({ ...job, depth: 'full' }, copy, {
    isExport,
    sample: await readStoredSample(job, collection),
  })
  requireChecksPassed(
    job.manifest,
    [...loaded, ...checks],
    `nothing was replaced; check the recovery point: holdfast verify ${source} ${id}`,
  )
}

/**
 * Removes the temporary collections and uploaded snapshots that this restore created, even after a cancellation. A
 * collection that an application's alias points to is kept, because it is already in use.
 */
export async function removeStagedCollections(job: QdrantRestoreJob): Promise<void> {
  const nodes = await openNodes({ ...job, ...createSilentContext() })
  const [first] = nodes
  const aliases = await listAllAliases(first)
  const names = await listCollections(first)
  for (const name of names) {
    const ownAliases = findAliasNames(aliases, name)
    if (ownAliases.some((alias) => !isTemporaryName(alias))) continue
    const hasStagingName = name.startsWith(stagingPrefix(job)) || name.includes(restoredInfix(job))
    // A collection named by the operator belongs to this run if it has the marker alias or this run's uploaded
    // snapshot.
    const isMarked =
      ownAliases.includes(stagingPrefix(job)) ||
      (name === job.options.into && (await hasUploadedSnapshot(job, first, name)))
    if (hasStagingName || isMarked) await removeTemporaryCollection(first, name)
  }
  for (const name of selectCollectionsToRestore(job.manifest, job.options))
    if (names.includes(name)) await deleteUploadedSnapshot(job, nodes, name)
}

const hasUploadedSnapshot = async (job: QdrantRestoreJob, server: QdrantServer, collection: string): Promise<boolean> =>
  (await listSnapshots(server, { collection })).includes(uploadFileName(job))

/**
 * Deletes the snapshot file that this restore uploaded, on every node. Qdrant does not delete the file after restoring
 * it.
 */
export async function deleteUploadedSnapshot(
  job: QdrantRestoreJob,
  nodes: QdrantNodes,
  collection: string,
): Promise<void> {
  for (const node of nodes)
    if (await hasUploadedSnapshot(job, node, collection))
      await deleteSnapshot(node, { collection }, uploadFileName(job))
}
