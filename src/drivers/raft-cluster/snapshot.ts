/**
 * Takes a snapshot on the leader and stages it there under the recovery point's ID until it is uploaded.
 *
 * The snapshot is hard-linked if possible, so that the node's own cleanup cannot remove it. A cold backup also copies the store. Later
 * attempts reuse the staged files.
 */
import { createHash } from 'node:crypto'
import { join } from 'node:path'
import { z } from 'zod'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { BackupRequest, SnapshotHandle } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  callAdminApi,
  getFreeBytes,
  getShellError,
  listNodes,
  type RaftContext,
  type RaftMetrics,
  type RaftNode,
  readClusterInfo,
  readMetrics,
  readNodeFile,
  runLongOnNode,
  runOnNode,
  shellLine,
  stagingRoot,
  waitForLeader,
  writeNodeFile,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { diffListings, type ListedNodeFile, listingScript, parseListing } from './artifacts.ts'
import { withWritesPaused, type WritePause, resumeOwnPause } from './pause-writes.ts'

const stageSchema = z.object({
  node: z.string(),
  name: z.string(),
  index: z.number(),
  entriesAtLeast: z.number(),
  entriesAtMost: z.number(),
  at: z.string(),
  cold: z.boolean(),
  pausedSeconds: z.number().optional(),
  pausedByOthers: z.boolean().optional(),
  /** Digest of the file listing. It uses SHA-256, because the nodes usually have no BLAKE3 program. */
  sha256: z.string(),
})
export type StagedSnapshot = z.infer<typeof stageSchema>

export const stagingDirPath = (node: RaftNode, source: string, id: string): string => join(stagingRoot(node, source), id)
export const stagedFilesDir = (stage: string): string => join(stage, 'files')
export const CLUSTER_INFO_FILE = 'cluster-info.json'
const STAGE_RECORD_FILE = 'stage.json'

export async function createStagedSnapshot(
  origin: RaftContext,
  context: DriverContext,
  { id, kind }: BackupRequest,
): Promise<SnapshotHandle> {
  const { config } = origin
  const made = await findStagedSnapshot(origin, id, context.signal)
  if (made) return { node: made.node, at: made.at }
  await resumeOwnPause(origin, context)
  await removeOlderStagedSnapshots(origin, id, context.signal)
  const stage =
    kind === 'full'
      ? await stageColdBackup(origin, context, id)
      : await stageSnapshot(origin, context, id, await takeSnapshot(config, context))
  return { node: stage.node, at: stage.at }
}

/** Searches all reachable nodes for the staged snapshot of a recovery point. */
export async function findStagedSnapshot(origin: RaftContext, id: string, signal: AbortSignal): Promise<StagedSnapshot | undefined> {
  for (const node of listNodes(origin.config)) {
    if ((await getShellError(node, signal)) !== undefined) continue
    const text = await readNodeFile(node, join(stagingDirPath(node, origin.source, id), STAGE_RECORD_FILE), signal)
    if (text !== undefined) return stageSchema.parse(JSON.parse(text))
  }
  return undefined
}

/** Removes a staged snapshot, and its parent directory if that is then empty. Idempotent. */
export async function removeStagedSnapshot(origin: RaftContext, id: string, signal: AbortSignal): Promise<void> {
  await cleanStagingRoots(origin, signal, (folder) => shellLine('rm', '-rf', '--', join(folder, id)))
}

/** Removes snapshots that earlier backups left on nodes that were unreachable. This is safe because a source runs one backup at a time. */
const removeOlderStagedSnapshots = (origin: RaftContext, id: string, signal: AbortSignal): Promise<void> =>
  cleanStagingRoots(
    origin,
    signal,
    (folder) => `${shellLine('find', folder, '-mindepth', '1', '-maxdepth', '1', '!', '-name', id)} -exec rm -rf -- {} +`,
  )

/** Runs a cleanup script on each reachable node. The next backup cleans up the others. */
async function cleanStagingRoots({ config, source }: RaftContext, signal: AbortSignal, script: (folder: string) => string): Promise<void> {
  for (const node of listNodes(config)) {
    if ((await getShellError(node, signal)) !== undefined) continue
    const folder = stagingRoot(node, source)
    await runOnNode(
      node,
      `if [ -d ${shellLine(folder)} ]; then ${script(folder)}; ${shellLine('rmdir', '--', folder)} 2>/dev/null || true; fi`,
      {
        signal,
      },
    )
  }
}

/** Stages a cold backup. Writes are paused only for the snapshot and the local copy, not for the upload. */
async function stageColdBackup(origin: RaftContext, context: DriverContext, id: string): Promise<StagedSnapshot> {
  const { config } = origin
  const { node } = await waitForLeader(config, context.signal)
  await requireSpace(config, node, context.signal)
  return withWritesPaused(origin, context, id, async (pausing) => {
    const taken = await takeSnapshot(config, context)
    const stage = await stageSnapshot(origin, context, id, taken, pausing)
    await requireStillPaused(config, taken.node, context.signal)
    return stage
  })
}

