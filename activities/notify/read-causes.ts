/** Reads why runs and WAL streams have failed, and which sources have the same server. */
import { ApplicationFailure, type Client } from '@temporalio/client'
import type { Config } from '../../src/config/schema.ts'
import { locateServers } from '../../src/config/server-address.ts'
import { listDrillProblems } from '../../src/contract/drills.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { readFailureParts } from '../../src/core/errors.ts'
import { findOutageCause, isOutageError } from '../../src/core/outage-causes.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { type FailureCause, type FailureCauses, listProblems } from '../../src/monitoring/notify/outages.ts'
import { failedRuns } from '../../src/monitoring/status/failed-runs.ts'
import { SWITCH_WORKFLOWS } from '../../src/monitoring/status/failover-groups.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { type Failure, findRootCause, toFailure } from '../../src/temporal/runs/convert-failure.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'
import { findWalStream, readStreamHealth } from '../../src/temporal/wal-streams.ts'

interface RunEnd {
  /** The error message, or a summary of the result. */
  description: string
  cause?: FailureCause
}

/**
 * Returns a function that reads the description of each finished run that a notification may mention, by workflow ID,
 * and the causes of the failures. Each run is fetched only once.
 */
export function createCauseReader(config: Config, getClient: () => Client) {
  const cache = new Map<string, RunEnd>()
  let servers: Promise<Map<string, string>> | undefined

  return async (overview: Overview): Promise<{ reasons: Map<string, string>; causes: FailureCauses }> => {
    const client = getClient()
    const reasons = new Map<string, string>()
    const runs = new Map<string, FailureCause>()

    // The failovers of a group have the same workflow ID, as do the attempts of a run, so the key has the end time.
    const mentioned = new Map(listMentionedRuns(overview).map((run) => [`${run.workflowId} ${run.endedAt}`, run]))
    for (const key of cache.keys()) if (!mentioned.has(key)) cache.delete(key)
    for (const [key, run] of mentioned) {
      const end = cache.get(key) ?? (await readRunEnd(run, client))
      cache.set(key, end)
      reasons.set(run.workflowId, end.description)
      if (end.cause) runs.set(run.workflowId, end.cause)
    }

    // An address may come from a command, which a healthy installation need not run.
    if (overview.reasons.length > 0) servers ??= locateServers(config)
    const streams = await readStreamCauses(overview, config, client)
    return { reasons, causes: { runs, streams, servers: (await servers) ?? new Map() } }
  }
}

function listMentionedRuns(overview: Overview): RunListing[] {
  const runs = [...overview.runs, ...overview.failures]
  const causes = listProblems(overview).map(({ run }) =>
    runs.find(({ workflowId, outcome }) => workflowId === run && outcome === 'failed'),
  )
  const switches = overview.groups.map(({ group }) =>
    runs.find(({ type, subject }) => subject === group && SWITCH_WORKFLOWS.includes(type)),
  )
  return [...failedRuns(overview), ...causes, ...switches].flatMap((run) => (run?.endedAt === undefined ? [] : run))
}

async function readRunEnd({ workflowId, runId, type, failure }: RunListing, client: Client): Promise<RunEnd> {
  // A run that waits for the end of an outage has no result yet.
  if (failure) return describeFailure(failure, type, true)
  try {
    const result: unknown = await client.workflow.getHandle(workflowId, runId).result()
    if (type === 'drill') return { description: listDrillProblems(result as WorkflowResult<'drill'>).join('; ') }
    if (type === 'replicate') return describeIncompleteReplication(result as WorkflowResult<'replicate'>)
    const { to, measurement, loss } =
      type === 'failback' ? (result as WorkflowResult<'failback'>).switch : (result as WorkflowResult<'failover'>)
    const { seconds } = measurement.rto
    const duration = seconds === undefined ? '' : `, after ${Math.round(seconds)} s`
    return { description: `${to} is the primary now${duration}; loss: ${loss.text}` }
  } catch (error) {
    const failure = toFailure(error)
    const root = findRootCause(error)
    const facts = root instanceof ApplicationFailure && {
      retryable: !root.nonRetryable,
      details: readFailureParts(root),
    }
    return describeFailure(failure, type, isOutageError({ code: failure.code, retryable: true, ...facts }))
  }
}

function describeFailure({ code, message }: Failure, type: string, isOutage: boolean): RunEnd {
  const cause = findOutageCause(code, isOutage)
  // The server that a verification or a warm standby cannot reach is usually not the server of the source.
  const isDoubtful = cause?.kind === 'server' && ['verifyRestore', 'updateWarmStandby'].includes(type)
  return { description: message, cause: isDoubtful ? { ...cause, isCertain: false } : cause }
}

/** A warning has no error code, but names its repository. */
function describeIncompleteReplication({ warnings }: WorkflowResult<'replicate'>): RunEnd {
  const [repository, ...others] = new Set(warnings.map(({ object }) => object))
  const hasOneRepository = repository !== undefined && others.length === 0
  return {
    description: warnings.map(formatWarning).join('; '),
    cause: hasOneRepository ? { kind: 'repository', repository, isCertain: false } : undefined,
  }
}

async function readStreamCauses({ reasons }: Overview, config: Config, client: Client) {
  const causes = new Map<string, FailureCause>()
  for (const { code, subject = '' } of reasons) {
    const stream = code === 'archiverFailing' && findWalStream(config, subject)
    if (!stream) continue
    const { outageCause, failure } = await readStreamHealth(client, stream)
    // A stream without a failure has recovered since the overview was collected.
    const cause = failure === undefined ? { isCertain: false } : outageCause
    if (cause) causes.set(subject, cause)
  }
  return causes
}
