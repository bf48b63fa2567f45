/** Reads runs, schedules, task queues and the state of failover groups from Temporal. */
import type { Client, ScheduleSummary, WorkflowExecutionInfo } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { WORKFLOWS } from '../contract/inputs.ts'
import { viewQuery } from '../contract/messages.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'
import { HoldfastError } from '../core/errors.ts'
import { type GroupOverview, groupOverviewOf, isEndedSwitch, isReadiness, type LastSwitch, type Waiting, waitingOf } from './groups.ts'
import { type KeyCheckSeen, lastKeyCheck } from './key-check.ts'
import { createMemory } from './memory.ts'
import type { RunSeen } from './overview.ts'
import { inspectQueues, type QueueSeen } from './queues.ts'
import { lookAtSchedules, type ScheduleSeen } from './schedules.ts'

/** Excludes `notify`, which runs every minute and only reports on other runs. */
const TYPES = Object.keys(WORKFLOWS).filter((type) => type !== 'notify')
/** The Temporal list filter for the runs that users see. */
export const SHOWN = typesQuery(TYPES)
/** These types are listed separately, because their frequent runs would displace all others. */
const FREQUENT = ['walSwitch', 'backupWhenDue']
const APART = [TYPES.filter((type) => !FREQUENT.includes(type)), FREQUENT].map(typesQuery)
/** The maximum number of runs per query. */
const RUNS = 500
/** A running worker answers a query quickly. Without a worker, the server would hold the request for a long time. */
const ANSWER_MS = 3_000
/** A server that accepts connections but does not answer counts as unreachable after this time. */
const DEADLINE_MS = 60_000

function typesQuery(types: readonly string[]): string {
  return `WorkflowType IN (${types.map((type) => `'${type}'`).join(', ')})`
}

/** Selects failed, timed-out and degraded runs. Readiness checks are excluded, because the state of their failover group reports them. */
const FAILED = `${SHOWN} AND WorkflowType != 'evaluateReadiness' AND (ExecutionStatus = 'Failed' OR ExecutionStatus = 'TimedOut' OR ${SEARCH_ATTRIBUTES.outcome.name} = 'degraded')`
const WEEK_MS = 7 * 86_400_000
const FAILURES = 50

type Readiness = WorkflowResult<'evaluateReadiness'>

export interface Runs {
  seen: RunSeen[]
  /** The failed and degraded runs of the last week. */
  failures: RunSeen[]
  groups: GroupOverview[]
  waiting: Waiting[]
  /** The time of the next backup, by source. */
  next: Map<string, string>
  schedules: ScheduleSeen[]
  queues: QueueSeen[]
  keys?: KeyCheckSeen
  unreachable?: string
}

/** The result if Temporal was not asked or did not answer. */
export function noRuns({ failoverGroups }: Config): Runs {
  const groups = Object.keys(failoverGroups).map((group) => groupOverviewOf(group, []))
  return { seen: [], failures: [], next: new Map(), schedules: [], queues: [], groups, waiting: [] }
}

/**
 * Returns a function that reads the current state from Temporal. An unreachable server is reported in `unreachable` instead of thrown, so
 * that the state of the repositories can still be shown.
 */
