/** Qdrant API calls for collections, aliases and snapshots, and the selection of a source's collections. */
import type { Schemas } from '@qdrant/js-client-rest'
import { globToRegExp } from '../../core/format.ts'
import { ignoreNotFound, type QdrantServer } from './client.ts'
import type { QdrantSourceConfig } from './config.ts'

export type CollectionSettings = Pick<Schemas['CollectionInfo'], 'config' | 'payload_schema'>
export type SnapshotFile = Pick<Schemas['SnapshotDescription'], 'name' | 'size' | 'checksum'>
export type CollectionAlias = Schemas['AliasDescription']

/** Name prefix of Holdfast's temporary collections and aliases. They are never backed up. */
export const INTERNAL_PREFIX = 'holdfast_'
/** Request options that select the long snapshot timeout, for requests whose duration grows with the amount of data. */
export const SLOW = { timeout: 'snapshot' } as const

/** Returns the names of the aliases that point to a collection. */
export const findAliasNames = (aliases: readonly CollectionAlias[], collection: string): string[] =>
  aliases.filter(({ collection_name }) => collection_name === collection).map(({ alias_name }) => alias_name)

/** Returns the collections that the source selects. A pattern matches a collection's name or any of its current aliases. */
export function selectCollections(
  { collections: { include, exclude } }: Pick<QdrantSourceConfig, 'collections'>,
  names: readonly string[],
  aliases: readonly CollectionAlias[],
): string[] {
  return names.filter((name) => {
    const matches = (pattern: string) => [name, ...findAliasNames(aliases, name)].some((candidate) => globToRegExp(pattern).test(candidate))
    return !name.startsWith(INTERNAL_PREFIX) && include.some(matches) && !exclude.some(matches)
  })
}

/**
 * Lists the server's collections and aliases, both in full and filtered by the source's include and exclude patterns. Holdfast's temporary
 * aliases are left out.
 */
export async function listSourceCollections(config: QdrantSourceConfig, server: QdrantServer) {
  const all = await listCollections(server)
  const aliases = await listUserAliases(server)
  const selected = selectCollections(config, all, aliases)
  return { all, aliases, selected, selectedAliases: aliases.filter(({ collection_name }) => selected.includes(collection_name)) }
}

export const getServerVersion = async (server: QdrantServer): Promise<string> => (await server.request('its version', 'root', {})).version

export async function listCollections(server: QdrantServer): Promise<string[]> {
  const { collections } = await server.request('its collections', 'getCollections', {})
  return collections.map(({ name }) => name).sort()
}

/** True if a collection has this name. Aliases are not resolved. */
export const hasCollection = async (server: QdrantServer, name: string): Promise<boolean> => (await listCollections(server)).includes(name)

/** Lists all aliases except Holdfast's temporary aliases. */
export async function listUserAliases(server: QdrantServer): Promise<CollectionAlias[]> {
  return (await listAllAliases(server)).filter(({ alias_name }) => !alias_name.startsWith(INTERNAL_PREFIX))
}

export async function listAllAliases(server: QdrantServer): Promise<CollectionAlias[]> {
  const { aliases } = await server.request('its aliases', 'getCollectionsAliases', {})
  return aliases
    .map(({ alias_name, collection_name }) => ({ alias_name, collection_name }))
    .sort((a, b) => (a.alias_name < b.alias_name ? -1 : 1))
}

export async function changeAliases(server: QdrantServer, actions: Schemas['AliasOperations'][]): Promise<void> {
  if (actions.length > 0) await server.request('the change of aliases', 'updateAliases', { actions })
}

export const getCollectionInfo = (server: QdrantServer, collection_name: string) =>
  server.request(`the collection ${collection_name}`, 'getCollection', { collection_name })

export async function countPoints(server: QdrantServer, collection_name: string, filter?: Record<string, unknown>): Promise<number> {
  return (await server.request(`the points of ${collection_name}`, 'countPoints', { collection_name, exact: true, filter }, SLOW)).count
}

/**
 * Returns a node's peer ID and the shards of a collection that the node holds (`local`). `shards` is the sorted list of shard IDs, as JSON.
 */
export async function getShardInfo(server: QdrantServer, collection_name: string) {
  const { peer_id, local_shards: local } = await server.request(`the shards of ${collection_name}`, 'collectionClusterInfo', {
    collection_name,
  })
  return { peer: String(peer_id), local, shards: JSON.stringify(local.map(({ shard_id }) => shard_id).sort((a, b) => a - b)) }
}

export const createEmptyCollection = (server: QdrantServer, collection_name: string) =>
  server.request(`the collection ${collection_name}`, 'createCollection', { collection_name, vectors: {} })

/** Deletes a collection. Succeeds if it does not exist. */
export const deleteCollection = (server: QdrantServer, collection_name: string) =>
  server.request(`the removal of ${collection_name}`, 'deleteCollection', { collection_name }, SLOW)

/**
 * Deletes a collection and its snapshots.
 *
 * @param hasUpload - Set this if a snapshot upload was attempted. A failed upload can leave a snapshot file without creating the
 *   collection. With this flag, that file is deleted too.
 */
export async function removeTemporaryCollection(server: QdrantServer, name: string, hasUpload = false): Promise<void> {
  const exists = await hasCollection(server, name)
  if (!exists && !hasUpload) return
  // The API lists snapshots only for an existing collection.
  if (!exists) await createEmptyCollection(server, name)
  for (const snapshot of await listSnapshots(server, name)) await deleteSnapshot(server, name, snapshot)
  await deleteCollection(server, name)
}

/**
 * Lists the names of a collection's snapshots. Returns an empty list if the collection was deleted, because the API can no longer list its
 * snapshots.
 */
export async function listSnapshots(server: QdrantServer, collection_name: string): Promise<string[]> {
  const snapshots = await ignoreNotFound(server.request(`the snapshots of ${collection_name}`, 'listSnapshots', { collection_name }))
  return (snapshots ?? []).map(({ name }) => name)
}

/** Deletes a snapshot. Succeeds if it does not exist. */
export const deleteSnapshot = (server: QdrantServer, collection_name: string, snapshot_name: string) =>
  ignoreNotFound(server.request(`the removal of the snapshot ${snapshot_name}`, 'deleteSnapshot', { collection_name, snapshot_name }, SLOW))
