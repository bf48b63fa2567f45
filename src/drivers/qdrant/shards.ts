/** Reads the shard layout of a Qdrant collection, recreates its shard keys, and waits for its replicas. */
import type { Schemas } from '@qdrant/js-client-rest'
import { errors } from '../../core/errors.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { allowSilence } from '../../util/concurrency/watchdog.ts'
import { ignoreNotFound, type QdrantNodes, type QdrantServer } from './client.ts'
import { type CollectionSettings, getCollectionInfo, SLOW } from './collections.ts'
import { canonicalJson, type ShardKey } from './sample-points.ts'

export interface QdrantShard {
  id: number
  /** Set only in collections with custom sharding. */
  key?: ShardKey
  /** Replica states by peer ID. */
  replicas: Record<string, Schemas['ReplicaState']>
}

/** The shards of one shard key, sorted by ID. A collection with automatic sharding has one group, without a key. */
export interface ShardGroup {
  key?: ShardKey
  shards: QdrantShard[]
}

/** Returns the node's peer ID and all shards of a collection, including those on other nodes, sorted by ID. */
export async function getShardLayout(server: QdrantServer, collection_name: string) {
  const info = await server.request(`the shards of ${collection_name}`, 'collectionClusterInfo', { collection_name })
  const shards = new Map<number, QdrantShard>()
  const local = info.local_shards.map((replica) => ({ ...replica, peer_id: info.peer_id }))
  for (const { shard_id: id, shard_key, peer_id, state } of [...local, ...info.remote_shards]) {
    const replicas = { ...shards.get(id)?.replicas, [String(peer_id)]: state }
    shards.set(id, { id, key: (shard_key ?? undefined) as ShardKey | undefined, replicas })
  }
  const sorted = [...shards.values()].sort((a, b) => a.id - b.id)
  return { peer: String(info.peer_id), shards: sorted, isTransferring: info.shard_transfers.length > 0 }
}

/** Returns a shard key as text. The number 1 and the string "1" are different keys. */
export const formatShardKey = (key: ShardKey | undefined): string => canonicalJson(key ?? null)

/** Groups shards by key, in the order in which the keys were created. */
export const groupShards = (shards: readonly QdrantShard[]): ShardGroup[] =>
  [...Map.groupBy(shards, ({ key }) => formatShardKey(key)).values()].map((group) => ({
    key: group[0]?.key,
    shards: group,
  }))

/** Returns the node's peer ID and the peer IDs of its cluster, or undefined if the server runs in standalone mode. */
export async function getCluster(server: QdrantServer): Promise<{ peer: string; peers: string[] } | undefined> {
  const cluster = await server.request('its cluster', 'clusterStatus', {})
  return cluster.status === 'enabled' ? { peer: String(cluster.peer_id), peers: Object.keys(cluster.peers) } : undefined
}

/** Returns the clients by peer ID. A standalone server reveals its ID only through a collection. */
export async function mapNodesByPeer(nodes: QdrantNodes, collection: string): Promise<Map<string, QdrantServer>> {
  return new Map(
    await Promise.all(nodes.map(async (node) => [(await getShardLayout(node, collection)).peer, node] as const)),
  )
}

/**
 * Reads a collection's settings from a node that has a replica, if there is one. Other nodes report some settings in
 * another form.
 */
export async function readCollectionSettings(nodes: QdrantNodes, collection: string): Promise<CollectionSettings> {
  for (const node of nodes.length > 1 ? nodes : []) {
    const { peer, shards } = await getShardLayout(node, collection)
    if (shards.some(({ replicas }) => replicas[peer] === 'Active')) return getCollectionInfo(node, collection)
  }
  return getCollectionInfo(nodes[0], collection)
}

// Peer IDs have 64 bits. The client serializes a BigInt as a JSON number.
const toPeerId = (peer: string) => BigInt(peer) as unknown as number

/**
 * Returns true if {@link createShardKeys} can recreate a shard key so that Qdrant routes each point ID to the shard
 * that holds the point. Routing depends on the shard IDs, and a new key always gets consecutive IDs. Only resharding
 * leaves gaps within a key.
 */
export const isRoutable = ({ shards }: ShardGroup): boolean =>
  shards.every(({ id }, index) => id === (shards[0]?.id ?? 0) + index)

const MAX_FILLER_SHARDS = 8

/**
 * Creates the shard keys that a collection lacks, each with its recorded number of shards.
 *
 * @param options.peers - The peers that may hold shards. A key returns to its recorded peers if all of them are listed.
 * @param options.keepsIds - If true, a key with several shards gets its recorded shard IDs, which the points in its
 *   snapshots depend on. Qdrant continues from the highest ID in use, so temporary keys fill the gaps that deleted keys
 *   have left.
 * @param options.isReplicated - If false, each shard gets one replica.
 */
