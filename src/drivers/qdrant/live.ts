/** Restore in place for Qdrant: identifies the live server, checks the preconditions and commits the staged collections. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { type ConfirmationPrompt, requireConfirmed } from '../common/confirm.ts'
import type { InPlaceRestore, DriverRestoreOptions } from '../driver.ts'
import { removeStagedCollections, stageCollections } from './aside.ts'
import { digestJson } from './canonical.ts'
import {
  listUserAliases,
  collectionInfo,
  collectionNames,
  findCollection,
  selectCollections,
  getShardInfo,
  getServerVersion,
} from './collections.ts'
import { collectionInventoryKey, digestSettings } from './facts.ts'
import { requireArtifact, findArtifacts, selectCollectionsToRestore } from './parts.ts'
import { isExportRestore } from './plan.ts'
import type { QdrantServer } from './server.ts'
import { commitCollections } from './swap.ts'
import { requireCompatibleVersion } from './versions.ts'
import { type QdrantNodes, type QdrantContext, withNodes } from './work.ts'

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
    restoreAside: (context, manifest, source, place) => stageCollections(work, { context, manifest, source }, place),
    swap: (manifest, confirm, oid, filling) =>
      withNodes(work, filling?.context.signal, async (nodes) => {
        requireSameServer(await computeFingerprint(work, nodes), confirm)
        return commitCollections(work, nodes, manifest, oid, filling)
      }),
    removeAside: (manifest, place) => removeStagedCollections(work, manifest, place),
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

const describeConfirmation = (fingerprint: string): ConfirmationPrompt => ({
  fingerprint,
  target: 'the live server has',
  meaning: 'this is the server to restore to',
})

/** Compares only the host and peers, because staging may already have changed the digest. */
function requireSameServer(fingerprint: string, confirm: string): void {
  const [host, peers] = fingerprint.split('/')
  const [wantedHost, wantedPeers] = confirm.split('/')
  if (host === wantedHost && (peers === wantedPeers || wantedPeers === '-')) return
  throw new HoldfastError('CONFIRM_MISMATCH', `The confirmation ${confirm} is wrong: this server has the fingerprint ${fingerprint}`, {
    object: fingerprint,
    details: { fingerprint },
  })
}

function requireValidOptions(manifest: Manifest, choice: DriverRestoreOptions): void {
  const wanted = selectCollectionsToRestore(manifest, choice)
  if (isExportRestore(choice)) for (const collection of wanted) requireArtifact(manifest, collection, 'export')
  if (choice.into === undefined || !choice.into.startsWith('holdfast_')) return
  throw new HoldfastError('INPUT_INVALID', `Cannot restore into ${choice.into}: Holdfast uses such names for temporary collections`, {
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
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore into ${name}: the server already has a collection of that name`, {
      object: name,
      next: into === undefined ? 'leave --mode out to replace it' : 'choose another name',
    })
  if ((await listUserAliases(first)).some(({ alias_name }) => alias_name === name))
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore into ${name}: it is now an alias`, {
      object: name,
      next: 'choose another name with --into',
    })
  if (existing && digestSettings(existing).shape !== manifest.inventory?.[collectionInventoryKey(collection)]?.['shape'])
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore ${collection}: its vectors or its number of shards changed since ${manifest.id}`,
      {
        object: collection,
        next: 'choose another name with --into, or delete the collection first',
      },
    )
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
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot restore the snapshot of ${collection}: its shards have moved to other nodes since ${manifest.id}`,
    {
      object: collection,
      next: 'restore its export instead: --mode upsert',
    },
  )
}
