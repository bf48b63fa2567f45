/**
 * Takes a snapshot on the Raft leader, and keeps it in a staging directory on that node until it is uploaded.
 *
 * The staging directory is named after the recovery point's ID, so that a retry can reuse it. The snapshot is
 * hard-linked if possible and copied otherwise, so that the node's own cleanup cannot remove it. A cold backup also
 * copies the store.
 */
import { join } from 'node:path'
import { amendError, errors, hasErrorCode } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { parseJsonObject } from '../../util/network/http.ts'
import { until } from '../../util/concurrency/wait.ts'
import type { BackupRequest, SnapshotHandle } from '../../driver-kit/job.ts'
import { diffListings, digestFiles, listNodeFiles, SNAPSHOTS_DIR } from './artifacts.ts'
import {
  callAdminApi,
  listNodes,
  listReachableNodes,
  type RaftJob,
  type RaftMetrics,
  type RaftNode,
  readClusterInfo,
  readMetrics,
  readNodeFile,
  requireNodeSpace,
  runLongOnNode,
  runOnNode,
  sh,
  stagingRoot,
  waitForLeader,
  writeNodeFile,
} from './client.ts'
import { resumeOwnPause, type WritePause, withWritesPaused } from './pause-writes.ts'

interface CompletedSnapshot {
  /** Name of the snapshot, which is a file or directory in the node's `raft/snapshots` directory. */
  name: string
  index: number
  /**
   * A lower bound for the number of log entries in the snapshot: the cluster's count just before the snapshot was
   * requested. The exact number is unknown, because writes may continue during the snapshot.
   */
  entriesAtLeast: number
  entriesAtMost: number
  at: string
}

/**
 * Metadata of a snapshot that is staged on a node and ready for upload. It is written only after all files are staged.
 */
interface StagedSnapshot extends CompletedSnapshot {
  node: string
  /** The raw output of the admin command `cluster-info`, which lists the cluster's members. */
  clusterInfo: string
  /**
   * How long the cluster's writes were paused. `byOthers` is true if they were already paused when the backup began.
   * Set only for a cold backup, which pauses writes to copy the node's data files.
   */
  pause?: { seconds: number; byOthers: boolean }
  /** Combined SHA-256 digest of the names and contents of the staged files. */
  sha256: string
}

export const stagedFilesDir = (node: RaftNode, source: string, id: string): string =>
  join(stagingRoot(node, source), id, 'files')
const recordPath = (node: RaftNode, source: string, id: string): string =>
  join(stagingRoot(node, source), id, 'stage.json')

export async function createStagedSnapshot(job: RaftJob, { id, kind }: BackupRequest): Promise<SnapshotHandle> {
  let staged = await findStagedSnapshot(job, id)
  if (!staged) {
    await resumeOwnPause(job)
    // Remove staged snapshots that earlier backups left on nodes that were unreachable then. This is safe, because a
    // source runs one backup at a time.
    await removeStagingDirs(job, ['!', '-name', id])
    staged = kind === 'full' ? await stageColdBackup(job, id) : await stageSnapshot(job, id)
  }
  return { node: staged.node, at: staged.at }
}

/** Searches all reachable nodes for the staged snapshot of a recovery point. */
export async function findStagedSnapshot(job: RaftJob, id: string): Promise<StagedSnapshot | undefined> {
  for (const node of await listReachableNodes(job)) {
    const text = await readNodeFile(node, recordPath(node, job.source, id))
    if (text !== undefined) return JSON.parse(text) as StagedSnapshot
  }
  return undefined
}

/**
 * Removes a recovery point's staged snapshot from the nodes, and resumes writes if a killed attempt left them paused.
 * Idempotent.
 */
export async function removeStagedSnapshot(job: RaftJob, id: string): Promise<void> {
  await resumeOwnPause(job, id)
  await removeStagingDirs(job, ['-name', id])
}

/**
 * Removes staging directories on all reachable nodes, and their parent directory if it is then empty. `findTest` holds
 * the `find` arguments that select the directories.
 */
async function removeStagingDirs(job: RaftJob, findTest: string[]): Promise<void> {
  for (const node of await listReachableNodes(job)) {
    const root = stagingRoot(node, job.source)
    await runOnNode(
      node,
      sh`[ -d ${root} ] || exit 0`,
      sh`find ${root} -mindepth 1 -maxdepth 1 ${findTest} -exec rm -rf -- {} +`,
      sh`rmdir -- ${root} 2>/dev/null || true`,
    )
  }
}

