/** Provisions, stops and starts the nodes of a cluster during a restore in place. */
import { dirname } from 'node:path'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { until, type UntilOptions } from '../../process/wait.ts'
import { requireManifestPart } from '../kit/manifest.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  buildCommand,
  buildNodeCommand,
  callAdminApi,
  existsOnNode,
  fillPlaceholders,
  getShellError,
  listNodes,
  type RaftContext,
  type RaftNode,
  readClusterInfo,
  readMetrics,
  runAdminCommand,
  runLongOnNode,
  runOnNode,
  shellLine,
  siblingPath,
  waitForLeader,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { configPart, getInventoryValue, untarScript } from './artifacts.ts'

const SERVICE_MS = 300_000

async function runServiceCommand(node: RaftNode, action: 'stop' | 'start', signal?: AbortSignal): Promise<void> {
  const [program, ...args] = node.service?.[action] ?? []
  if (program === undefined) throw errors.sourceUnfit(`nodes.${node.name} has no service.${action}`, { object: node.name })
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
    await runLongOnNode(node, shellLine(program, ...args), { signal })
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
  return errors.processTimeout(`${messageOf(error)}: ${detail}`, { object: error.object ?? '', cause: error })
}

const HOOK_MS = 3 * 3_600_000

/**
 * Runs the `provision` hook for missing machines and restores missing configuration directories with the current addresses. Existing
 * configuration is not changed.
 */
export async function provisionNodes(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<void> {
  const { config } = origin
  const { signal, onProgress } = context
  for (const node of listNodes(config)) {
    if (config.provision && ((await getShellError(node, signal)) !== undefined || !(await existsOnNode(node, node.dataDir, signal)))) {
      onProgress({ phase: `provision ${node.name}` })
      const [program = '', ...args] = config.provision.map((word) =>
        fillPlaceholders(word, { node: node.name, addr: node.addr, dataDir: node.dataDir }),
      )
      await run({ program, args }, { signal, timeoutMs: HOOK_MS })
    }
    const why = await getShellError(node, signal)
    if (why !== undefined)
      throw errors.sourceUnreachable(`Cannot read the files of ${node.name}: ${why}`, {
        object: node.name,
        next: `correct nodes.${node.name}.shell; if the machine is gone, let provision create another one`,
      })
    if (!(await existsOnNode(node, node.configDir, signal))) await restoreNodeConfig(origin, context, manifest, source, node)
  }
}

async function restoreNodeConfig(
  origin: RaftContext,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  node: RaftNode,
): Promise<void> {
  const part = configPart(node.name)
  if (!manifest.artifacts.some((artifact) => artifact.part === part))
    throw errors.sourceUnfit(`Cannot start ${node.name}: it has no configuration, and ${manifest.id} has none for it`, {
      object: node.name,
      next: `put its configuration into ${node.configDir}, then start the restore again`,
    })
  onProgress({ phase: `configuration of ${node.name}` })
  const stagingDir = siblingPath(node, `restore-${manifest.id}-config`)
  await runOnNode(node, `${shellLine('rm', '-rf', '--', stagingDir)}; ${shellLine('mkdir', '-p', stagingDir, dirname(node.configDir))}`, {
    signal,
  })
  await source.feed(requireManifestPart(manifest, part), buildNodeCommand(node, `set -e; ${untarScript(stagingDir)}`))
  const edits = addressEdits(origin, manifest)
  if (edits.length > 0)
    await runOnNode(
      node,
      `${shellLine('find', stagingDir, '-type', 'f', '-exec', 'sed', '-i', ...edits.flatMap((edit) => ['-e', edit]))} {} +`,
      {
        signal,
      },
    )
  await runOnNode(node, shellLine('mv', '-T', stagingDir, node.configDir), { signal })
}

/** Returns the old and new address of each node whose address has changed since the backup. */
export function listAddressChanges({ config }: RaftContext, manifest: Manifest): { from: string; to: string }[] {
  return listNodes(config).flatMap(({ name, addr }) => {
    const from = getInventoryValue(manifest, 'members', name)
    return typeof from === 'string' && from !== addr ? [{ from, to: addr }] : []
  })
}

/**
 * Returns `sed` expressions that update the addresses. They substitute placeholders first, because a node may now have another node's old
 * address. Longer addresses are replaced first, because a shorter address may be their prefix.
 */
function addressEdits(origin: RaftContext, manifest: Manifest): string[] {
  const moved = listAddressChanges(origin, manifest).sort((a, b) => b.from.length - a.from.length)
  const literally = (text: string) => text.replaceAll(/[.[\]*^$\\/|]/g, '\\$&')
  return [
    ...moved.map(({ from }, index) => `s|${literally(from)}|@holdfast-${index}@|g`),
    ...moved.map(({ to }, index) => `s|@holdfast-${index}@|${literally(to)}|g`),
  ]
}