async function requireSpace({ folders }: RaftClusterConfig, node: RaftNode, signal: AbortSignal): Promise<void> {
  const store = join(node.dataDir, folders.store)
  const need = Number((await runOnNode(node, `du -sB1 ${shellLine(store)} | cut -f1`, { signal })).trim())
  const free = await getFreeBytes(node, signal)
  if (free > need) return
  throw errors.spaceShort(`Cannot copy ${store} on ${node.name}: it needs ${need} bytes, and ${free} are free`, {
    object: node.name,
    next: 'free space next to dataDir, set asideDir to another folder on the same file system, or back up with --kind snapshot',
  })
}

async function requireStillPaused(config: RaftClusterConfig, node: RaftNode, signal: AbortSignal): Promise<void> {
  if ((await readMetrics(config, node, signal))?.writesPaused === 1) return
  throw errors.sourceLocked('another program resumed the writes that were paused for this backup', {
    object: node.url,
    next: 'Holdfast tries again; find out who else runs commands.resume',
  })
}

async function stageSnapshot(
  origin: RaftContext,
  context: DriverContext,
  id: string,
  taken: CompletedSnapshot,
  pausing?: WritePause,
): Promise<StagedSnapshot> {
  const { config, source } = origin
  const { node, name, ...facts } = taken
  const { signal } = context
  const folder = stagingDirPath(node, source, id)
  const files = stagedFilesDir(folder)
  const from = join(node.dataDir, config.folders.snapshots, name)
  const to = join(files, 'snapshots')
  context.onProgress({ phase: `keep ${name}` })
  await runLongOnNode(
    node,
    `${shellLine('rm', '-rf', '--', files)}; ${shellLine('mkdir', '-p', to)}; ${copyCommand('-al', from, to)} 2>/dev/null || ${copyCommand('-a', from, to)}`,
    { signal },
  )
  if (pausing) await copyStore(node, join(node.dataDir, config.folders.store), join(files, 'store'), signal)
  const listed = await listStagedFiles(node, folder, signal)
  await writeNodeFile(node, join(folder, CLUSTER_INFO_FILE), (await readClusterInfo(config, node, signal)).text, signal)
  const stage: StagedSnapshot = {
    node: node.name,
    name,
    ...facts,
    cold: pausing !== undefined,
    ...(pausing && { pausedSeconds: (performance.now() - pausing.since) / 1000, pausedByOthers: pausing.byOthers }),
    sha256: digestListing(listed),
  }
  // Write the record last, so that only a complete staging directory is reused.
  await writeNodeFile(node, join(folder, STAGE_RECORD_FILE), JSON.stringify(stage), signal)
  return stage
}

const copyCommand = (how: string, from: string, to: string): string => shellLine('cp', how, '--', from, to)

const MAX_COPY_ATTEMPTS = 3

/**
 * Copies the store and compares the copy. Retries on a difference, because a leader change writes an entry even while writes are paused.
 */
async function copyStore(node: RaftNode, from: string, to: string, signal: AbortSignal): Promise<void> {
  let wrong: string[] = []
  for (let count = 0; count < MAX_COPY_ATTEMPTS; count += 1) {
    await runLongOnNode(node, `${shellLine('rm', '-rf', '--', to)}; ${shellLine('cp', '-a', '--reflink=auto', '--', from, to)}`, { signal })
    const [original, copied] = [await listNodeFiles(node, from, signal), await listNodeFiles(node, to, signal)]
    wrong = diffListings(original, copied)
    if (wrong.length === 0) return
  }
  throw errors.sourceLocked(`Cannot copy ${from} on ${node.name}: it changes although writes are paused: ${wrong[0]}`, {
    object: node.name,
    next: 'find out what writes there, or back up with --kind snapshot',
  })
}

export const listNodeFiles = async (node: RaftNode, folder: string, signal: AbortSignal): Promise<ListedNodeFile[]> =>
  parseListing(await runLongOnNode(node, listingScript(folder), { signal }))

export const listStagedFiles = (node: RaftNode, folder: string, signal: AbortSignal): Promise<ListedNodeFile[]> =>
  listNodeFiles(node, stagedFilesDir(folder), signal)

/** Returns the SHA-256 of a listing's names, sizes and checksums. */
export const digestListing = (listed: readonly ListedNodeFile[]): string =>
  createHash('sha256')
    .update(JSON.stringify(listed.map(({ name, bytes, sha256 }) => [name, bytes, sha256])))
    .digest('hex')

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
async function takeSnapshot(config: RaftClusterConfig, context: DriverContext): Promise<CompletedSnapshot> {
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
    throw errors.processTimeout(`${error.message}; last state: ${why}`, { object: error.object ?? '', cause: error })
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
    throw errors.sourceUnfit(`Cannot take a snapshot on ${node.name}: HTTP ${reply.status}: ${reply.text.trim().slice(0, 500)}`, {
      object: node.url,
      next: `correct what the message names; to try it by hand: curl -X ${method} ${node.url}${path}`,
    })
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
  throw errors.sourceUnfit(`the leader ${leader} is not among the nodes of the source: ${known.join(', ')}`, {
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
      throw errors.processFailed(`the snapshot on ${node.name} failed`, {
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
  throw errors.sourceUnfit(`${node.name} has no snapshot in ${folder}`, {
    object: folder,
    next: 'correct dataDir of the node, or folders.snapshots of the source',
  })
}
