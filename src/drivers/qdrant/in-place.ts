/** Restore in place for Qdrant: identifies the live server, checks the preconditions and commits the staged collections. */
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { InPlace, InPlaceCommitResult, LiveTarget } from '../driver.ts'
import { ignoreNotFound, openNodes, type QdrantJob, type QdrantNodes, type QdrantServer } from './client.ts'
import {
  changeAliases,
  countPoints,
  getCollectionInfo,
  getServerVersion,
  getShardInfo,
  hasCollection,
  INTERNAL_PREFIX,
  listAllAliases,
  listCollections,
  listSourceCollections,
  listUserAliases,
  removeTemporaryCollection,
  selectCollections,
} from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { isExportRestore, loadFromExport, loadFromSnapshots, type QdrantRestoreJob, readStoredSample } from './load-collection.ts'
import { requireCompatibleVersion } from './version-compatibility.ts'
import { collectionInventoryKey, digestSettings, findArtifacts, requireArtifact, selectCollectionsToRestore } from './manifest.ts'
import { digestJson } from './sample-points.ts'
import { type CollectionPlan, deleteUploadedSnapshot, removeStagedCollections, stageCollections, stagingPrefix } from './stage.ts'
import { compareCollection, getExpectedFacts } from './verify.ts'

type CheckJob = Omit<QdrantRestoreJob, 'dir'>

export const inPlace: InPlace<QdrantSourceConfig, CollectionPlan[]> = {
  restoreOptions: ['parts', 'into', 'mode'],
  identify,

  async check(job) {
    const { manifest, options } = job
    const collections = selectCollectionsToRestore(manifest, options)
    if (options.into?.startsWith(INTERNAL_PREFIX))
      throw errors.inputInvalid(`Cannot restore into ${options.into}: Holdfast uses such names for temporary collections`, {
        object: 'into',
        next: 'choose another name',
      })
    const nodes = await openNodes(job)
    if (isExportRestore(job)) for (const collection of collections) requireArtifact(manifest, collection, 'export')
    else requireCompatibleVersion(manifest, await getServerVersion(nodes[0]), nodes[0].url)
    for (const collection of collections) await requireCompatibleTarget(job, nodes, collection)
  },

  stage: stageCollections,

  /**
   * Replaces the live collections with the restored data, which is staged in temporary collections.
   *
   * If clients use an alias, the alias is switched to the temporary collection. All aliases are switched in one atomic request. If clients
   * use the collection's own name, the live collection is overwritten from the backup and the temporary collection is deleted.
   */
  async commit(job, plan) {
    const target = await identify(job)
    await job.requireConfirmed(isSameServer(target.fingerprint, job.confirm) ? { ...target, fingerprint: job.confirm } : target)
    const nodes = await openNodes(job)
    const [first] = nodes
    const warnings: string[] = []
    for (const planned of plan.filter(({ staging, final }) => staging !== final)) {
      await overwriteCollection(job, nodes, planned)
      warnings.push(...(await verifyCommittedCollection(job, first, planned)))
    }
    job.onProgress({ phase: 'switch aliases' })
    await switchAliases(first, plan)
    job.onProgress({ phase: 'clean up' })
    const finalNames = plan.map(({ final }) => final)
    for (const name of finalNames) await deleteUploadedSnapshot(job, nodes, name)
    const markers = (await listAllAliases(first)).filter(({ alias_name }) => alias_name === stagingPrefix(job))
    await changeAliases(
      first,
      markers.map(({ alias_name }) => ({ delete_alias: { alias_name } })),
    )
    const selected = selectCollections(job.config, finalNames, await listUserAliases(first))
    for (const name of finalNames)
      if (!selected.includes(name)) warnings.push(`${name} will not be backed up: add it to collections.include`)
    return {
      database: finalNames.join(', '),
      ...(await describeOldData(first, plan)),
      warnings: warnings.length > 0 ? warnings : undefined,
    }
  },

  rollback: removeStagedCollections,
}

