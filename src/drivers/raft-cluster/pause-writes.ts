/**
 * Pauses and resumes the cluster's writes for a cold backup.
 *
 * Before pausing, Holdfast writes a marker file to the nodes, so that a later attempt can resume writes after a crash.
 * If writes are paused and no marker file exists, someone else paused them, and Holdfast leaves them paused.
 */
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import {
  listNodes,
  listReachableNodes,
  type RaftJob,
  type RaftNode,
  runAdminCommand,
  runOnNode,
  sh,
  stagingRoot,
  waitForLeader,
  writeNodeFile,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'

export interface WritePause {
  /** The time at which writes were paused, in milliseconds from `performance.now()`. */
  since: number
  /** True if writes were already paused. Holdfast then leaves them paused. */
  byOthers: boolean
}

/**
 * The content of the file that Holdfast writes to the nodes before it pauses writes for a backup. `id` is the ID of
 * that backup, and `nodes` has the names of all nodes that received the file.
 */
interface PauseMarker {
  id: string
  nodes: string[]
}

const MARKER_FILE = 'paused'
const markerPath = (node: RaftNode, source: string, id: string): string =>
  join(stagingRoot(node, source), id, MARKER_FILE)

/** Runs `work` with writes paused. Resumes them afterwards, even on failure, unless they were already paused. */
export async function withWritesPaused<T>(
  job: RaftJob,
  id: string,
  work: (pause: WritePause) => Promise<T>,
): Promise<T> {
  const { node: leader, metrics } = await waitForLeader(job)
  if (metrics.writesPaused === 1) return work({ since: performance.now(), byOthers: true })
  // Write the marker to every reachable node, because the leader may change before it is read.
  const nodes = await listReachableNodes(job)
  if (nodes.length === 0)
    throw errors.sourceUnreachable(
      'Cannot pause writes: no node has a working shell, so the pause could not be recorded',
      {
        object: job.source,
      },
    )
  const marker: PauseMarker = { id, nodes: nodes.map(({ name }) => name) }
  for (const node of nodes) await writeNodeFile(node, markerPath(node, job.source, id), `${JSON.stringify(marker)}\n`)
  const since = performance.now()
  try {
    job.onProgress({ phase: 'pause writes' })
    await runAdminCommand(leader, 'pause-writes')
    return await work({ since, byOthers: false })
  } finally {
    await resumeOwnPause(job, id)
  }
}

/**
 * Resumes writes if Holdfast paused them, and removes the marker files that record the pause. If `id` is given, only a
 * pause for that recovery point is ended. Runs even after a cancellation.
 */
export async function resumeOwnPause({ config, source, onProgress }: RaftJob, id?: string): Promise<void> {
  const nodes = await listReachableNodes({ config })
  const allMarkers = (await Promise.all(nodes.map((node) => readMarkers(node, source)))).flat()
  const markers = allMarkers.filter((marker) => id === undefined || marker.id === id)
  // A marker that is missing from one of its nodes means that the pause never began or has ended. Any current pause is
  // then someone else's.
  const isOnAllItsNodes = (marker: PauseMarker) =>
    nodes.every(
      (node) =>
        !marker.nodes.includes(node.name) || markers.some((other) => other.id === marker.id && other.node === node),
    )
  if (markers.some(isOnAllItsNodes)) {
    onProgress({ phase: 'resume writes' })
    await resumeWrites(config)
  }
  for (const marker of markers) await runOnNode(marker.node, sh`rm -f -- ${markerPath(marker.node, source, marker.id)}`)
}

async function readMarkers(node: RaftNode, source: string): Promise<(PauseMarker & { node: RaftNode })[]> {
  const root = stagingRoot(node, source)
  const script = sh`if [ -d ${root} ]; then cd ${root}; find . -mindepth 2 -maxdepth 2 -name ${MARKER_FILE} -exec cat {} +; fi`
  const lines = (await runOnNode(node, script)).split('\n').filter(Boolean)
  return lines.map((line) => ({ ...(JSON.parse(line) as PauseMarker), node }))
}

const MAX_RESUME_ATTEMPTS = 3

/** Resumes writes and confirms the result in the leader's metrics. */
async function resumeWrites(config: RaftClusterConfig): Promise<void> {
  let problem = 'the leader still reports the pause'
  for (let attempt = 0; attempt < MAX_RESUME_ATTEMPTS; attempt += 1) {
    const { node, metrics } = await waitForLeader({ config })
    if (metrics.writesPaused !== 1) return
    problem = await runAdminCommand(node, 'resume-writes').then(() => problem, messageOf)
  }
  if ((await waitForLeader({ config })).metrics.writesPaused !== 1) return
  const [{ addr }] = listNodes({ config })
  throw errors.processFailed(`Writes are still paused, because resuming them after the backup failed: ${problem}`, {
    object: addr,
    next: `resume them now: ${config.programs.admin} --addr ${addr} resume-writes`,
  })
}