/**
 * Prepares a cold backup: pauses writes, takes a snapshot, and copies the store to a staging directory on the node.
 * Writes resume before the upload starts.
 */
async function stageColdBackup(job: RaftJob, id: string): Promise<StagedSnapshot> {
  const { node } = await waitForLeader(job)
  const bytes = Number(await runOnNode(node, sh`du -sB1 ${node.dataDir}/store | cut -f1`))
  await requireNodeSpace(
    node,
    bytes,
    'copy the store',
    'free up disk space on the node, or back up with --kind snapshot',
  )
  return withWritesPaused(job, id, (pause) => stageSnapshot(job, id, pause))
}

async function stageSnapshot(job: RaftJob, id: string, pause?: WritePause): Promise<StagedSnapshot> {
  const { node, ...snapshot } = await takeSnapshot(job)
  const folder = stagedFilesDir(node, job.source, id)
  const from = join(node.dataDir, SNAPSHOTS_DIR, snapshot.name)
  const to = join(folder, 'snapshots')
  job.onProgress({ phase: `stage ${snapshot.name}` })
  await runLongOnNode(
    node,
    sh`rm -rf -- ${folder}; mkdir -p ${to}; cp -al -- ${from} ${to} 2>/dev/null || cp -a -- ${from} ${to}`,
  )
  if (pause) await copyStore(node, join(folder, 'store'))
  const staged: StagedSnapshot = {
    ...snapshot,
    node: node.name,
    sha256: digestFiles(await listNodeFiles(node, folder)),
    clusterInfo: (await readClusterInfo(node)).text,
    pause: pause && { seconds: Math.round(performance.now() - pause.since) / 1000, byOthers: pause.byOthers },
  }
  if (pause && (await readMetrics(node))?.writesPaused !== 1)
    throw errors.sourceLocked('another program resumed the writes that were paused for this backup', {
      object: node.url,
      next: 'Holdfast will retry; find out which program runs resume-writes',
    })
  // Write the record last, so that only a complete and consistent staging directory is reused.
  await writeNodeFile(node, recordPath(node, job.source, id), JSON.stringify(staged))
  return staged
}

const MAX_COPY_ATTEMPTS = 3

/**
 * Copies a node's `store` directory and compares the copy with the original. Retries if they differ, because a leader
 * change writes an entry even while writes are paused.
 */
async function copyStore(node: RaftNode, to: string): Promise<void> {
  const from = join(node.dataDir, 'store')
  let differences: string[] = []
  for (let attempt = 0; attempt < MAX_COPY_ATTEMPTS; attempt += 1) {
    await runLongOnNode(node, sh`rm -rf -- ${to}; cp -a --reflink=auto -- ${from} ${to}`)
    differences = diffListings(await listNodeFiles(node, from), await listNodeFiles(node, to))
    if (differences.length === 0) return
  }
  throw errors.sourceLocked(
    `Cannot copy ${from} on ${node.name}: it changes although writes are paused: ${differences[0]}`,
    {
      object: node.name,
      next: 'find the process that writes to this directory, or back up with --kind snapshot',
    },
  )
}

/** Signals that the snapshot must be requested again, for example because the leader changed or is unreachable. */
class RetrySnapshotError extends Error {}

const pollSnapshot = <T>({ config, signal }: RaftJob, label: string, check: () => Promise<T | undefined>) =>
  until(check, { timeoutMs: parseDurationMs(config.snapshotTimeout), everyMs: 200, label, signal })

/**
 * Requests a snapshot from the leader and waits until its metrics report completion. Retries on the new leader after a
 * leader change.
 */
async function takeSnapshot(job: RaftJob) {
  let lastState = ''
  const attempt = () =>
    requestSnapshot(job).catch((error: unknown) => {
      if (!(error instanceof RetrySnapshotError)) throw error
      lastState = error.message
      return undefined
    })
  return pollSnapshot(job, 'a snapshot on the leader', attempt).catch((error: unknown) => {
    if (!hasErrorCode(error, 'PROCESS_TIMEOUT') || lastState === '') throw error
    throw amendError(error, { message: `${error.message}; last state: ${lastState}` })
  })
}

