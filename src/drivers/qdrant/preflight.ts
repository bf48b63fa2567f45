/** Read-only checks that a Qdrant backup can succeed. */
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { adviceCheck, noteCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { isUnencryptedRemoteUrl } from '../../util/network/http.ts'
import { openNodes, type QdrantJob, type QdrantNodes } from './client.ts'
import { type CollectionSettings, getCollectionInfo, getServerVersion, listSourceCollections } from './collections.ts'
import { getDenseVectors } from './settings.ts'
import { getCluster, getShardLayout, listInactiveReplicas } from './shards.ts'

export async function preflight(job: QdrantJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  const { config } = job
  const nodes = await openNodes(job)
  const [first] = nodes
  const version = await getServerVersion(first)
  const { all, aliases, selected } = await listSourceCollections(config, first)
  let estimateBytes = 0
  const red: string[] = []
  for (const name of selected) {
    const info = await getCollectionInfo(first, name)
    estimateBytes += Math.max(1, info.points_count ?? 0) * estimatePointBytes(info)
    if (info.status === 'red') red.push(name)
  }
  // An empty server can be backed up, but explicitly named collections must exist.
  const knownNames = [...all, ...aliases.map(({ alias_name }) => alias_name)]
  const missing = config.collections.include.filter((name) => !name.includes('*') && !knownNames.includes(name))
  const next = 'correct the collections setting of the source'
  const checks = [
    await checkNodes(nodes, selected[0]),
    ...(nodes.length > 1 ? [await checkNodeVersions(nodes, version)] : []),
    missing.length > 0
      ? requiredCheck('collections', false, `there is no collection ${missing.join(', ')}`, next)
      : warningCheck('collections', selected.length > 0, `${selected.length} of ${all.length} collections`, next),
    requiredCheck(
      'status',
      red.length === 0,
      red.length === 0 ? 'no collection is red' : `Qdrant reports the state red for ${red.join(', ')}`,
      'check optimizer_status of the collection, and the log of the server',
    ),
    ...(await checkShards(nodes, selected)),
  ]
  const copies = all.filter((name) => /^holdfast_(scratch|staging)_/.test(name))
  if (copies.length > 0) {
    const detail = `the live server holds ${copies.length} temporary collections of restores, such as ${copies[0]}`
    checks.push(
      adviceCheck('copies', false, detail, 'delete those that belong to no running restore and no kept instance'),
    )
  }
  const unencrypted = nodes.map(({ url }) => url).filter(isUnencryptedRemoteUrl)
  if (config.apiKey !== undefined && unencrypted.length > 0) {
    const detail = `the API key is sent unencrypted to ${unencrypted.join(', ')}`
    checks.push(noteCheck('encryption', false, detail, 'enable TLS on the server, and use its https address'))
  }
  return { versions: { qdrant: version }, estimateBytes, checks }
}

/** Checks that the source lists every cluster node exactly once. Two addresses may lead to the same node. */
async function checkNodes(nodes: QdrantNodes, collection: string | undefined): Promise<SourcePreflightCheck> {
  const members = (await getCluster(nodes[0]))?.peers.length ?? 1
  const ids = nodes.map(async (node) =>
    collection === undefined ? node.url : (await getShardLayout(node, collection)).peer,
  )
  const peers = new Set(await Promise.all(ids)).size
  const ok = peers === nodes.length && members === nodes.length
  const detail = ok
    ? `${peers} of ${members}`
    : `the source has ${nodes.length} addresses, for ${peers} of the ${members} nodes of the cluster`
  return requiredCheck('nodes', ok, detail, 'add all nodes of the cluster to nodes, each with its own address')
}

async function checkNodeVersions([, ...others]: QdrantNodes, version: string): Promise<SourcePreflightCheck> {
  const versions = await Promise.all(others.map(getServerVersion))
  const different = others.flatMap(({ url }, index) =>
    versions[index] === version ? [] : `${url} is ${versions[index]}`,
  )
  const detail = different.length === 0 ? version : `${version}, but ${different.join(', ')}`
  return warningCheck(
    'versions',
    different.length === 0,
    detail,
    'finish the upgrade of the cluster: snapshots need the same version',
  )
}

/**
 * Checks that each shard has an active replica to back up. Other replicas may be inactive, as they are after the
 * restart of a node.
 */
async function checkShards([first]: QdrantNodes, collections: readonly string[]): Promise<SourcePreflightCheck[]> {
  const unavailable: string[] = []
  const inactive: string[] = []
  for (const name of collections)
    for (const shard of (await getShardLayout(first, name)).shards)
      (Object.values(shard.replicas).includes('Active') ? inactive : unavailable).push(
        ...listInactiveReplicas(name, [shard]),
      )
  const next = 'wait until the replicas are active'
  return [
    requiredCheck('shards', unavailable.length === 0, unavailable.join('; ') || 'each has an active replica', next),
    ...(inactive.length > 0 ? [noteCheck('replicas', false, inactive.join('; '), next)] : []),
  ]
}

/**
 * Estimates the size of one point in bytes, as 4 bytes per vector dimension plus 512 for the payload. Qdrant does not
 * report sizes.
 */
function estimatePointBytes({ config }: CollectionSettings): number {
  const floats = Object.values(getDenseVectors(config.params)).reduce((sum, { size }) => sum + size, 0)
  return floats * 4 + 512
}