export async function createShardKeys(
  server: QdrantServer,
  collection_name: string,
  groups: readonly ShardGroup[],
  { peers, keepsIds, isReplicated }: { peers: string[]; keepsIds: boolean; isReplicated: boolean },
): Promise<void> {
  const { shards: existing } = await getShardLayout(server, collection_name)
  const existingKeys = new Set(existing.map(({ key }) => formatShardKey(key)))
  let nextId = (existing.at(-1)?.id ?? 0) + 1
  let filler: string | undefined
  const create = async (key: ShardKey, shards_number: number, replication_factor: number, placement: string[]) => {
    const body = {
      collection_name,
      shard_key: key as string,
      shards_number,
      replication_factor,
      placement: placement.map(toPeerId),
    }
    await server.request(`the shard key ${formatShardKey(key)} of ${collection_name}`, 'createShardKey', body, SLOW)
    nextId += shards_number
    if (filler)
      await server.request(
        `a shard key of ${collection_name}`,
        'deleteShardKey',
        { collection_name, shard_key: filler },
        SLOW,
      )
    filler = undefined
  }
  for (const { key, shards } of groups) {
    if (key === undefined || existingKeys.has(formatShardKey(key))) continue
    const firstId = keepsIds && shards.length > 1 ? (shards[0]?.id ?? 0) : 0
    while (nextId < firstId) {
      const name = `holdfast_filler_${nextId}`
      await create(name, Math.min(firstId - nextId, MAX_FILLER_SHARDS), 1, peers)
      filler = name
    }
    const holders = shards.map(({ replicas }) => Object.keys(replicas))
    const recordedPeers = [...new Set(holders.flat())]
    const replicas = isReplicated ? Math.max(...holders.map(({ length }) => length)) : 1
    await create(
      key,
      shards.length,
      replicas,
      recordedPeers.every((peer) => peers.includes(peer)) ? recordedPeers : peers,
    )
  }
}

/**
 * Moves the replicas of a new, empty collection from peers whose address is unknown to the first node, because a
 * snapshot must be uploaded to the node that holds the shard. This happens if `scratch.url` names one node of a
 * cluster.
 */
export async function moveShardsToKnownNodes(nodes: QdrantNodes, collection_name: string): Promise<void> {
  const known = await mapNodesByPeer(nodes, collection_name)
  const { peer, shards } = await getShardLayout(nodes[0], collection_name)
  for (const { id, replicas } of shards) {
    const from = Object.keys(replicas).find((holder) => !known.has(holder))
    if (from === undefined) continue
    const move_shard = { shard_id: id, from_peer_id: toPeerId(from), to_peer_id: toPeerId(peer) }
    await nodes[0].request(`the move of shard ${id} of ${collection_name}`, 'updateCollectionCluster', {
      collection_name,
      move_shard,
    })
    await waitUntilReady(nodes, collection_name)
  }
}

/** Describes each replica that does not serve requests, like `shard 1 of docs on peer 42 is Dead`. */
export const listInactiveReplicas = (collection: string, shards: readonly QdrantShard[]): string[] =>
  shards.flatMap(({ id, replicas }) =>
    Object.entries(replicas).flatMap(([peer, state]) =>
      state === 'Active' ? [] : `shard ${id} of ${collection} on peer ${peer} is ${state}`,
    ),
  )

/**
 * Waits until every node reports all replicas of a restored collection as active, and the collection has applied its
 * WAL.
 *
 * @throws PROCESS_TIMEOUT after `timeouts.snapshot`.
 */
export async function waitUntilReady(nodes: QdrantNodes, collection: string): Promise<void> {
  const [first] = nodes
  const findObstacle = async (): Promise<string | undefined> => {
    const own = await getShardLayout(first, collection)
    for (const node of nodes) {
      // The other nodes learn of a new collection or shard key a moment later.
      const layout = node === first ? own : await ignoreNotFound(getShardLayout(node, collection))
      if (layout?.shards.length !== own.shards.length) return `${node.url} does not know all of its shards`
      if (layout.isTransferring) return 'a shard transfer is running'
      const [inactive] = listInactiveReplicas(collection, layout.shards).filter((text) => !text.endsWith(' Listener'))
      if (inactive) return inactive
    }
    const { status, update_queue: queue } = await getCollectionInfo(first, collection)
    if (status !== 'red' && queue?.length) return `${queue.length} updates are queued`
    return status === 'yellow' && queue?.deferred_points ? `${queue.deferred_points} points are deferred` : undefined
  }
  let obstacle: string | undefined
  const isReady = async () => {
    obstacle = await findObstacle()
    return obstacle === undefined
  }
  const options = { timeoutMs: first.timeouts.snapshot, everyMs: 200, label: collection, signal: first.signal }
  if (await allowSilence(becomesTrue(isReady, options))) return
  throw errors.processTimeout(`${collection} on ${first.url} did not become ready: ${obstacle}`, {
    object: collection,
    next: 'check the log of the Qdrant server, or raise timeouts.snapshot of the source',
  })
}
