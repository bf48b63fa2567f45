/** What Temporal knows: runs, schedules, failover groups, and what waits for a person. */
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

/** Runs of Holdfast, but for what only tells of the others each minute. */
const TYPES = Object.keys(WORKFLOWS).filter((type) => type !== 'notify')
export const SHOWN = typesQuery(TYPES)
/** So frequent that they would crowd out all others. */
const FREQUENT = ['walSwitch', 'backupWhenDue']
const APART = [TYPES.filter((type) => !FREQUENT.includes(type)), FREQUENT].map(typesQuery)
/** Runs that are read. */
const RUNS = 500
/** A worker answers a query within moments; where none does, the server would keep the question for long. */
const ANSWER_MS = 3_000
/** A server that accepts connections but does not answer counts as unreachable after this time. */
const DEADLINE_MS = 60_000

function typesQuery(types: readonly string[]): string {
  return `WorkflowType IN (${types.map((type) => `'${type}'`).join(', ')})`
}

/** What ended badly within a week. A group that is not ready says so itself, each time that it is checked. */
const FAILED = `${SHOWN} AND WorkflowType != 'evaluateReadiness' AND (ExecutionStatus = 'Failed' OR ExecutionStatus = 'TimedOut' OR ${SEARCH_ATTRIBUTES.outcome.name} = 'degraded')`
const WEEK_MS = 7 * 86_400_000
const FAILURES = 50

type Readiness = WorkflowResult<'evaluateReadiness'>

export interface Runs {
  seen: RunSeen[]
  /** Those of the last week that failed, or lack something. */
  failures: RunSeen[]
  groups: GroupOverview[]
  waiting: Waiting[]
  /** When each source is backed up next. */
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

/** Gives a function that looks anew each time. Temporal out of reach is part of the answer: what the repositories say is what matters then. */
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
      // The next one has the same id.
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

/** What it waits for; without a worker that answers, only that it waits. */
async function lookAtWaiting({ connection, workflow }: Client, run: RunSeen): Promise<Waiting> {
  const ask = () => workflow.getHandle(run.workflowId).query(viewQuery)
  return waitingOf(run, await connection.withDeadline(Date.now() + ANSWER_MS, ask).catch(() => undefined))
}

/** Newest first. */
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

/** Ids are `holdfast/<source>/<name>`, as `holdfast apply` makes them. */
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
