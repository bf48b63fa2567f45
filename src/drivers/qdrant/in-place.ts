/** Restore in place for Qdrant: identifies the live server, checks the preconditions and commits the staged collections. */
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { LiveTarget } from '../driver.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceCommitContext as LiveFilling, InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import {
  type CollectionPlan,
  decodePlan,
  deleteMarkerAlias,
  deleteUploadedSnapshot,
  getRunTag,
  isExportRestore,
  removeStagedCollections,
  stageCollections,
  stagingPrefix,
} from './stage.ts'
import {
  changeAliases,
  type CollectionAlias,
  collectionInfo,
  collectionNames,
  exactCount,
  findCollection,
  getServerVersion,
  getShardInfo,
  listUserAliases,
  selectCollections,
} from './collections.ts'
import {
  type CollectionLoadContext,
  getBackupVersion,
  loadFromExport,
  loadFromSnapshots,
  readStoredSample,
  requireCompatibleVersion,
} from './load-collection.ts'
import { collectionInventoryKey, digestSettings, findArtifacts, requireArtifact, selectCollectionsToRestore } from './manifest.ts'
import { removeTemporaryCollection, uploadName } from './restore.ts'
import { digestJson } from './points.ts'
import { type QdrantContext, type QdrantNodes, type QdrantServer, withNodes } from './client.ts'
import { compareCollection, getExpectedFacts } from './verify.ts'

export function createInPlaceRestore(work: QdrantContext): InPlaceRestore {
  return {
    fingerprint: () => withNodes(work, undefined, (nodes) => computeFingerprint(work, nodes)),
    check: (manifest, confirm, choice = {}) =>
      withNodes(work, undefined, async (nodes) => {
        requireValidOptions(manifest, choice)
        requireConfirmed(manifest, confirm, describeConfirmation(await computeFingerprint(work, nodes)))
        if (!isExportRestore(choice)) requireCompatibleVersion(manifest, await getServerVersion(nodes[0]), nodes[0].url)
        const collections = await collectionNames(nodes[0])
        for (const collection of selectCollectionsToRestore(manifest, choice))
          await requireCompatibleTarget(nodes, manifest, choice, { collection, collections })
      }),
    stage: (context, manifest, source, place) => stageCollections(work, { context, manifest, source }, place),
    commit: (manifest, confirm, stagedId, filling) =>
      withNodes(work, filling?.context.signal, async (nodes) => {
        requireSameServer(await computeFingerprint(work, nodes), confirm)
        return commitCollections(work, nodes, manifest, stagedId, filling)
      }),
    rollback: (manifest, place) => removeStagedCollections(work, manifest, place),
  }
}

/** Returns `host:port/peers/digest`. The digest covers the selected collections, their settings and their aliases. */
async function computeFingerprint(work: QdrantContext, nodes: QdrantNodes): Promise<string> {
  const [first] = nodes
  const all = await collectionNames(first)
  const userAliases = await listUserAliases(first)
  const names = selectCollections(work.config, all, userAliases)
  const collections: Record<string, string> = {}
  for (const name of names) collections[name] = digestSettings(await collectionInfo(first, name)).config
  const aliases = userAliases.filter(({ collection_name }) => names.includes(collection_name))
  const digest = digestJson({ collections, aliases }).slice(0, 12)
  return `${new URL(first.url).host}/${await getPeerIds(nodes, all)}/${digest}`
}

/** Returns the sorted peer IDs. A standalone server reveals its ID only through a collection, so an empty server yields `-`. */
async function getPeerIds(nodes: QdrantNodes, collections: readonly string[]): Promise<string> {
  const [name] = collections
  const ask = async (node: QdrantServer): Promise<string | number> => {
    const cluster = await node.ask('its cluster', (api, init) => api.clusterStatus({}, init))
    if (cluster.status === 'enabled') return cluster.peer_id
    return name === undefined ? '-' : (await getShardInfo(node, name)).peer_id
  }
  return (await Promise.all(nodes.map(ask))).map(String).sort().join('+')
}

const describeConfirmation = (fingerprint: string): LiveTarget => ({
  fingerprint,
  name: 'the live server',
  meaning: 'this is the server to restore to',
})

/** Compares only the host and peers, because staging may already have changed the digest. */
function requireSameServer(fingerprint: string, confirm: string): void {
  const [host, peers] = fingerprint.split('/')
  const [wantedHost, wantedPeers] = confirm.split('/')
  if (host === wantedHost && (peers === wantedPeers || wantedPeers === '-')) return
  throw errors.confirmMismatch(`The confirmation ${confirm} is wrong: this server has the fingerprint ${fingerprint}`, {
    object: fingerprint,
    details: { fingerprint },
  })
}

