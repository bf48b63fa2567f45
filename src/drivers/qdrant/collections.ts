/** Qdrant API calls for collections, aliases and snapshots, and the selection of a source's collections. */
import { hash } from 'node:crypto'
import type { Schemas } from '@qdrant/js-client-rest'
import { globToRegExp } from '../../core/format.ts'
import { ignoreNotFound, type QdrantServer } from './client.ts'
import type { QdrantSourceConfig } from './config.ts'

export type CollectionSettings = Pick<Schemas['CollectionInfo'], 'config' | 'payload_schema'>
export type SnapshotFile = Pick<Schemas['SnapshotDescription'], 'name' | 'size' | 'checksum'>
export type CollectionAlias = Schemas['AliasDescription']

/** The collection or shard that a snapshot belongs to. */
export interface SnapshotOwner {
  collection: string
  /** The shard ID, for the snapshot of one shard. */
  shard?: number
}

/** Name prefix of Holdfast's temporary collections and aliases. */
export const INTERNAL_PREFIX = 'holdfast_'
/** True for Holdfast's temporary collections and aliases. They are never backed up. */
export const isTemporaryName = (name: string): boolean => /^holdfast_(backup|scratch|staging)_/.test(name)
/**
 * Limits on the length of a collection's name, in bytes. Qdrant builds file names from it, which may have 255 bytes.
 * Version 1.19 takes the snapshot of a name with 160 bytes, and fails with 210. Temporary collections get no snapshot.
 */
export const MAX_NAME_BYTES = { generated: 160, chosen: 190, temporary: 200 }

/** Returns `name` if it fits into `maxBytes`, and otherwise its start with a hash of the whole name. */
export function shortenName(name: string, maxBytes: number): string {
  if (Buffer.byteLength(name) <= maxBytes) return name
  const suffix = `_${hash('sha256', name).slice(0, 8)}`
  const { read } = new TextEncoder().encodeInto(name, new Uint8Array(maxBytes - suffix.length))
  return `${name.slice(0, read)}${suffix}`
}

/** Request options that select the long snapshot timeout, for requests whose duration grows with the amount of data. */
export const SLOW = { timeout: 'snapshot' } as const

/** Returns the names of the aliases that point to a collection. */
export const findAliasNames = (aliases: readonly CollectionAlias[], collection: string): string[] =>
  aliases.filter(({ collection_name }) => collection_name === collection).map(({ alias_name }) => alias_name)

/**
 * Returns the collections that the source selects. A pattern matches a collection's name or any of its current aliases.
 */
export function selectCollections(
  { collections: { include, exclude } }: Pick<QdrantSourceConfig, 'collections'>,
  names: readonly string[],
  aliases: readonly CollectionAlias[],
): string[] {
  return names.filter((name) => {
    const matches = (pattern: string) =>
      [name, ...findAliasNames(aliases, name)].some((candidate) => globToRegExp(pattern).test(candidate))
    return !isTemporaryName(name) && include.some(matches) && !exclude.some(matches)
  })
}

/**
 * Lists the server's collections and aliases, both in full and filtered by the source's include and exclude patterns.
 * Holdfast's temporary aliases are left out.
 */
export async function listSourceCollections(config: QdrantSourceConfig, server: QdrantServer) {
  const all = await listCollections(server)
  const aliases = await listUserAliases(server)
  const selected = selectCollections(config, all, aliases)
  return {
    all,
    aliases,
    selected,
    selectedAliases: aliases.filter(({ collection_name }) => selected.includes(collection_name)),
  }
}

export const getServerVersion = async (server: QdrantServer): Promise<string> =>
  (await server.request('its version', 'root', {})).version

export async function listCollections(server: QdrantServer): Promise<string[]> {
  const { collections } = await server.request('its collections', 'getCollections', {})
  return collections.map(({ name }) => name).sort()
}

/** True if a collection has this name. Aliases are not resolved. */
export const hasCollection = async (server: QdrantServer, name: string): Promise<boolean> =>
  (await listCollections(server)).includes(name)

/** Lists all aliases except Holdfast's temporary aliases. */
export async function listUserAliases(server: QdrantServer): Promise<CollectionAlias[]> {
  return (await listAllAliases(server)).filter(({ alias_name }) => !isTemporaryName(alias_name))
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

/**
 * Creates a collection without vectors. The server's default limits are turned off, because they are meant for
 * applications.
 */
export function createEmptyCollection(server: QdrantServer, collection_name: string) {
  const body = { collection_name, vectors: {}, shard_number: 1, strict_mode_config: { enabled: false } }
  return server.request(`the collection ${collection_name}`, 'createCollection', body)
}

/** Deletes a collection. Succeeds if it does not exist. */
export const deleteCollection = (server: QdrantServer, collection_name: string) =>
  server.request(`the removal of ${collection_name}`, 'deleteCollection', { collection_name }, SLOW)

/**
 * Deletes a collection and its snapshots.
 *
 * @param hasUpload - Set this if a snapshot upload was attempted. A failed upload can leave a snapshot file without
 *   creating the collection. With this flag, that file is deleted too.
 */
export async function removeTemporaryCollection(server: QdrantServer, name: string, hasUpload = false): Promise<void> {
  const exists = await hasCollection(server, name)
  if (!exists && !hasUpload) return
  // The API lists snapshots only for an existing collection.
  if (!exists) await createEmptyCollection(server, name)
  const owner = { collection: name }
  for (const snapshot of await listSnapshots(server, owner)) await deleteSnapshot(server, owner, snapshot)
  await deleteCollection(server, name)
}

/** Returns the names from {@link listSnapshotFiles}. */
export const listSnapshots = async (server: QdrantServer, owner: SnapshotOwner): Promise<string[]> =>
  (await listSnapshotFiles(server, owner)).map(({ name }) => name)

/**
 * Lists the snapshots of a collection or shard. The list is empty if their owner was deleted: the API then hides them.
 */
export async function listSnapshotFiles(
  server: QdrantServer,
  { collection: collection_name, shard }: SnapshotOwner,
): Promise<SnapshotFile[]> {
  const action = `the snapshots of ${collection_name}`
  const listing =
    shard === undefined
      ? server.request(action, 'listSnapshots', { collection_name })
      : server.request(action, 'listShardSnapshots', { collection_name, shard_id: shard })
  return (await ignoreNotFound(listing)) ?? []
}

export function createSnapshot(
  server: QdrantServer,
  { collection: collection_name, shard }: SnapshotOwner,
): Promise<SnapshotFile> {
  return shard === undefined
    ? server.request(`a snapshot of ${collection_name}`, 'createSnapshot', { collection_name, wait: true }, SLOW)
    : server.request(
        `a snapshot of shard ${shard} of ${collection_name}`,
        'createShardSnapshot',
        { collection_name, shard_id: shard, wait: true },
        SLOW,
      )
}

/** Deletes a snapshot. Succeeds if it does not exist. */
export async function deleteSnapshot(
  server: QdrantServer,
  { collection, shard }: SnapshotOwner,
  snapshot_name: string,
): Promise<void> {
  const action = `the removal of the snapshot ${snapshot_name}`
  const snapshot = { collection_name: collection, snapshot_name }
  await ignoreNotFound(
    shard === undefined
      ? server.request(action, 'deleteSnapshot', snapshot, SLOW)
      : server.request(action, 'deleteShardSnapshot', { ...snapshot, shard_id: shard }, SLOW),
  )
}
