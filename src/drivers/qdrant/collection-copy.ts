/**
 * Creates the empty collection into which a backup is loaded, with the recorded settings, shard keys and payload
 * indexes.
 */
import type { Schemas } from '@qdrant/js-client-rest'
import type { QdrantNodes, QdrantServer } from './client.ts'
import { isTemporaryName, SLOW } from './collections.ts'
import type { RecordedCollection } from './manifest.ts'
import { openReader, type Partition } from './read-points.ts'
import { type CollectionLimits, getLimits, NO_LIMITS, setLimits, toCreateRequest } from './settings.ts'
import { createShardKeys, getCluster, groupShards, type ShardGroup, waitUntilReady } from './shards.ts'

/** The destination of one collection of a recovery point. */
export interface CollectionCopy {
  nodes: QdrantNodes
  /** The collection's name in the recovery point. */
  collection: string
  /** The name on the server. */
  name: string
  recorded: RecordedCollection
  /** The recorded shards by shard key, each with the collection on the server that receives them. */
  groups: (ShardGroup & Partition)[]
  /**
   * True if each shard key gets its own collection, because a standalone server has no shard keys. The first one is
   * called `name`.
   */
  isSplit: boolean
  /** The names of all collections of the copy. */
  names: string[]
  /** True for a copy that is deleted right after its comparison. Qdrant builds no vector index for it. */
  isTrial?: boolean
}

/** Decides which collections on the server make up a copy. Changes nothing. */
export async function planCopy(
  nodes: QdrantNodes,
  collection: string,
  name: string,
  recorded: RecordedCollection,
): Promise<CollectionCopy> {
  const isSplit = recorded.shards.some(({ key }) => key !== undefined) && !(await getCluster(nodes[0]))
  const groups = groupShards(recorded.shards).map((group, index) => ({
    ...group,
    collection: isSplit && index > 0 ? `${name}.key-${index + 1}` : name,
  }))
  return {
    nodes,
    collection,
    name,
    recorded,
    groups,
    isSplit,
    names: isSplit ? groups.map((group) => group.collection) : [name],
  }
}

export const openCopyReader = ({ nodes, name, isSplit, groups }: CollectionCopy) =>
  openReader(nodes[0], name, isSplit ? groups : undefined)

/** Lists the paths of the settings in which a copy deliberately differs from the recovery point. */
export const listOverriddenSettings = ({ name, isSplit, isTrial }: CollectionCopy): string[] => [
  ...(isTemporaryName(name) ? ['params.replication_factor', 'params.write_consistency_factor'] : []),
  ...(isSplit ? ['params.sharding_method', 'params.shard_number'] : []),
  ...(isTrial ? ['optimizer_config.indexing_threshold'] : []),
]

/**
 * Creates the collections of a copy, with their limits lifted. A temporary copy has one replica of each shard.
 *
 * @param options.keepsShardIds - Set this if snapshots will be loaded. See {@link createShardKeys}.
 * @param options.onCreated - Called as soon as the collection exists.
 */
export async function createCopy(
  copy: CollectionCopy,
  options: { keepsShardIds: boolean; onCreated?(): Promise<void> },
): Promise<void> {
  const { nodes, recorded, groups, isSplit } = copy
  const [server] = nodes
  for (const [index, collection_name] of copy.names.entries()) {
    const body = {
      ...toCreateRequest(recorded.config),
      ...(isTemporaryName(copy.name) && { replication_factor: 1, write_consistency_factor: 1 }),
      ...(isSplit && { sharding_method: undefined, shard_number: groups[index]?.shards.length }),
      ...(copy.isTrial && { optimizers_config: { ...recorded.config.optimizer_config, indexing_threshold: 0 } }),
    }
    await server.request(`the collection ${collection_name}`, 'createCollection', { collection_name, ...body }, SLOW)
    await options.onCreated?.()
    await setLimits(server, collection_name, NO_LIMITS)
    await createMissingShardKeys(copy, options.keepsShardIds)
    await waitUntilReady(nodes, collection_name)
    await createIndexes(server, collection_name, recorded)
  }
}

/** Creates the recorded shard keys that the copy lacks. */
export async function createMissingShardKeys(
  { nodes, name, groups, isSplit }: CollectionCopy,
  keepsIds: boolean,
): Promise<void> {
  if (isSplit || groups.every(({ key }) => key === undefined)) return
  const peers = (await Promise.all(nodes.map(getCluster))).flatMap((cluster) => cluster?.peer ?? [])
  await createShardKeys(nodes[0], name, groups, { peers, keepsIds, isReplicated: !isTemporaryName(name) })
}

/** Creates the recorded payload indexes. Idempotent. */
export async function createIndexes(
  server: QdrantServer,
  collection_name: string,
  { payload_schema }: RecordedCollection,
): Promise<void> {
  for (const [field_name, index] of Object.entries(payload_schema)) {
    const field_schema = (index?.params ?? index?.data_type) as Schemas['PayloadFieldSchema']
    const body = { collection_name, wait: true, field_name, field_schema }
    await server.request(`the index ${field_name} of ${collection_name}`, 'createFieldIndex', body)
  }
}

/** Sets the limits of a copy. By default, these are the recorded limits. */
export async function setCopyLimits(
  copy: CollectionCopy,
  limits: CollectionLimits = getLimits(copy.recorded.config),
): Promise<void> {
  for (const name of copy.names) await setLimits(copy.nodes[0], name, limits)
}

/** Runs `work` on a copy that no application uses, with its limits lifted, and then sets the recorded limits. */
export async function withoutLimits<T>(copy: CollectionCopy, work: () => Promise<T>): Promise<T> {
  await setCopyLimits(copy, NO_LIMITS)
  return work().finally(() => setCopyLimits(copy))
}
