/** Provisions, stops and starts the nodes of a cluster during a restore in place. */
import { parseDurationSeconds } from '../../core/duration.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { until, type UntilOptions } from '../../process/wait.ts'
import type { DriverContext } from '../driver.ts'
import { runAdminCommand, callAdminApi, buildCommand, readClusterInfo, waitForLeader, readMetrics } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { runOnNode, shellLine, type RaftNode, listNodes } from './node.ts'
import { getInventoryValue } from './parts.ts'

const SERVICE_MS = 300_000

async function runServiceCommand(node: RaftNode, action: 'stop' | 'start', signal?: AbortSignal): Promise<void> {
  const [program, ...args] = node.service?.[action] ?? []
  if (program === undefined) throw new HoldfastError('SOURCE_UNFIT', `nodes.${node.name} has no service.${action}`, { object: node.name })
  await run({ program, args }, { timeoutMs: SERVICE_MS, ...(signal && { signal }) })
}

/** Stops all nodes and waits until none of them responds. */
export async function stopAllNodes(config: RaftClusterConfig, signal?: AbortSignal): Promise<void> {
  await Promise.all(listNodes(config).map((node) => runServiceCommand(node, 'stop', signal)))
  for (const node of listNodes(config))
    await until(async () => (await callAdminApi(`${node.url}${config.endpoints.metrics}`, 'GET', signal)) === undefined, {
      timeoutMs: SERVICE_MS,
      everyMs: 200,
      what: `${node.name} to be stopped: its service.stop ended, and it still answers on ${node.url}`,
      ...(signal && { signal }),
    })
}

export const startNode = (node: RaftNode, signal?: AbortSignal): Promise<void> => runServiceCommand(node, 'start', signal)

/** Waits until the first node has loaded the restored data. Then starts the other nodes and waits until all have the same entry count. */
export async function startCluster(
  config: RaftClusterConfig,
  manifest: Manifest,
  { first, bootstrap }: { first: RaftNode; bootstrap: boolean },
  context?: DriverContext,
): Promise<void> {
  const signal = context?.signal
  const waiting = { timeoutMs: parseDurationSeconds(config.startTimeout) * 1000, everyMs: 200, ...(signal && { signal }) }
  const least = Number(getInventoryValue(manifest, 'snapshot', 'entries at least') ?? 0)
  const entries = async (node: RaftNode) => (await readMetrics(config, node, signal))?.totalEntries
  let seen: number | undefined
  await until(
    async () => {
      seen = await entries(first)
      return seen !== undefined && seen >= least
    },
    { ...waiting, what: `${first.name} to hold at least ${least} entries` },
  ).catch((error: unknown) => {
    throw addTimeoutDetail(error, seen === undefined ? `${first.name} does not answer` : `${first.name} holds ${seen}`)
  })
  if (bootstrap) await bootstrapCluster(config, first, waiting)
  for (const node of listNodes(config)) {
    if (node.name === first.name) continue
    context?.onProgress({ phase: `start ${node.name}` })
    await startNode(node, signal)
  }
  context?.onProgress({ phase: 'the nodes sync' })
  await waitForLeader(config, signal, waiting.timeoutMs)
  const counts = new Map<string, number | undefined>()
  await until(
    async () => {
      for (const node of listNodes(config)) counts.set(node.name, await entries(node))
      return [...counts.values()].every((count) => count !== undefined && count >= least && count === counts.get(first.name))
    },
    { ...waiting, what: 'all nodes to hold the same entries' },
  ).catch((error: unknown) => {
    throw addTimeoutDetail(error, [...counts].map(([name, count]) => `${name} ${count ?? 'does not answer'}`).join(', '))
  })
  await requireHealthy(config, first, waiting)
}

/** Runs the engine's own checks: the cluster status and each node's checksums. */
async function requireHealthy(config: RaftClusterConfig, first: RaftNode, waiting: Omit<UntilOptions, 'what'>): Promise<void> {
  const { signal } = waiting
  const status = buildCommand(config, 'status', { addr: first.addr })
  let lastError = ''
  const healthy = async () => {
    try {
      await run(status, { timeoutMs: SERVICE_MS, ...(signal && { signal }) })
      return true
    } catch (error) {
      if (signal?.aborted) throw error
      lastError = messageOf(error)
      return false
    }
  }
  await until(healthy, { ...waiting, what: 'the cluster to be healthy' }).catch((error: unknown) => {
    throw addTimeoutDetail(error, lastError)
  })
  for (const node of listNodes(config)) {
    const { program, args } = buildCommand(config, 'verifyChecksums', { dataDir: node.dataDir })
    await runOnNode(node, shellLine(program, ...args), { signal })
  }
}

/** Bootstraps a new cluster from the first node after member addresses have changed. Does nothing if an earlier attempt already did. */
async function bootstrapCluster(config: RaftClusterConfig, first: RaftNode, { signal }: { signal?: AbortSignal }): Promise<void> {
  const before = (await readClusterInfo(config, first, signal)).info
  if (before.initialized === true) return
  await runAdminCommand(config, 'bootstrap', { addr: first.addr }, signal)
}

function addTimeoutDetail(error: unknown, detail: string): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_TIMEOUT') return error
  return new HoldfastError('PROCESS_TIMEOUT', `${messageOf(error)}: ${detail}`, { object: error.object ?? '', cause: error })
}
