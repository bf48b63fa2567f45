/** A snapshot by the admin API of the leader, awaited by its metrics; a leader that goes meanwhile is followed by the next one. */
import { parseDurationSeconds } from '../../core/duration.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { DriverContext } from '../driver.ts'
import { callAdminApi, waitForLeader, type RaftMetrics, readMetrics } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { runOnNode, shellLine, type RaftNode, listNodes } from './node.ts'

export interface CompletedSnapshot {
  node: RaftNode
  /** Name of the file or directory in the node's snapshot directory. */
  name: string
  index: number
  /** Entry count before the request. The snapshot holds between this count and `entriesAtMost`, the count after completion. */
  entriesAtLeast: number
  entriesAtMost: number
  at: string
}

/** Signals that the snapshot must be requested again, for example because the leader changed or is unreachable. */
class RetrySnapshotError extends Error {}

/** Requests a snapshot from the leader and waits until its metrics report completion. Retries on the new leader after a leader change. */
export async function takeSnapshot(config: RaftClusterConfig, context: DriverContext): Promise<CompletedSnapshot> {
  const timeoutMs = parseDurationSeconds(config.snapshotTimeout) * 1000
  const { signal } = context
  let why = ''
  const taken = async () => {
    try {
      return await requestSnapshot(config, context)
    } catch (error) {
      if (!(error instanceof RetrySnapshotError)) throw error
      why = messageOf(error)
      return undefined
    }
  }
  return until(taken, { timeoutMs, everyMs: 200, what: 'a snapshot on the leader', signal }).catch((error: unknown) => {
    if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_TIMEOUT' || why === '') throw error
    throw new HoldfastError('PROCESS_TIMEOUT', `${error.message}; last state: ${why}`, { object: error.object ?? '', cause: error })
  })
}

async function requestSnapshot(config: RaftClusterConfig, context: DriverContext): Promise<CompletedSnapshot> {
  const { signal } = context
  const { node, metrics: before } = await waitForLeader(config, signal)
  context.onProgress({ phase: `snapshot on ${node.name}` })
  const [method = '', path = ''] = config.endpoints.snapshot.split(' ')
  const reply = await callAdminApi(`${node.url}${path}`, method, signal)
  if (!reply) throw new RetrySnapshotError(`${node.name} did not answer`)
  if (reply.leader !== undefined || reply.status === 503) {
    requireConfiguredLeader(config, reply.leader)
    throw new RetrySnapshotError(`${node.name} does not lead any more`)
  }
  // A snapshot that is already running may lack recent entries, so request a new one after it.
  if (reply.status === 409 && (await readMetrics(config, node, signal))?.snapshotInProgress === 1)
    throw new RetrySnapshotError('another snapshot was under way')
  if (!reply.ok)
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot take a snapshot on ${node.name}: HTTP ${reply.status}: ${reply.text.trim().slice(0, 500)}`,
      {
        object: node.url,
        next: `correct what the message names; to try it by hand: curl -X ${method} ${node.url}${path}`,
      },
    )
  const reported = parseSnapshotResponse(reply.text)
  const wanted = Math.max(reported.index ?? 0, before.appliedIndex)
  const after = await waitForSnapshot(config, context, { node, before, wanted })
  const name = reported.name ?? (await findNewestSnapshot(node, config, signal))
  const at = new Date().toISOString()
  return { node, name, index: after.snapshotIndex, entriesAtLeast: before.totalEntries, entriesAtMost: after.totalEntries, at }
}

/** Fails immediately if the node redirects to a leader that is not configured, because a retry would not help. */
function requireConfiguredLeader(config: RaftClusterConfig, leader: string | undefined): void {
  const known = listNodes(config).map(({ addr }) => addr)
  if (leader === undefined || known.includes(leader)) return
  throw new HoldfastError('SOURCE_UNFIT', `the leader ${leader} is not among the nodes of the source: ${known.join(', ')}`, {
    object: leader,
    next: 'add it to nodes, with the address that the cluster uses for it',
  })
}

interface PendingSnapshot {
  node: RaftNode
  before: RaftMetrics
  wanted: number
}
/** How long to wait for a requested snapshot to start before requesting it again. */
const SNAPSHOT_START_MS = 10_000

async function waitForSnapshot(
  config: RaftClusterConfig,
  { signal, onProgress }: DriverContext,
  { node, before, wanted }: PendingSnapshot,
): Promise<RaftMetrics> {
  const requestedAt = performance.now()
  const poll = async () => {
    onProgress({ phase: `snapshot on ${node.name}` })
    const now = await readMetrics(config, node, signal)
    if (!now) throw new RetrySnapshotError(`${node.name} went away while it took a snapshot`)
    if (now.snapshotFailures > before.snapshotFailures)
      throw new HoldfastError('PROCESS_FAILED', `the snapshot on ${node.name} failed`, {
        object: node.url,
        next: `read the log of ${node.name}; its disk may be full`,
      })
    if (now.snapshotInProgress === 1) return undefined
    if (now.snapshotIndex >= wanted) return now
    if (now.isLeader !== 1) throw new RetrySnapshotError(`${node.name} does not lead any more`)
    if (performance.now() - requestedAt > SNAPSHOT_START_MS)
      throw new RetrySnapshotError(`no snapshot of entry ${wanted} came to be on ${node.name}`)
    return undefined
  }
  const timeoutMs = parseDurationSeconds(config.snapshotTimeout) * 1000
  return until(poll, { timeoutMs, everyMs: 200, what: `the snapshot on ${node.name}`, signal })
}

/** Extracts the snapshot's name and index from the response, if present. Without a name, the caller uses the newest snapshot. */
function parseSnapshotResponse(text: string): { name?: string; index?: number } {
  try {
    const { name, index } = JSON.parse(text) as { name?: unknown; index?: unknown }
    return {
      ...(typeof name === 'string' && /^[\w.-]+$/.test(name) && { name }),
      ...(typeof index === 'number' && { index }),
    }
  } catch {
    return {}
  }
}

async function findNewestSnapshot(node: RaftNode, { folders }: RaftClusterConfig, signal: AbortSignal): Promise<string> {
  const folder = `${node.dataDir}/${folders.snapshots}`
  const name = (await runOnNode(node, `${shellLine('ls', '-t', folder)} | head -n 1`, { signal })).trim()
  if (name !== '') return name
  throw new HoldfastError('SOURCE_UNFIT', `${node.name} has no snapshot in ${folder}`, {
    object: folder,
    next: 'correct dataDir of the node, or folders.snapshots of the source',
  })
}
