/**
 * Pauses and resumes writes for a cold backup.
 *
 * A marker is written to the nodes before the pause, so that any later attempt can resume writes. A pause without a marker was started by
 * someone else and is never ended.
 */
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  getShellError,
  listNodes,
  type RaftContext,
  type RaftNode,
  runAdminCommand,
  runOnNode,
  shellLine,
  stagingRoot,
  waitForLeader,
  writeNodeFile,
} from './client.ts'

export interface WritePause {
  since: number
  /** True if writes were already paused. Holdfast then leaves them paused. */
  byOthers: boolean
}

const PAUSE_MARKER_FILE = 'paused'
const pauseMarkerPath = (node: RaftNode, source: string, id: string): string => join(stagingRoot(node, source), id, PAUSE_MARKER_FILE)

/** Runs `act` with writes paused. Resumes them afterwards, even on failure, unless they were already paused. */
export async function withWritesPaused<T>(
  origin: RaftContext,
  context: DriverContext,
  id: string,
  act: (pausing: WritePause) => Promise<T>,
): Promise<T> {
  const { config } = origin
  const { signal } = context
  const { node, metrics } = await waitForLeader(config, signal)
  if (metrics.writesPaused === 1) return act({ since: performance.now(), byOthers: true })
  await writePauseMarkers(origin, id, signal)
  const since = performance.now()
  try {
    context.onProgress({ phase: 'pause writes' })
    await runAdminCommand(config, 'pause', { addr: node.addr }, signal)
    return await act({ since, byOthers: false })
  } finally {
    await resumeOwnPause(origin, context, id)
  }
}

/** Writes the marker to every reachable node, because the leader may change before it is read. */
async function writePauseMarkers({ config, source }: RaftContext, id: string, signal: AbortSignal): Promise<void> {
  const nodes = await listReachableNodes(config, signal)
  if (nodes.length === 0)
    throw errors.sourceUnreachable('Cannot pause writes: the files of no node can be reached, so the pause could not be recorded', {
      object: source,
    })
  const text = `${JSON.stringify({ id, nodes: nodes.map(({ name }) => name) } satisfies PauseMarker)}\n`
  for (const node of nodes) await writeNodeFile(node, pauseMarkerPath(node, source, id), text, signal)
}

async function listReachableNodes(config: RaftContext['config'], signal?: AbortSignal): Promise<RaftNode[]> {
  const found: RaftNode[] = []
  for (const node of listNodes(config)) if ((await getShellError(node, signal)) === undefined) found.push(node)
  return found
}

/**
 * Resumes writes that were paused for the recovery point `id`, or for any backup of the source, and removes the markers. Ignores
 * cancellation.
 */
export async function resumeOwnPause(origin: RaftContext, context: Pick<DriverContext, 'onProgress'>, id?: string): Promise<void> {
  const { config, source } = origin
  const nodes = await listReachableNodes(config)
  const marks = new Map<string, { nodes: string[]; on: RaftNode[] }>()
  for (const node of nodes)
    for (const found of await readPauseMarkers(node, source)) {
      if (id !== undefined && found.id !== id) continue
      const mark = marks.get(found.id) ?? { nodes: found.nodes, on: [] }
      marks.set(found.id, { ...mark, on: [...mark.on, node] })
    }
  // A marker that is missing from one of its nodes means that the pause never began or has ended. Any current pause is then someone else's.
  const ours = [...marks.values()].some((mark) => nodes.every((node) => !mark.nodes.includes(node.name) || mark.on.includes(node)))
  if (ours) {
    context.onProgress({ phase: 'resume writes' })
    await resume(origin)
  }
  for (const [marked, { on }] of marks)
    for (const node of on) await runOnNode(node, shellLine('rm', '-f', '--', pauseMarkerPath(node, source, marked)))
}

interface PauseMarker {
  id: string
  nodes: string[]
}

async function readPauseMarkers(node: RaftNode, source: string): Promise<PauseMarker[]> {
  const stages = shellLine(stagingRoot(node, source))
  const found = await runOnNode(
    node,
    `if [ -d ${stages} ]; then cd ${stages}; find . -mindepth 2 -maxdepth 2 -name ${PAUSE_MARKER_FILE} -exec cat {} \\; ; fi`,
  )
  return found.split('\n').flatMap((text) => (text === '' ? [] : [JSON.parse(text) as PauseMarker]))
}

const MAX_RESUME_ATTEMPTS = 3

/** Resumes writes and confirms the result in the leader's metrics. */
async function resume({ config }: RaftContext): Promise<void> {
  let problem = 'they are still paused'
  for (let count = 0; count < MAX_RESUME_ATTEMPTS; count += 1) {
    const { node, metrics } = await waitForLeader(config)
    if (metrics.writesPaused !== 1) return
    await runAdminCommand(config, 'resume', { addr: node.addr }).catch((error: unknown) => {
      problem = messageOf(error)
    })
  }
  if ((await waitForLeader(config)).metrics.writesPaused !== 1) return
  throw errors.processFailed(`Writes are still paused, because resuming them after the backup failed: ${problem}`, {
    object: listNodes(config)[0].addr,
    next: `resume them now: ${config.commands.resume.join(' ').replace('{admin}', config.programs.admin).replace('{addr}', listNodes(config)[0].addr)}`,
  })
}
