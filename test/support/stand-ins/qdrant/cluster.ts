/** Routes for the cluster, shard keys, shard placement and telemetry. */
import type { Collection, ShardKey } from './collection.ts'
import { badRequest, QdrantError } from './errors.ts'
import { printJson } from './json.ts'
import type { Routes } from './routing.ts'
import { placeReplicas, type Storage } from './storage.ts'

interface NewShardKey {
  shard_key: ShardKey
  shards_number?: number
  replication_factor?: number
  placement?: number[]
}

export function clusterRoutes(storage: Storage, peer: number): Routes {
  const { peers, isDistributed } = storage
  const distributed = (params: Record<string, string>) => {
    if (!isDistributed) throw new QdrantError(405, 'Qdrant is running in standalone mode')
    return storage.collection(params['collection'] ?? '')
  }
  return {
    'GET /cluster': () =>
      isDistributed
        ? { status: 'enabled', peer_id: peer, peers: Object.fromEntries(peers.map((id) => [id, {}])) }
        : { status: 'disabled' },
    'GET /collections/{collection}/cluster': ({ params }) =>
      describeShards(storage.collection(params['collection'] ?? ''), peer),
    'POST /collections/{collection}/cluster': async ({ params, body }) => {
      const collection = distributed(params)
      const { move_shard: move } = await body<{
        move_shard: { shard_id: number; from_peer_id: number; to_peer_id: number }
      }>()
      const shard = collection.state.shards.find(
        ({ id, peers }) => id === move.shard_id && peers.includes(move.from_peer_id),
      )
      if (!shard) throw badRequest(`Shard ${move.shard_id} is not on peer ${move.from_peer_id}`)
      collection.write(
        { id: shard.id, peers: [move.to_peer_id] },
        { upsert: [...collection.replica(shard.id, move.from_peer_id).points.values()] },
      )
      shard.peers = [...shard.peers.filter((id) => id !== move.from_peer_id), move.to_peer_id]
      collection.save()
      return true
    },
    'PUT /collections/{collection}/shards': async ({ params, body }) =>
      createShardKey(distributed(params), await body<NewShardKey>(), peers),
    'POST /collections/{collection}/shards/delete': async ({ params, body }) => {
      const collection = distributed(params)
      const dropped = collection.select((await body<NewShardKey>()).shard_key)
      for (const shard of dropped) collection.write(shard, { clear: true })
      collection.state.shards = collection.state.shards.filter((shard) => !dropped.includes(shard))
      collection.save()
      return true
    },
    'GET /telemetry': ({ query }) => {
      const hasShards = Number(query.get('details_level')) >= 3
      const collections = [...storage.collections].map(([id, one]) => ({
        id,
        shards: hasShards ? describeQueues(one, peer) : undefined,
      }))
      return { collections: { number_of_collections: collections.length, collections } }
    },
  }
}

/** The new shards get the IDs after the highest ID in use, starting at 1. */
function createShardKey(collection: Collection, given: NewShardKey, allPeers: number[]): boolean {
  const { shards, config } = collection.state
  const {
    shard_key: key,
    shards_number = config.params.shard_number,
    replication_factor = config.params.replication_factor,
  } = given
  if (config.params['sharding_method'] !== 'custom')
    throw badRequest('Shard Key cannot be created with Auto sharding method')
  if (shards.some((shard) => shard.key === key)) throw badRequest(`Sharding key ${printJson(key)} already exists`)
  const first = Math.max(0, ...shards.map(({ id }) => id)) + 1
  for (let id = first; id < first + shards_number; id += 1)
    shards.push({ id, key, peers: placeReplicas(given.placement ?? allPeers, id, replication_factor) })
  collection.save()
  return true
}

function describeShards(collection: Collection, peer: number) {
  const replicas = collection.state.shards.flatMap(({ id, key, peers }) =>
    peers.map((peer_id) => ({ shard_id: id, shard_key: key, peer_id, state: collection.stateOf(id, peer_id) })),
  )
  const local = replicas.filter(({ peer_id }) => peer_id === peer)
  return {
    peer_id: peer,
    shard_count: collection.state.shards.length,
    local_shards: local.map(({ peer_id: _, ...one }) => ({
      ...one,
      points_count: collection.replica(one.shard_id, peer).points.size,
    })),
    remote_shards: replicas.filter(({ peer_id }) => peer_id !== peer),
    shard_transfers: [],
  }
}

const describeQueues = (collection: Collection, peer: number) =>
  collection.state.shards.map((shard) => {
    const { deferred } = collection.read(shard, peer)
    const update_queue = {
      length: collection.listQueued(shard.id).length,
      op_num: collection.replica(shard.id, peer).operations,
      deferred_points: deferred || undefined,
    }
    return { id: shard.id, key: shard.key, local: shard.peers.includes(peer) ? { update_queue } : null }
  })