/**
 * Identifies the live Qdrant server, so that the operator can confirm a restore in place. The fingerprint is `host:port/peers/digest`. The
 * digest covers the selected collections, their settings and their aliases.
 */
async function identify(job: QdrantJob): Promise<LiveTarget> {
  const nodes = await openNodes(job)
  const [first] = nodes
  const { all, selected, selectedAliases: aliases } = await listSourceCollections(job.config, first)
  const collections: Record<string, string> = {}
  for (const name of selected) collections[name] = digestSettings(await getCollectionInfo(first, name)).config
  const readPeerId = async (node: QdrantServer): Promise<string> => {
    const cluster = await node.request('its cluster', 'clusterStatus', {})
    if (cluster.status === 'enabled') return String(cluster.peer_id)
    // A standalone server reveals its ID only through a collection.
    return all[0] === undefined ? '-' : (await getShardInfo(node, all[0])).peer
  }
  const peers = (await Promise.all(nodes.map(readPeerId))).sort().join('+')
  const fingerprint = `${new URL(first.url).host}/${peers}/${digestJson({ collections, aliases }).slice(0, 12)}`
  return { fingerprint, name: 'the live server', condition: 'this is the server to restore to' }
}

/**
 * Returns true if two fingerprints (`host:port/peer IDs/digest of the collections`) identify the same Qdrant server. The digest is ignored,
 * because the restore itself may have changed the collections since the operator confirmed the fingerprint.
 */
function isSameServer(fingerprint: string, confirm: string): boolean {
  const [host, peers] = fingerprint.split('/')
  const [confirmedHost, confirmedPeers] = confirm.split('/')
  return host === confirmedHost && (peers === confirmedPeers || confirmedPeers === '-')
}

async function requireCompatibleTarget(job: CheckJob, nodes: QdrantNodes, collection: string): Promise<void> {
  const [first] = nodes
  const { id, inventory } = job.manifest
  const { into, mode } = job.options
  const name = into ?? collection
  const existing = (await hasCollection(first, name)) ? await ignoreNotFound(getCollectionInfo(first, name)) : undefined
  if (existing && (into !== undefined || mode === 'empty'))
    throw errors.sourceUnfit(`Cannot restore into ${name}: the server already has a collection of that name`, {
      object: name,
      next: into === undefined ? 'omit --mode to replace the collection' : 'choose another name',
    })
  if ((await listUserAliases(first)).some(({ alias_name }) => alias_name === name))
    throw errors.sourceUnfit(`Cannot restore into ${name}: it is now an alias`, { object: name, next: 'choose another name with --into' })
  if (existing && digestSettings(existing).shape !== inventory?.[collectionInventoryKey(collection)]?.['shape'])
    throw errors.sourceUnfit(`Cannot restore ${collection}: its vectors or its number of shards changed since ${id}`, {
      object: collection,
      next: 'choose another name with --into, or delete the collection first',
    })
  const snapshots = findArtifacts(job.manifest, collection, 'snapshot')
  if (isExportRestore(job) || (nodes.length === 1 && snapshots.length <= 1)) return

  // In a cluster, each snapshot is restored to the node that created it, so the shards must not have moved.
  const placements = existing ? await Promise.all(nodes.map((node) => getShardInfo(node, collection))) : []
  const isUnmoved = snapshots.every(({ peer, shards }) => placements.some((node) => node.peer === peer && node.shards === shards))
  if (isUnmoved && snapshots.length === nodes.length) return
  throw errors.sourceUnfit(`Cannot restore the snapshot of ${collection}: its shards have moved to other nodes since ${id}`, {
    object: collection,
    next: 'restore its export instead: --mode upsert',
  })
}

