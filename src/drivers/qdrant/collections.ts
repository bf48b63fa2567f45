/** Qdrant API calls for collections, aliases and snapshots, and the selection of a source's collections. */
import type { Schemas } from '@qdrant/js-client-rest'
import type { QdrantSourceConfig } from './config.ts'
import { isStatus, type QdrantServer } from './client.ts'

export type CollectionInfo = Schemas['CollectionInfo']
export type SnapshotDescription = Schemas['SnapshotDescription']
export interface CollectionAlias {
  alias_name: string
  collection_name: string
}

/** Name prefix of Holdfast's temporary collections and aliases. They are never backed up. */
export const INTERNAL_PREFIX = 'holdfast_'

const globToRegExp = (pattern: string): RegExp =>
  new RegExp(`^${pattern.replace(/[.+?^${}()|[\]\\]/g, '\\$&').replaceAll('*', '.*')}$`, 's')

/** Returns the collections that the source selects. A pattern matches a collection's name or any of its current aliases. */
export function selectCollections(
  { collections }: Pick<QdrantSourceConfig, 'collections'>,
  names: readonly string[],
  aliases: readonly CollectionAlias[],
): string[] {
  const matches = (patterns: readonly string[], calls: readonly string[]) =>
    patterns.some((one) => calls.some((call) => globToRegExp(one).test(call)))
  return names.filter((name) => {
    const knownNames = [name, ...aliases.filter(({ collection_name }) => collection_name === name).map(({ alias_name }) => alias_name)]
    return !name.startsWith(INTERNAL_PREFIX) && matches(collections.include, knownNames) && !matches(collections.exclude, knownNames)
  })
}

export async function getServerVersion(server: QdrantServer): Promise<string> {
  const { version } = await server.ask('its version', async (api, init) => ({ data: { result: (await api.root({}, init)).data } }))
  return version
}

export async function collectionNames(server: QdrantServer): Promise<string[]> {
  const { collections } = await server.ask('its collections', (api, init) => api.getCollections({}, init))
  return collections.map(({ name }) => name).sort()
}

/** Lists all aliases except Holdfast's temporary ones. */
export async function listUserAliases(server: QdrantServer): Promise<CollectionAlias[]> {
  return (await listAllAliases(server)).filter(({ alias_name }) => !alias_name.startsWith(INTERNAL_PREFIX))
}

export async function listAllAliases(server: QdrantServer): Promise<CollectionAlias[]> {
  const { aliases } = await server.ask('its aliases', (api, init) => api.getCollectionsAliases({}, init))
  return aliases
    .map(({ alias_name, collection_name }) => ({ alias_name, collection_name }))
    .sort((a, b) => (a.alias_name < b.alias_name ? -1 : 1))
}

/** Returns the collection's info, or undefined if it does not exist. Does not resolve aliases. */
export async function findCollection(server: QdrantServer, collection_name: string): Promise<CollectionInfo | undefined> {
  if (!(await collectionNames(server)).includes(collection_name)) return undefined
  return ignoreNotFound(collectionInfo(server, collection_name))
}

export const collectionInfo = (server: QdrantServer, collection_name: string): Promise<CollectionInfo> =>
  server.ask(`the collection ${collection_name}`, (api, init) => api.getCollection({ collection_name }, init))

export async function exactCount(server: QdrantServer, collection_name: string, filter?: Record<string, unknown>): Promise<number> {
  const { count } = await server.ask(
    `the points of ${collection_name}`,
    (api, init) => api.countPoints({ collection_name, exact: true, ...(filter && { filter }) }, init),
    { timeout: 'snapshot' },
  )
  return count
}

/** Returns the node's peer ID and its shards of the collection. */
export const getShardInfo = (server: QdrantServer, collection_name: string): Promise<Schemas['CollectionClusterInfo']> =>
  server.ask(`the shards of ${collection_name}`, (api, init) => api.collectionClusterInfo({ collection_name }, init))

/** Deletes a collection. Succeeds if it does not exist. */
export async function deleteCollection(server: QdrantServer, collection_name: string): Promise<void> {
  await server.ask(`the removal of ${collection_name}`, (api, init) => api.deleteCollection({ collection_name }, init), {
    timeout: 'snapshot',
  })
}

/** Lists a collection's snapshots. Returns an empty list for a deleted collection, whose snapshots the API cannot reach. */
export async function listSnapshots(server: QdrantServer, collection_name: string): Promise<SnapshotDescription[]> {
  const found = await ignoreNotFound(
    server.ask(`the snapshots of ${collection_name}`, (api, init) => api.listSnapshots({ collection_name }, init)),
  )
  return found ?? []
}

/** Deletes a snapshot. Succeeds if it does not exist. */
export async function deleteSnapshot(server: QdrantServer, collection_name: string, snapshot_name: string): Promise<void> {
  await ignoreNotFound(
    server.ask(
      `the removal of the snapshot ${snapshot_name}`,
      (api, init) => api.deleteSnapshot({ collection_name, snapshot_name }, init),
      { timeout: 'snapshot' },
    ),
  )
}

export async function changeAliases(server: QdrantServer, actions: Schemas['AliasOperations'][]): Promise<void> {
  if (actions.length > 0) await server.ask('the change of aliases', (api, init) => api.updateAliases({ actions }, init))
}

export async function ignoreNotFound<T>(request: Promise<T>): Promise<T | undefined> {
  return request.catch((error: unknown) => {
    if (isStatus(error, 404)) return undefined
    throw error
  })
}
