/** Starts and removes the workflows that stream WAL, and reads their state. */
import { hash } from 'node:crypto'
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { listGroupSources } from '../config/sites.ts'
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import { REMOVE_STREAM_SIGNAL, STREAM_WAL, type WalStream, type WalStreamState } from '../contract/wal-stream.ts'
import { getTraits } from '../drivers/registry.ts'
import { ignoreMissingWorkflow } from './group-watch.ts'
import { readActivityProgress } from './runs/describe.ts'

/** Incidents are checked once a minute, so a stuck receiver is reported within two. */
const MAX_SILENCE_MS = 45_000
/** A bulk load may outrun the uploads for a while. */
const MAX_LAG_MS = 300_000
const RUNNING_QUERY = `WorkflowType = '${STREAM_WAL}' AND ExecutionStatus = 'Running'`

/** Returns the stream that the configuration asks for, or undefined if the source is unknown or does not stream. */
export function findWalStream({ sources, archives, repositories }: Config, source: string): WalStream | undefined {
  const settings = sources[source]
  const { streamedArchive: archive, nodes } = settings ? getTraits(settings) : {}
  if (archive === undefined) return undefined
  // The repository ID keeps the slots of two installations apart.
  const owner = [repositories[archives[archive]?.repository ?? '']?.id, archive, source].join()
  return { source, slot: `holdfast_${hash('sha256', owner).slice(0, 12)}`, host: nodes ? undefined : settings?.host }
}

/** Returns the slots that keep the WAL of a failover group's primary until it is streamed. */
export const listStreamSlots = (config: Config, group: string): string[] =>
  listGroupSources(config, group).flatMap((source) => findWalStream(config, source)?.slot ?? [])

const getWorkflowId = ({ source, slot }: WalStream) => `${STREAM_WAL}/${source}/${slot}`

/** Returns undefined unless the workflow runs, and was not told to drop its slot. */
async function describeActive({ workflow }: Client, workflowId: string) {
  const run = await workflow.getHandle(workflowId).describe().catch(ignoreMissingWorkflow)
  return run?.status.name === 'RUNNING' && !run.memo?.['isRemoved'] ? run : undefined
}

const startStream = ({ workflow }: Client, stream: WalStream) =>
  workflow.start(STREAM_WAL, {
    workflowId: getWorkflowId(stream),
    taskQueue: CONTROL_QUEUE,
    args: [stream],
    memo: { host: stream.host ?? '' },
    workflowIdConflictPolicy: 'TERMINATE_EXISTING',
  })

/** Replaces the receiver of a source, so that it reads the archive again. Does nothing if no receiver is running. */
export async function restartWalStream(client: Client, config: Config, source: string): Promise<void> {
  const stream = findWalStream(config, source)
  if (stream && (await describeActive(client, getWorkflowId(stream)))) await startStream(client, stream)
}

/**
 * Starts the configured streams, and removes all others with their slots. Idempotent.
 *
 * @returns The workflow IDs, each with its change. With `dryRun`, nothing is changed.
 */
export async function reconcileWalStreams(client: Client, config: Config, { dryRun }: { dryRun: boolean }) {
  const changes: [id: string, change: 'create' | 'update' | 'delete' | 'unchanged'][] = []
  const streams = Object.keys(config.sources).flatMap((source) => findWalStream(config, source) ?? [])
  for (const stream of streams) {
    const workflowId = getWorkflowId(stream)
    const run = await describeActive(client, workflowId)
    const host = stream.host ?? ''
    const change = !run ? 'create' : run.memo?.['host'] === host ? 'unchanged' : 'update'
    changes.push([workflowId, change])
    if (dryRun || change === 'unchanged') continue
    await startStream(client, stream)
  }

  for await (const { workflowId } of client.workflow.list({ query: RUNNING_QUERY })) {
    if (streams.map(getWorkflowId).includes(workflowId) || !(await describeActive(client, workflowId))) continue
    changes.push([workflowId, 'delete'])
    if (!dryRun) await client.workflow.getHandle(workflowId).signal(REMOVE_STREAM_SIGNAL).catch(ignoreMissingWorkflow)
  }
  return changes
}

/** Ends all streams, and leaves their slots to the control plane that has taken over. */
export async function terminateWalStreams({ workflow }: Client): Promise<void> {
  for await (const { workflowId } of workflow.list({ query: RUNNING_QUERY }))
    await workflow.getHandle(workflowId).terminate('another control plane has taken over').catch(ignoreMissingWorkflow)
}

/** The position of a stream, and the reason why its WAL does not reach the repository, or soon may not. */
export type StreamHealth = Pick<WalStreamState, 'position' | 'failure' | 'outageCause' | 'serverProblems'> & {
  isStopped?: boolean
}

/** Reads the receiver's last heartbeat. Throws if Temporal cannot be reached. */
export async function readStreamHealth(client: Client, stream: WalStream): Promise<StreamHealth> {
  const run = await describeActive(client, getWorkflowId(stream))
  if (!run) return { isStopped: true, failure: 'WAL streaming is not started: run holdfast up, or holdfast apply' }
  const [state = {}] = readActivityProgress(run) as WalStreamState[]
  return assessStream(state, run.startTime.toISOString(), Date.now())
}

/**
 * Distinguishes a stopped stream from a stream that is only lagging.
 *
 * @param startedAt - The start of the workflow (ISO 8601).
 * @param now - The current time in epoch milliseconds.
 */
export function assessStream(state: WalStreamState, startedAt: string, now: number): StreamHealth {
  const { activeAt = startedAt, slowAt, position, failure, slotWarning } = state
  const { completeAt = startedAt } = position ?? {}
  const isOlder = (time: string, ms: number) => now - Date.parse(time) > ms

  const isUploading = slowAt !== undefined && !failure && !isOlder(slowAt, MAX_SILENCE_MS)
  const isStopped = isOlder(activeAt, MAX_SILENCE_MS) && !isUploading
  const problems = isStopped ? [`no WAL was streamed since ${activeAt}`, failure] : []

  // A slow upload may also be a stuck one, so it is reported as early.
  const maxLagMs = slowAt !== undefined && slowAt > completeAt ? MAX_SILENCE_MS : MAX_LAG_MS
  const serverProblems = [...(state.serverProblems ?? [])]
  if (!isStopped && isOlder(completeAt, maxLagMs))
    serverProblems.push({
      kind: 'lag',
      name: 'streaming',
      detail: position?.completeAt
        ? `all WAL is stored only up to ${completeAt}`
        : `the receiver has not caught up since ${startedAt}`,
      next: 'if it does not catch up, check the speed of the connection to the repository',
    })
  const reason = [...problems, slotWarning].filter(Boolean).join('; ') || undefined
  return {
    position,
    isStopped,
    failure: reason,
    outageCause: isStopped ? state.outageCause : undefined,
    serverProblems,
  }
}
