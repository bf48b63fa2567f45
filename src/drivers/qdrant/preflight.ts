/** Read-only checks that a Qdrant backup can succeed. */
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  type CollectionAlias,
  listUserAliases,
  type CollectionInfo,
  collectionInfo,
  collectionNames,
  selectCollections,
  getShardInfo,
  getServerVersion,
} from './collections.ts'
import { type QdrantContext, type QdrantNodes, type QdrantServer, withNodes } from './client.ts'

type PreflightCheck = PreflightResult['checks'][number]

export async function preflight(work: QdrantContext, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  return withNodes(work, context.signal, async (nodes) => {
    const [first] = nodes
    const version = await getServerVersion(first)
    const all = await collectionNames(first)
    const aliases = await listUserAliases(first)
    const names = selectCollections(work.config, all, aliases)
    const infos: { name: string; info: CollectionInfo }[] = []
    for (const name of names) infos.push({ name, info: await collectionInfo(first, name) })
    const checks = [
      await checkNodes(nodes, names),
      ...(await checkNodeVersions(nodes, version)),
      checkNamedCollections(work, all, aliases),
      checkStatus(infos),
      await checkShards(nodes, names),
      checkKeyEncryption(work, nodes),
    ]
    return {
      versions: { qdrant: version },
      estimateBytes: infos.reduce((sum, { info }) => sum + estimateCollectionBytes(info), 0),
      checks: checks.filter((check): check is PreflightCheck => check !== undefined),
    }
  })
}

/** Checks that the source lists every cluster node exactly once. Two addresses may lead to the same node. */
async function checkNodes(nodes: QdrantNodes, names: readonly string[]): Promise<PreflightCheck> {
  const cluster = await nodes[0].ask('its cluster', (api, init) => api.clusterStatus({}, init))
  const members = cluster.status === 'enabled' ? Object.keys(cluster.peers).length : nodes.length
  const [name] = names
  const peers = new Set(name === undefined ? nodes.map(({ url }) => url) : await Promise.all(nodes.map((node) => getPeerId(node, name))))
  const ok = peers.size === nodes.length && members === nodes.length
  return {
    name: 'nodes',
    ok,
    required: true,
    detail: ok
      ? `${nodes.length} of ${members}`
      : `the source has ${nodes.length} addresses, for ${peers.size} of the ${members} nodes of the cluster`,
    next: 'add all nodes of the cluster to nodes, each with its own address',
  }
}

const getPeerId = async (node: QdrantServer, name: string): Promise<string> => String((await getShardInfo(node, name)).peer_id)

async function checkNodeVersions(nodes: readonly QdrantServer[], version: string): Promise<PreflightCheck[]> {
  const others = await Promise.all(nodes.slice(1).map(async (node) => ({ url: node.url, version: await getServerVersion(node) })))
  const different = others.filter((other) => other.version !== version)
  if (others.length === 0) return []
  return [
    {
      name: 'versions',
      ok: different.length === 0,
      required: false,
      detail:
        different.length === 0 ? version : `${version}, but ${different.map((other) => `${other.url} is ${other.version}`).join(', ')}`,
      next: 'finish the upgrade of the cluster: snapshots need the same version',
    },
  ]
}

function checkNamedCollections({ config }: QdrantContext, all: readonly string[], aliases: readonly CollectionAlias[]): PreflightCheck {
  const known = [...all, ...aliases.map(({ alias_name }) => alias_name)]
  const missing = config.collections.include.filter((name) => !name.includes('*') && !known.includes(name))
  const names = selectCollections(config, all, aliases)
  const ok = missing.length === 0 && names.length > 0
  return {
    name: 'collections',
    ok,
    // An empty server can be backed up, but explicitly named collections must exist.
    required: missing.length > 0,
    detail: missing.length > 0 ? `there is no collection ${missing.join(', ')}` : `${names.length} of ${all.length} collections`,
    next: 'correct collections of the source',
  }
}

function checkStatus(infos: readonly { name: string; info: CollectionInfo }[]): PreflightCheck {
  const red = infos.filter(({ info }) => info.status === 'red').map(({ name }) => name)
  return {
    name: 'status',
    ok: red.length === 0,
    required: true,
    detail: red.length === 0 ? 'no collection is red' : `Qdrant reports the state red for ${red.join(', ')}`,
    next: 'check optimizer_status of the collection, and the log of the server',
  }
}

/** Checks that all shards are active, because a snapshot of a dead replica is not worth restoring. */
async function checkShards(nodes: readonly QdrantServer[], names: readonly string[]): Promise<PreflightCheck> {
  const broken: string[] = []
  for (const node of nodes)
    for (const name of names) {
      const { local_shards } = await getShardInfo(node, name)
      const others = local_shards.filter(({ state }) => state !== 'Active')
      broken.push(...others.map(({ shard_id, state }) => `shard ${shard_id} of ${name} on ${node.url} is ${state}`))
    }
  return {
    name: 'shards',
    ok: broken.length === 0,
    required: true,
    detail: broken.length === 0 ? 'all are active' : broken.join('; '),
    next: 'wait until the cluster has recovered them',
  }
}

function checkKeyEncryption({ config }: QdrantContext, nodes: readonly QdrantServer[]): PreflightCheck | undefined {
  const open = nodes.filter(({ url }) => url.startsWith('http:') && !/^(127\.|localhost$|\[::1\])/.test(new URL(url).hostname))
  if (config.apiKey === undefined || open.length === 0) return undefined
  return {
    name: 'encryption',
    ok: false,
    required: false,
    report: 'note',
    detail: `the API key is sent unencrypted to ${open.map(({ url }) => url).join(', ')}`,
    next: 'enable TLS on the server, and use its https address',
  }
}

/** Estimates a collection's size in bytes, which Qdrant does not report: 4 bytes per vector dimension and 512 per payload. */
function estimateCollectionBytes({ points_count, config }: CollectionInfo): number {
  const { vectors } = config.params
  const sizes = vectors && 'size' in vectors ? [vectors] : Object.values(vectors ?? {})
  const floats = sizes.reduce((sum, vector) => sum + Number((vector as { size?: number } | undefined)?.size ?? 0), 0)
  return Math.max(1, points_count ?? 0) * (floats * 4 + 512)
}