export function createLookAtTemporal(connect: () => Promise<Client>, config: Config): (now: number) => Promise<Runs> {
  const plans = createMemory<Readiness>()
  const reports = createMemory<Partial<LastSwitch>>()
  const names = Object.keys(config.failoverGroups)

  const look = async (client: Client, now: number): Promise<Runs> => {
    const { workflow, schedule } = client
    const found = await Promise.all(APART.map((query) => listRuns(client, query, RUNS)))
    const seen = found.flat().sort((a, b) => (a.startedAt < b.startedAt ? 1 : -1))
    const ended = await listRuns(client, `${FAILED} AND StartTime > '${new Date(now - WEEK_MS).toISOString()}'`, FAILURES)
    const failures = ended.filter(({ outcome }) => outcome !== 'cancelled' && outcome !== 'skipped')
    const summaries: ScheduleSummary[] = []
    for await (const one of schedule.list()) summaries.push(one)
    const [schedules, queues, keys] = await Promise.all([
      lookAtSchedules(client, config, summaries, now),
      inspectQueues(client, config, now),
      lastKeyCheck(client),
    ])
    const groups = names.map(async (group) => {
      const own = seen.filter(({ about }) => about === group)
      const check = own.find(isReadiness)
      const change = own.find(isEndedSwitch)
      const resultOf = (id: string) => workflow.getHandle(id).result()
      const plan = check && (await plans(group, check.workflowId, () => resultOf(check.workflowId) as Promise<Readiness>))
      // Cache by start time, because all failovers of a group share one workflow ID.
      const report =
        change && (await reports(group, change.startedAt, () => resultOf(change.workflowId).then(sitesAndApprovals, () => ({}))))
      return groupOverviewOf(group, seen, { plan, report })
    })
    const waiting = seen.filter(({ outcome }) => outcome === 'waiting').map((run) => lookAtWaiting(client, run))
    return {
      seen,
      failures,
      next: nextBackups(summaries),
      schedules,
      queues,
      ...(keys && { keys }),
      groups: await Promise.all(groups),
      waiting: await Promise.all(waiting),
    }
  }

  return async (now) => {
    try {
      const client = await connect()
      return await client.withDeadline(Date.now() + DEADLINE_MS, () => look(client, now))
    } catch (error) {
      if (error instanceof HoldfastError && error.code !== 'TEMPORAL_UNREACHABLE') throw error
      return { ...noRuns(config), unreachable: error instanceof Error ? error.message : String(error) }
    }
  }
}

function sitesAndApprovals(result: WorkflowResult<'failover' | 'failback'>): Partial<LastSwitch> {
  const { from, to } = 'switch' in result ? result.switch : result
  return { from, to, approvals: result.approvals }
}

/** Queries what a run waits for. If no worker answers, the result has no details. */
async function lookAtWaiting({ connection, workflow }: Client, run: RunSeen): Promise<Waiting> {
  const ask = () => workflow.getHandle(run.workflowId).query(viewQuery)
  return waitingOf(run, await connection.withDeadline(Date.now() + ANSWER_MS, ask).catch(() => undefined))
}

/** Returns up to `limit` runs that match a Temporal list filter, newest first. */
export async function listRuns({ workflow }: Client, query: string, limit: number): Promise<RunSeen[]> {
  const runs: RunSeen[] = []
  for await (const run of workflow.list({ query })) if (runs.push(seenOf(run)) === limit) break
  return runs
}

function seenOf({ workflowId, type, status, startTime, closeTime, typedSearchAttributes }: WorkflowExecutionInfo): RunSeen {
  const about = typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) ?? typedSearchAttributes.get(SEARCH_ATTRIBUTES.group)
  const phase = typedSearchAttributes.get(SEARCH_ATTRIBUTES.phase)
  return {
    workflowId,
    type,
    ...(phase !== undefined && { phase }),
    ...(about !== undefined && { about }),
    startedAt: startTime.toISOString(),
    ...(closeTime && { endedAt: closeTime.toISOString() }),
    outcome: outcomeOf(status.name, typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome), phase),
  }
}

function outcomeOf(status: string, said?: string, phase?: string): RunSeen['outcome'] {
  if (status === 'RUNNING') return said === 'awaiting-operator' || phase === 'approval' ? 'waiting' : 'running'
  if (status === 'COMPLETED') return said === 'degraded' ? 'degraded' : 'success'
  if (said === 'skipped') return 'skipped'
  return (status === 'FAILED' && said !== 'aborted') || status === 'TIMED_OUT' ? 'failed' : 'cancelled'
}

/** Returns the next backup time of each source. `holdfast apply` creates schedule IDs of the form `holdfast/<source>/<name>`. */
function nextBackups(schedules: readonly ScheduleSummary[]): Map<string, string> {
  const next = new Map<string, string>()
  for (const { scheduleId, action, info, state } of schedules) {
    const [prefix, source] = scheduleId.split('/')
    const at = info.nextActionTimes[0]?.toISOString()
    if (state.paused) continue
    if (prefix !== 'holdfast' || source === undefined || at === undefined || action?.workflowType !== 'backup') continue
    const before = next.get(source)
    if (before === undefined || at < before) next.set(source, at)
  }
  return next
}
