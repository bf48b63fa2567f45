/** Stages a restore in place: plans each collection, restores it under another name on the live server and verifies it. */
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../job.ts'
import {
  changeAliases,
  type CollectionAlias,
  collectionNames,
  deleteSnapshot,
  getServerVersion,
  INTERNAL_PREFIX,
  listAllAliases,
  listSnapshots,
  listUserAliases,
} from './collections.ts'
import {
  type CollectionLoadContext,
  getBackupVersion,
  loadFromExport,
  loadFromSnapshots,
  readStoredSample,
  recordedAliases,
} from './load-collection.ts'
import { findArtifacts, listStoredCollections, selectCollectionsToRestore } from './manifest.ts'
import { removeTemporaryCollection, createTag, uploadName } from './restore.ts'
import { type QdrantContext, type QdrantServer, withNodes } from './client.ts'
import { compareCollection, getExpectedFacts } from './verify.ts'

interface StagingTarget {
  dir: string
  choice: DriverRestoreOptions
}

/** Returns the tag of a restore run. It is unique because each run has its own directory. */
export const getRunTag = (manifest: Manifest, place: Pick<StagingTarget, 'dir'> | undefined): string =>
  createTag(manifest.id, place?.dir ?? '')

export async function stageCollections(
  work: QdrantContext,
  filling: CollectionLoadContext,
  place?: StagingTarget,
): Promise<{ database: string; stagedId: string; bytes: number }> {
  const { context, manifest } = filling
  const choice = place?.choice ?? {}
  const tag = getRunTag(manifest, place)
  await removeStagedCollections(work, manifest, place)
  return withNodes(work, context.signal, async (nodes) => {
    const [first] = nodes
    const plan = planCollections({
      manifest,
      choice,
      tag,
      // Use new names in each attempt, so that a stale attempt cannot write to this attempt's collections.
      attempt: crypto.randomUUID().slice(0, 4),
      collections: await collectionNames(first),
      aliases: await listUserAliases(first),
      recorded: await recordedAliases(filling, listStoredCollections(manifest)),
      cluster: nodes.length > 1,
    })
    await requireUnusedNames(first, plan)
    try {
      for (const planned of plan) await stageCollection(work, first, filling, { planned, tag, choice })
    } catch (error) {
      await withNodes(work, undefined, async ([server]) => {
        for (const { aside } of plan) if (aside !== undefined) await removeTemporaryCollection(server, aside, !isExportRestore(choice))
      }).catch(() => {})
      throw error
    }
    return { database: plan.map(({ final }) => final).join(', '), stagedId: encodePlan(plan), bytes: manifest.sizeBytes }
  })
}

/**
 * Checks that no collection has a planned staging or alias name. It may have been created after the precondition checks, and an alias
 * cannot share a name with a collection.
 */
async function requireUnusedNames(server: QdrantServer, plan: readonly CollectionPlan[]): Promise<void> {
  const names = await collectionNames(server)
  const taken = plan
    .flatMap(({ aside, aliases }) => [...(aside === undefined ? [] : [aside]), ...aliases])
    .find((name) => names.includes(name))
  if (taken === undefined) return
  throw errors.sourceUnfit(`Cannot restore: the server already has a collection ${taken}`, {
    object: taken,
    next: 'choose another name with --into, or delete the collection first',
  })
}

interface StageCollectionOptions {
  planned: CollectionPlan
  tag: string
  choice: DriverRestoreOptions
}

