/** Provisions, stops and starts the nodes of a cluster during a restore in place. */
import { dirname } from 'node:path'
import { amendError, errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { run } from '../../util/process/run.ts'
import { until } from '../../util/concurrency/wait.ts'
import { configPart, getInventoryValue, type RaftRestoreJob, unpackPart } from './artifacts.ts'
import {
  buildOfflineCommand,
  type Cluster,
  callAdminApi,
  existsOnNode,
  fillPlaceholders,
  getShellError,
  listNodes,
  type RaftNode,
  readClusterInfo,
  readMetrics,
  requireShell,
  runAdminCommand,
  runLongOnNode,
  runOnNode,
  sh,
  toCommand,
  waitForLeader,
} from './client.ts'

const SERVICE_MS = 300_000
const PROVISION_MS = 3 * 3_600_000

/** Returns the commands that stop and start the node. Throws SOURCE_UNFIT if they are not configured. */
export function requireService({ name, service }: RaftNode) {
  if (service) return service
  throw errors.sourceUnfit(`Cannot restore in place: there is no command to stop and start ${name}`, {
    object: name,
    next: `set nodes.${name}.service.stop and start, like [ssh, ${name}, systemctl, stop, neumann]`,
  })
}

export const controlService = (node: RaftNode, action: 'stop' | 'start') =>
  run(toCommand(requireService(node)[action]), { timeoutMs: SERVICE_MS, signal: node.signal })

/** Stops all nodes and waits until none of them responds. */
export async function stopAllNodes(cluster: Cluster): Promise<void> {
  await Promise.all(listNodes(cluster).map((node) => controlService(node, 'stop')))
  for (const node of listNodes(cluster)) {
    const isDown = async () => (await callAdminApi(node, 'GET', '/metrics')) === undefined
    const label = `${node.name} to stop: its service.stop command finished, but the node still responds at ${node.url}`
    await until(isDown, { timeoutMs: SERVICE_MS, everyMs: 200, label, signal: cluster.signal })
  }
}

/**
 * Starts the node `first`, which holds the restored data, and then the other nodes. Waits until all nodes are healthy
 * and report the same number of Raft log entries.
 */
export async function startCluster(job: RaftRestoreJob, first: RaftNode): Promise<void> {
  const { config, signal, onProgress } = job
  const nodes = listNodes(job)
  const timeoutMs = parseDurationMs(config.startTimeout)
  /**
   * Waits for a condition of the cluster. `findProblem` returns the reason why the condition is not met yet, or
   * undefined once it is met. The timeout error includes the last reason.
   */
  const waitFor = async (label: string, findProblem: () => Promise<string | undefined>) => {
    let problem: string | undefined
    const isReady = async () => {
      problem = await findProblem()
      return problem === undefined
    }
    await until(isReady, { timeoutMs, everyMs: 200, label, signal }).catch((error: unknown) => {
      throw hasErrorCode(error, 'PROCESS_TIMEOUT') && problem
        ? amendError(error, { message: `${error.message}: ${problem}` })
        : error
    })
  }
  const minEntries = Number(getInventoryValue(job.manifest, 'snapshot', 'entries at least') ?? 0)
  const compareEntryCounts = async (compared: RaftNode[]) => {
    const counts = await Promise.all(compared.map(async (node) => (await readMetrics(node))?.totalEntries))
    if (counts.every((count) => count !== undefined && count >= minEntries && count === counts[0])) return undefined
    return compared.map(({ name }, index) => `${name} ${counts[index] ?? 'does not respond'}`).join(', ')
  }

  onProgress({ phase: `start ${first.name}` })
  await controlService(first, 'start')
  await waitFor(`${first.name} to hold at least ${minEntries} entries`, () => compareEntryCounts([first]))
  // If node addresses have changed, bootstrap a new cluster, unless an earlier attempt has already done so.
  if (listAddressChanges(job).length > 0 && (await readClusterInfo(first)).info['initialized'] !== true)
    await runAdminCommand(first, 'init-cluster', '--bootstrap')
  for (const node of nodes.filter(({ name }) => name !== first.name)) {
    onProgress({ phase: `start ${node.name}` })
    await controlService(node, 'start')
  }
  onProgress({ phase: 'wait for replication' })
  await waitForLeader(job, timeoutMs)
  await waitFor('all nodes to hold the same entries', () => compareEntryCounts(nodes))
  await waitFor('the cluster to be healthy', () =>
    runAdminCommand(first, 'cluster-status').then(() => undefined, messageOf),
  )
  for (const node of nodes)
    await runLongOnNode(node, sh`${buildOfflineCommand(config, node.dataDir, 'verify-checksums')}`)
}

/**
 * Prepares the nodes for a restore. Runs the `provision` command, if configured, for each node that is unreachable or
 * has no data directory. If a node has no configuration directory, restores that directory from the backup and updates
 * the node addresses in it.
 */
export async function provisionNodes(job: RaftRestoreJob): Promise<void> {
  const { provision } = job.config
  for (const node of listNodes(job)) {
    const { name, addr, dataDir } = node
    if (provision && ((await getShellError(node)) !== undefined || !(await existsOnNode(node, dataDir)))) {
      job.onProgress({ phase: `provision ${name}` })
      const command = toCommand(provision.map((word) => fillPlaceholders(word, { node: name, addr, dataDir })))
      await run(command, { signal: job.signal, timeoutMs: PROVISION_MS })
    }
    await requireShell(node, '; if the machine is lost, set "provision" to a command that creates a replacement')
    if (!(await existsOnNode(node, node.configDir))) await restoreNodeConfig(job, node)
  }
}

async function restoreNodeConfig(job: RaftRestoreJob, node: RaftNode): Promise<void> {
  const { id, artifacts } = job.manifest
  const part = configPart(node.name)
  if (!artifacts.some((artifact) => artifact.part === part))
    throw errors.sourceUnfit(
      `Cannot start ${node.name}: its configuration is missing from both the node and backup ${id}`,
      {
        object: node.name,
        next: `put its configuration into ${node.configDir}, then start the restore again`,
      },
    )
  job.onProgress({ phase: `configuration of ${node.name}` })
  const stagingDir = `${node.dataDir}.restore-${id}-config`
  await runOnNode(node, sh`rm -rf -- ${stagingDir}; mkdir -p ${dirname(node.configDir)}`)
  await unpackPart(job, node, part, stagingDir)
  const edits = buildAddressEdits(job).flatMap((edit) => ['-e', edit])
  if (edits.length > 0) await runOnNode(node, sh`find ${stagingDir} -type f -exec sed -i ${edits} {} +`)
  await runOnNode(node, sh`mv -T ${stagingDir} ${node.configDir}`)
}

/** Returns the old and new address of each node whose address has changed since the backup. */
function listAddressChanges(job: RaftRestoreJob): { from: string; to: string }[] {
  return listNodes(job).flatMap(({ name, addr }) => {
    const from = getInventoryValue(job.manifest, 'members', name)
    return typeof from === 'string' && from !== addr ? [{ from, to: addr }] : []
  })
}

/**
 * Returns `sed` expressions that update the addresses. The expressions first replace each old address with a
 * placeholder, because a node may now have another node's old address. Longer addresses are replaced first, because a
 * shorter address may be their prefix.
 */
function buildAddressEdits(job: RaftRestoreJob): string[] {
  const changes = listAddressChanges(job).sort((a, b) => b.from.length - a.from.length)
  const escapeForSed = (text: string) => text.replaceAll(/[.[\]*^$\\/|]/g, '\\$&')
  return [
    ...changes.map(({ from }, index) => `s|${escapeForSed(from)}|@holdfast-${index}@|g`),
    ...changes.map(({ to }, index) => `s|@holdfast-${index}@|${escapeForSed(to)}|g`),
  ]
}