function requireValidOptions(manifest: Manifest, choice: DriverRestoreOptions): void {
  const wanted = selectCollectionsToRestore(manifest, choice)
  if (isExportRestore(choice)) for (const collection of wanted) requireArtifact(manifest, collection, 'export')
  if (choice.into === undefined || !choice.into.startsWith('holdfast_')) return
  throw errors.inputInvalid(`Cannot restore into ${choice.into}: Holdfast uses such names for temporary collections`, {
    object: 'into',
    next: 'choose another name',
  })
}

async function requireCompatibleTarget(
  nodes: QdrantNodes,
  manifest: Manifest,
  choice: DriverRestoreOptions,
  { collection, collections }: { collection: string; collections: readonly string[] },
): Promise<void> {
  const [first] = nodes
  const { into, mode } = choice
  const name = into ?? collection
  const existing = await findCollection(first, name)
  if (existing && (into !== undefined || mode === 'empty'))
    throw errors.sourceUnfit(`Cannot restore into ${name}: the server already has a collection of that name`, {
      object: name,
      next: into === undefined ? 'leave --mode out to replace it' : 'choose another name',
    })
  if ((await listUserAliases(first)).some(({ alias_name }) => alias_name === name))
    throw errors.sourceUnfit(`Cannot restore into ${name}: it is now an alias`, { object: name, next: 'choose another name with --into' })
  if (existing && digestSettings(existing).shape !== manifest.inventory?.[collectionInventoryKey(collection)]?.['shape'])
    throw errors.sourceUnfit(`Cannot restore ${collection}: its vectors or its number of shards changed since ${manifest.id}`, {
      object: collection,
      next: 'choose another name with --into, or delete the collection first',
    })
  if (!isExportRestore(choice))
    await requireSameShardPlacement(nodes, manifest, collection, collections.includes(collection) && into === undefined)
}

/** Requires the same shard placement as at backup time. In a cluster, each snapshot is restored to the node that created it. */
async function requireSameShardPlacement(nodes: QdrantNodes, manifest: Manifest, collection: string, exists: boolean): Promise<void> {
  const snapshots = findArtifacts(manifest, collection, 'snapshot')
  if (nodes.length === 1 && snapshots.length <= 1) return
  const places = exists ? await Promise.all(nodes.map((node) => getShardInfo(node, collection))) : []
  const fits = snapshots.every(({ peer, shards }) =>
    places.some(
      (place) =>
        String(place.peer_id) === peer &&
        digestJson(place.local_shards.map(({ shard_id }) => shard_id).sort((a, b) => a - b)) === digestJson(JSON.parse(String(shards))),
    ),
  )
  if (fits && snapshots.length === nodes.length) return
  throw errors.sourceUnfit(`Cannot restore the snapshot of ${collection}: its shards have moved to other nodes since ${manifest.id}`, {
    object: collection,
    next: 'restore its export instead: --mode upsert',
  })
}

interface CommitState {
  work: QdrantContext
  nodes: QdrantNodes
  filling: CollectionLoadContext
  /** If true, upserts the export into the existing collection. */
  merge: boolean
  file: string
}

/**
 * Commits the staged collections. Aliased collections are switched in one alias change, and the others are restored again over the live
 * collection. Idempotent: a staging collection is deleted once its live collection is restored.
 */
async function commitCollections(
  work: QdrantContext,
  nodes: QdrantNodes,
  manifest: Manifest,
  stagedId: string | undefined,
  given: LiveFilling | undefined,
): Promise<InPlaceCommitResult> {
  if (!given) throw errors.inputInvalid('Cannot finish the restore: it needs the repository', { object: manifest.id })
  const plan = decodePlan(stagedId)
  const swapping: CommitState = {
    work,
    nodes,
    filling: { context: given.context, manifest, source: given.source },
    merge: isExportRestore(given.choice) && given.choice.into === undefined,
    file: uploadName(getRunTag(manifest, given)),
  }
  const warnings: string[] = []
  const inPlace = plan.filter(({ aside, final }) => aside !== final)
  for (const planned of inPlace) {
    await overwriteCollection(swapping, planned)
    warnings.push(...(await verifyCommittedCollection(swapping, planned)))
  }
  await switchAliases(nodes[0], plan)
  for (const { final } of plan) for (const node of nodes) await deleteUploadedSnapshot(node, final, swapping.file)
  await deleteMarkerAlias(nodes[0], stagingPrefix(getRunTag(manifest, given)))
  warnings.push(...warnIfNotSelected(work, plan, await listUserAliases(nodes[0])))
  return buildCommitResult(swapping, plan, warnings)
}

async function overwriteCollection(swapping: CommitState, planned: CollectionPlan): Promise<void> {
  const { nodes, filling, merge, file } = swapping
  const [first] = nodes
  const { collection, aside, final } = planned
  const isStillStaged = async () => aside === undefined || (await collectionNames(first)).includes(aside)
  // A missing staging collection means that an earlier attempt has restored this collection.
  if (!(await isStillStaged())) return
  if (merge) await loadFromExport(filling, collection, first, { name: final })
  else {
    const peers = await Promise.all(
      nodes.map(async (node) => ({ node, peer: nodes.length > 1 ? String((await getShardInfo(node, final)).peer_id) : '' })),
    )
    await loadFromSnapshots(filling, collection, {
      name: final,
      file,
      serverOf: (peer) => peers.find((one) => one.peer === peer)?.node ?? first,
      async last() {
        // A stale attempt must not overwrite data written since another attempt finished the restore.
        if (await isStillStaged()) return
        throw errors.cancelled(`another attempt has already restored ${final}`, { object: final })
      },
    })
  }
  if (aside !== undefined) await removeTemporaryCollection(first, aside, false)
}