async function overwriteCollection(
  job: QdrantRestoreJob,
  nodes: QdrantNodes,
  { collection, staging, final }: CollectionPlan,
): Promise<void> {
  const [first] = nodes
  // A missing staging collection means that another attempt has restored this collection.
  const isStillStaged = async () => staging === undefined || hasCollection(first, staging)
  if (!(await isStillStaged())) return
  // A stale attempt must not overwrite data written since another attempt finished the restore.
  const requireStillStaged = async () => {
    if (!(await isStillStaged())) throw errors.cancelled(`another attempt has already restored ${final}`, { object: final })
  }
  if (isExportRestore(job)) await loadFromExport(job, first, collection, final)
  else await loadFromSnapshots(job, nodes, collection, final, requireStillStaged)
  job.onProgress({ phase: `clean up ${final}` })
  if (staging !== undefined) await removeTemporaryCollection(first, staging)
}

/**
 * Verifies a live collection after it was overwritten by the restore. Differences are returned as warnings, because clients may already be
 * writing to the collection.
 */
async function verifyCommittedCollection(
  job: QdrantRestoreJob,
  server: QdrantServer,
  { collection, final }: CollectionPlan,
): Promise<string[]> {
  if (isExportRestore(job)) {
    const written = Number(getExpectedFacts(job.manifest, collection, true)['points'])
    const count = await countPoints(server, final)
    return count >= written ? [] : [`${final} has ${count} points after ${written} were written`]
  }
  const restored = { collection, name: final, isExport: false, sample: await readStoredSample(job, collection) }
  const failed = (await compareCollection({ ...job, depth: 'restore' }, server, restored)).filter(({ ok }) => !ok)
  return failed.map(
    ({ name, expected, actual }) => `${name} after the restore: expected ${expected}, found ${actual}; clients may already be writing`,
  )
}

/** Switches all aliases in one atomic request and checks the result. */
async function switchAliases(server: QdrantServer, plan: readonly CollectionPlan[]): Promise<void> {
  const desired = plan.flatMap(({ aliases, final }) => aliases.map((alias_name) => ({ alias_name, collection_name: final })))
  const listPending = async () => {
    const targets = new Map((await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]))
    return desired
      .map((alias) => ({ ...alias, current: targets.get(alias.alias_name) }))
      .filter((alias) => alias.current !== alias.collection_name)
  }
  const pending = await listPending()
  const names = await listCollections(server)
  const missing = pending.find(({ collection_name }) => !names.includes(collection_name))
  if (missing)
    throw errors.notFound(
      `Cannot switch ${missing.alias_name} to the restored collection: ${missing.collection_name} is missing, or belongs to another attempt`,
      { object: missing.collection_name, next: 'start the restore again' },
    )
  const actions = pending.flatMap(({ current, ...create_alias }) =>
    current === undefined ? [{ create_alias }] : [{ delete_alias: { alias_name: create_alias.alias_name } }, { create_alias }],
  )
  await changeAliases(server, actions)
  const [wrong] = await listPending()
  if (wrong)
    throw errors.verifyFailed(
      `Qdrant accepted the alias change, but ${wrong.alias_name} points to ${wrong.current ?? 'nothing'} instead of ${wrong.collection_name}`,
      { object: wrong.alias_name, retryable: true, next: 'stop other programs that change aliases, then start the restore again' },
    )
}

async function describeOldData(
  server: QdrantServer,
  plan: readonly CollectionPlan[],
): Promise<Pick<InPlaceCommitResult, 'keptAs' | 'notes'>> {
  const switched = plan.filter(({ staging, final }) => staging === final)
  const notes = switched.map(({ collection, final, aliases }) =>
    aliases.length > 0
      ? `${aliases.join(', ')} now ${aliases.length === 1 ? 'points' : 'point'} to ${final}. The collection ${collection} still has the old data`
      : `no alias points to ${final}: clients must use this collection name`,
  )
  const kept = (await listCollections(server)).filter((name) => switched.some((planned) => planned.kept.includes(name)))
  for (const name of kept) {
    const url = `${server.url}/collections/${encodeURIComponent(name)}`
    notes.push(`the old collection is kept as ${name}. To delete it: curl -X DELETE ${quoteShellArg(url)}`)
  }
  if (plan.length > switched.length) notes.push('the old data of collections without an alias is only in the safety backup')
  return { keptAs: kept.join(', ') || undefined, notes }
}