async function stageCollection(
  work: QdrantContext,
  server: QdrantServer,
  filling: CollectionLoadContext,
  { planned, tag, choice }: StageCollectionOptions,
): Promise<void> {
  const { collection, aside: name } = planned
  const { manifest, context } = filling
  if (name === undefined) return
  const from = isExportRestore(choice) ? 'export' : 'snapshots'
  // If the operator chose the name, a marker alias identifies the collection as this run's.
  const made = () => changeAliases(server, [{ create_alias: { collection_name: name, alias_name: stagingPrefix(tag) } }])
  if (from === 'export') await loadFromExport(filling, collection, server, { name, ...(name === choice.into && { made }) })
  else await loadFromSnapshots(filling, collection, { name, file: uploadName(tag), serverOf: () => server })
  const checks = await compareCollection(server, {
    collection,
    name,
    expected: getExpectedFacts(manifest, collection, from),
    sample: from === 'export' ? [] : await readStoredSample(filling, collection),
    depth: 'full',
    sameVersion: (await getServerVersion(server)) === getBackupVersion(manifest),
    batchSize: work.config.export.batchSize,
    onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
  })
  const failed = checks.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw errors.verifyFailed(failed.map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`).join('; '), {
    object: `${manifest.source}/${manifest.id}`,
    next: `nothing was replaced; check the recovery point: holdfast verify ${manifest.source} ${manifest.id}`,
  })
}

/** Removes this run's staged collections and uploaded snapshots. Keeps collections that a user's alias points to. */
export async function removeStagedCollections(work: QdrantContext, manifest: Manifest, place?: StagingTarget): Promise<void> {
  const tag = getRunTag(manifest, place)
  const choice = place?.choice ?? {}
  const file = uploadName(tag)
  await withNodes(work, undefined, async (nodes) => {
    const [first] = nodes
    const aliases = await listAllAliases(first)
    const marked = aliases.filter(({ alias_name }) => alias_name === stagingPrefix(tag)).map(({ collection_name }) => collection_name)
    const used = new Set(
      aliases.filter(({ alias_name }) => !alias_name.startsWith(INTERNAL_PREFIX)).map(({ collection_name }) => collection_name),
    )
    const names = await collectionNames(first)
    const named = (name: string) => name.startsWith(stagingPrefix(tag)) || name.includes(restoredNameMarker(tag))
    // A collection named by the operator belongs to this run if it has the marker alias or this run's uploaded snapshot.
    const chosen =
      choice.into !== undefined && names.includes(choice.into) && (await hasSnapshotFile(first, choice.into, file)) ? [choice.into] : []
    for (const name of new Set([...names.filter(named), ...marked, ...chosen]))
      if (!used.has(name)) await removeTemporaryCollection(first, name, false)
    for (const name of selectCollectionsToRestore(manifest, choice).filter((one) => names.includes(one)))
      for (const node of nodes) await deleteUploadedSnapshot(node, name, file)
  })
}

const hasSnapshotFile = async (server: QdrantServer, collection: string, file: string): Promise<boolean> =>
  (await listSnapshots(server, collection)).some(({ name }) => name === file)

/** Deletes an uploaded snapshot if it exists. The server keeps the file after a recovery. */
export async function deleteUploadedSnapshot(server: QdrantServer, collection: string, file: string): Promise<void> {
  if (await hasSnapshotFile(server, collection, file)) await deleteSnapshot(server, collection, file)
}

export async function deleteMarkerAlias(server: QdrantServer, alias_name: string): Promise<void> {
  const marked = (await listAllAliases(server)).some((alias) => alias.alias_name === alias_name)
  if (marked) await changeAliases(server, [{ delete_alias: { alias_name } }])
}

/** How one collection is restored in place. The plan is fixed before any change and passed from staging to the commit. */
export interface CollectionPlan {
  /** The collection's name in the recovery point. */
  collection: string
  /** Name of the staging collection. Unset for cluster snapshots, which can be restored only to their original shards. */
  aside?: string
  /**
   * The final name. It equals `aside` if the staging collection is kept. Otherwise it is the original collection, which is restored again.
   */
  final: string
  /** Aliases that will point to `final`. `kept` lists their current targets, which are not deleted. */
  aliases: string[]
  kept: string[]
}

export interface CollectionPlanInput {
  manifest: Manifest
  choice: DriverRestoreOptions
  /** Identifies the run. `attempt` identifies the attempt within it. */
  tag: string
  attempt: string
  /** Collections on the live server. `aliases` is also from the live server. */
  collections: readonly string[]
  aliases: readonly CollectionAlias[]
  /** All aliases in the recovery point. */
  recorded: readonly CollectionAlias[]
  cluster: boolean
}

export const isExportRestore = ({ mode }: DriverRestoreOptions): boolean => mode === 'upsert'

/** Name prefix of staging collections that are deleted after the commit. Staging collections that are kept use `restoredNameMarker`. */
export const stagingPrefix = (tag: string): string => `${INTERNAL_PREFIX}aside_${tag}`
const restoredNameMarker = (tag: string): string => `_restored_${tag}`

function planCollections(planning: CollectionPlanInput): CollectionPlan[] {
  const { manifest, choice } = planning
  return selectCollectionsToRestore(manifest, choice).map((collection) => planCollection(planning, collection))
}

function planCollection(
  { manifest, choice, tag, attempt, collections, aliases: live, recorded, cluster }: CollectionPlanInput,
  collection: string,
): CollectionPlan {
  const leading = (all: readonly CollectionAlias[]) =>
    all.filter(({ collection_name }) => collection_name === collection).map(({ alias_name }) => alias_name)
  const aliases = [...new Set([...leading(recorded), ...leading(live)])].sort()
  const targets = live.filter(({ alias_name }) => aliases.includes(alias_name)).map(({ collection_name }) => collection_name)
  const { into } = choice
  // Clients that use an alias do not depend on the collection name, so the staging collection can be kept.
  const switched =
    into ??
    (isAliased(collection, targets, collections) && !isExportRestore(choice) && !cluster
      ? `${collection}${restoredNameMarker(tag)}${attempt}`
      : undefined)
  if (switched !== undefined)
    return { collection, aside: switched, final: switched, aliases, kept: [...new Set(targets)].filter((name) => name !== switched).sort() }
  const alone = cluster && !isExportRestore(choice) && findArtifacts(manifest, collection, 'snapshot').length > 0
  return { collection, ...(!alone && { aside: `${stagingPrefix(tag)}${attempt}_${collection}` }), final: collection, aliases, kept: [] }
}

const isAliased = (collection: string, targets: readonly string[], collections: readonly string[]): boolean =>
  targets.length > 0 && collections.includes(collection)

/** Serializes the plan for the `stagedId` argument of the commit step. */
const encodePlan = (plan: readonly CollectionPlan[]): string => JSON.stringify(plan)

export function decodePlan(stagedId: string | undefined): CollectionPlan[] {
  if (stagedId !== undefined) return JSON.parse(stagedId) as CollectionPlan[]
  throw errors.inputInvalid('Cannot finish the restore: no collection was restored', { object: 'oid' })
}