/** Verifies the committed collection. Differences are only warnings, because clients may already be writing to it. */
async function verifyCommittedCollection(
  { work, nodes: [first], filling, merge }: CommitState,
  { collection, final }: CollectionPlan,
): Promise<string[]> {
  const { manifest, context } = filling
  if (merge) {
    const wanted = Number(getExpectedFacts(manifest, collection, 'export')['points'])
    const count = await exactCount(first, final)
    return count >= wanted ? [] : [`${final} has ${count} points after ${wanted} were written`]
  }
  const compared = await compareCollection(first, {
    collection,
    name: final,
    expected: getExpectedFacts(manifest, collection, 'snapshots'),
    sample: await readStoredSample(filling, collection),
    depth: 'restore',
    sameVersion: (await getServerVersion(first)) === getBackupVersion(manifest),
    batchSize: work.config.export.batchSize,
    onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
  })
  const failed = compared.filter(({ ok }) => !ok)
  return failed.map(
    ({ name, expected, actual }) => `${name}, restored: expected ${expected}, found ${actual}; clients may already write to it`,
  )
}

/** Warns about restored collections that the source's patterns do not select. Later backups would omit them. */
function warnIfNotSelected({ config }: QdrantContext, plan: readonly CollectionPlan[], aliases: readonly CollectionAlias[]): string[] {
  const finals = plan.map(({ final }) => final)
  const chosen = selectCollections(config, finals, aliases)
  const missing = finals.filter((name) => !chosen.includes(name))
  return missing.map((name) => `${name} will not be backed up: add it to collections of the source`)
}

/** Switches all aliases in one atomic request and checks the result. */
async function switchAliases(server: QdrantServer, plan: readonly CollectionPlan[]): Promise<void> {
  const now = new Map((await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]))
  const names = await collectionNames(server)
  const wanted = plan.flatMap(({ aliases, final }) => aliases.map((alias_name) => ({ alias_name, collection_name: final })))
  const changes = wanted.filter(({ alias_name, collection_name }) => now.get(alias_name) !== collection_name)
  const gone = changes.find(({ collection_name }) => !names.includes(collection_name))
  if (gone)
    throw errors.notFound(
      `Cannot switch ${gone.alias_name} to the restored collection: ${gone.collection_name} is missing, or belongs to another attempt`,
      { object: gone.collection_name, next: 'start the restore again' },
    )
  await changeAliases(
    server,
    changes.flatMap((create_alias) => [
      ...(now.has(create_alias.alias_name) ? [{ delete_alias: { alias_name: create_alias.alias_name } }] : []),
      { create_alias },
    ]),
  )
  const after = new Map((await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]))
  const wrong = wanted.find(({ alias_name, collection_name }) => after.get(alias_name) !== collection_name)
  if (wrong)
    throw errors.verifyFailed(
      `Qdrant accepted the alias change, but ${wrong.alias_name} points to ${after.get(wrong.alias_name) ?? 'nothing'} instead of ${wrong.collection_name}`,
      { object: wrong.alias_name, retryable: true, next: 'stop other programs that change aliases, then start the restore again' },
    )
}

async function buildCommitResult(
  { nodes: [first] }: CommitState,
  plan: readonly CollectionPlan[],
  warnings: string[],
): Promise<InPlaceCommitResult> {
  const switched = plan.filter(({ aside, final }) => aside === final)
  const kept = [...new Set(switched.flatMap((planned) => planned.kept))].sort()
  const keptCollections: string[] = []
  for (const name of kept) if (await findCollection(first, name)) keptCollections.push(name)
  const notes = [
    ...switched.map(({ collection, final, aliases }) =>
      aliases.length > 0
        ? `${aliases.join(', ')} now ${aliases.length === 1 ? 'points' : 'point'} to ${final}. The name ${collection} still has the old data`
        : `no alias points to ${final}: use this name`,
    ),
    ...keptCollections.map(
      (name) =>
        `the old collection is kept as ${name}. To delete it: curl -X DELETE ${quoteShellArg(`${first.url}/collections/${encodeURIComponent(name)}`)}`,
    ),
    ...(plan.length > switched.length ? ['the old data of collections without an alias is only in the safety backup'] : []),
  ]
  return {
    database: plan.map(({ final }) => final).join(', '),
    ...(keptCollections.length > 0 && { keptAs: keptCollections.join(', ') }),
    notes,
    ...(warnings.length > 0 && { warnings }),
  }
}
