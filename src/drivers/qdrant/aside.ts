/** Stages a restore in place: plans each collection, restores it under another name on the live server and verifies it. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../driver.ts'
import {
  listUserAliases,
  listAllAliases,
  changeAliases,
  collectionNames,
  deleteSnapshot,
  listSnapshots,
  INTERNAL_PREFIX,
  getServerVersion,
} from './collections.ts'
import { compareCollection } from './compare.ts'
import { type CollectionLoadContext, loadFromExport, loadFromSnapshots, recordedAliases, readStoredSample } from './fill.ts'
import { listStoredCollections, selectCollectionsToRestore } from './parts.ts'
import { stagingPrefix, encodePlan, isExportRestore, type CollectionPlan, planCollections, restoredNameMarker } from './plan.ts'
import { removeTemporaryCollection, createTag, uploadName } from './scratch.ts'
import type { QdrantServer } from './server.ts'
import { getExpectedFacts } from './verify.ts'
import { getBackupVersion } from './versions.ts'
import { type QdrantContext, withNodes } from './work.ts'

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
): Promise<{ database: string; oid: string; bytes: number }> {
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
    return { database: plan.map(({ final }) => final).join(', '), oid: encodePlan(plan), bytes: manifest.sizeBytes }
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
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore: the server already has a collection ${taken}`, {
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
  const assertions = await compareCollection(server, {
    collection,
    name,
    expected: getExpectedFacts(manifest, collection, from),
    sample: from === 'export' ? [] : await readStoredSample(filling, collection),
    depth: 'full',
    sameVersion: (await getServerVersion(server)) === getBackupVersion(manifest),
    batchSize: work.config.export.batchSize,
    onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
  })
  const failed = assertions.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw new HoldfastError('VERIFY_FAILED', failed.map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`).join('; '), {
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