async function requestSnapshot(job: RaftJob): Promise<CompletedSnapshot & { node: RaftNode }> {
  const { node, metrics: before } = await waitForLeader(job)
  job.onProgress({ phase: `snapshot on ${node.name}` })
  const response = await callAdminApi(node, 'POST', '/admin/snapshot')
  if (!response) throw new RetrySnapshotError(`${node.name} did not respond`)
  const { location } = response.headers
  if (location) requireConfiguredLeader(job, new URL(String(location), node.url).host)
  if (location || response.status === 503) throw new RetrySnapshotError(`${node.name} is no longer the leader`)
  // A snapshot that is already running may lack recent entries, so request a new snapshot after it.
  if (response.status === 409 && hasRunSnapshot(before, await readMetrics(node)))
    throw new RetrySnapshotError('another snapshot was in progress')
  if (!response.ok)
    throw errors.sourceUnfit(
      `Cannot take a snapshot on ${node.name}: HTTP ${response.status}: ${response.text.trim().slice(0, 500)}`,
      {
        object: node.url,
        next: `fix the cause in the node's response; to test manually: curl -X POST ${node.url}/admin/snapshot`,
      },
    )
  const { name, index } = parseJsonObject(response.text)
  const after = await waitForSnapshot(
    job,
    node,
    before,
    Math.max(typeof index === 'number' ? index : 0, before.appliedIndex),
  )
  return {
    node,
    name: typeof name === 'string' && /^[\w.-]+$/.test(name) ? name : await findNewestSnapshot(node),
    index: after.snapshotIndex,
    entriesAtLeast: before.totalEntries,
    entriesAtMost: after.totalEntries,
    at: new Date().toISOString(),
  }
}

/**
 * Returns true if two readings of a node's metrics show that a snapshot may have been running at some time between
 * them.
 */
export function hasRunSnapshot(before: RaftMetrics, after: RaftMetrics | undefined): boolean {
  if (!after || before.snapshotInProgress === 1 || after.snapshotInProgress === 1) return true
  return after.snapshotIndex !== before.snapshotIndex || after.snapshotFailures !== before.snapshotFailures
}

/** Fails immediately if the node redirects to a leader that is not configured, because a retry would not help. */
function requireConfiguredLeader(job: RaftJob, leader: string): void {
  const addresses = listNodes(job).map(({ addr }) => addr)
  if (addresses.includes(leader)) return
  throw errors.sourceUnfit(`the leader ${leader} is not among the nodes of the source: ${addresses.join(', ')}`, {
    object: leader,
    next: 'list the leader under "nodes", with the address that the cluster uses for it',
  })
}

/** How long to wait for a requested snapshot to start before requesting it again. */
const SNAPSHOT_START_MS = 10_000

async function waitForSnapshot(
  job: RaftJob,
  node: RaftNode,
  before: RaftMetrics,
  minIndex: number,
): Promise<RaftMetrics> {
  const { name, url } = node
  const requestedAt = performance.now()
  return pollSnapshot(job, `the snapshot on ${name}`, async () => {
    job.onProgress({ phase: `snapshot on ${name}` })
    const now = await readMetrics(node)
    if (!now) throw new RetrySnapshotError(`${name} stopped responding during the snapshot`)
    if (now.snapshotFailures > before.snapshotFailures)
      throw errors.processFailed(`the snapshot on ${name} failed`, {
        object: url,
        next: `read the log of ${name}; its disk may be full`,
      })
    if (now.snapshotInProgress === 1) return undefined
    if (now.snapshotIndex >= minIndex) return now
    if (now.isLeader !== 1) throw new RetrySnapshotError(`${name} is no longer the leader`)
    if (performance.now() - requestedAt > SNAPSHOT_START_MS)
      throw new RetrySnapshotError(`${name} did not start a snapshot that includes entry ${minIndex}`)
    return undefined
  })
}

async function findNewestSnapshot(node: RaftNode): Promise<string> {
  const folder = join(node.dataDir, SNAPSHOTS_DIR)
  const name = (await runOnNode(node, sh`ls -t ${folder} | head -n 1`)).trim()
  if (name !== '') return name
  throw errors.sourceUnfit(`${node.name} has no snapshot in ${folder}`, {
    object: folder,
    next: 'correct dataDir of the node',
  })
}
