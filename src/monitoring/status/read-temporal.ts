/** Reads runs, schedules, task queues and the state of failover groups from Temporal. */
import type { Client, ScheduleSummary, WorkflowExecutionInfo } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import { WORKFLOWS } from '../../contract/inputs.ts'
import { viewQuery } from '../../contract/updates-and-signals.ts'
import type { WorkflowResult } from '../../contract/results.ts'
import { type RunPhase, SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import {
  addObservation,
  buildGroupOverview,
  describeWaitingRun,
  isCompletedReadinessCheck,
  isEndedSwitch,
  type LastSwitch,
} from './failover-groups.ts'
import { findLastKeyCheck } from './key-check.ts'
import type { Observations } from './overview.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import { findLastFence, readGroupObservations } from '../../temporal/group-watch.ts'
import { listDifferingWorkers } from '../../temporal/applied-config.ts'
import { findStall } from '../../temporal/liveness.ts'
import { readNotices } from '../../temporal/notices.ts'
import { planSchedules } from '../../temporal/schedules.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { readInterruptedAttempt, toAttemptFailure } from '../../temporal/runs/interrupted-attempt.ts'
import { inspectQueues } from '../../temporal/task-queues.ts'
import { inspectSchedules } from './schedule-health.ts'
import { WARM_STANDBY_TYPES } from '../../contract/warm-standby.ts'
import { findWarmStandby } from '../../config/lookup.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { readWorkerPrograms, type WorkerPrograms } from '../../temporal/worker-programs.ts'

/**
 * The workflow types that users see in run listings. `notify` is excluded, because it runs every minute and only
 * reports on other runs.
 */
export const VISIBLE_TYPES = Object.keys(WORKFLOWS).filter((type) => type !== 'notify')
/** The Temporal list filter for the runs that users see. */
export const VISIBLE_RUNS_QUERY = typesQuery(VISIBLE_TYPES)
/**
 * Workflow types that run very often. They are listed with a separate query, so that their runs do not displace all
 * other runs.
 */
export const FREQUENT_TYPES = ['walSwitch', 'backupWhenDue', 'updateWarmStandby']
const TYPE_GROUPS = [VISIBLE_TYPES.filter((type) => !FREQUENT_TYPES.includes(type)), FREQUENT_TYPES]
/** How long after the end of an attempt the listing may still lack the next attempt. */
const LISTING_DELAY_MS = 30_000
/** The maximum number of runs per query. */
const MAX_RUNS = 500
/**
 * The timeout for a workflow query. A running worker answers quickly, but without a worker the server would hold the
 * request for a long time.
 */
const QUERY_TIMEOUT_MS = 3_000
/** The deadline for reading the state from Temporal. A server that has not answered by then counts as unreachable. */
const DEADLINE_MS = 60_000

/**
 * Returns the Temporal list filter for runs of these workflow types. It excludes the earlier attempts of a scheduled
 * run, which would displace all other runs in a long outage, unless they ended after `attemptsSince`.
 */
export function typesQuery(types: readonly string[], attemptsSince?: Date): string {
  const recent = attemptsSince ? ` OR CloseTime > '${attemptsSince.toISOString()}'` : ''
  return `WorkflowType IN (${types.map((type) => `'${type}'`).join(', ')}) AND (ExecutionStatus != 'ContinuedAsNew'${recent})`
}

/**
 * The Temporal list filter for failed, timed-out and degraded runs. Readiness checks are excluded, because their
 * failures are reported with their failover group.
 */
const FAILED_RUNS_QUERY = `${VISIBLE_RUNS_QUERY} AND WorkflowType != 'evaluateReadiness' AND (ExecutionStatus = 'Failed' OR ExecutionStatus = 'TimedOut' OR ${SEARCH_ATTRIBUTES.outcome.name} IN ('degraded', 'failed'))`
const WEEK_MS = 7 * 86_400_000
const MAX_FAILURES = 50

type Readiness = WorkflowResult<'evaluateReadiness'>

interface TemporalState
  extends Pick<
    Observations,
    | 'runs'
    | 'failures'
    | 'groups'
    | 'waiting'
    | 'schedules'
    | 'queues'
    | 'keys'
    | 'notices'
    | 'differingWorkers'
    | 'stalledSince'
    | 'temporal'
  > {
  /** The time of the next backup, by source. */
  next: Map<string, string>
  /** The earliest start that the schedule of each drill remembers, by the name of the drill. */
  firstDrillStarts: Map<string, string>
  /** The last runs on the warm standby of each source that has one. */
  standbyRuns: Map<string, RunListing[]>
  workerPrograms: WorkerPrograms[]
}

/** Returns a state without runs, schedules or task queues, for use if Temporal was not queried or did not answer. */
export function emptyTemporalState({ failoverGroups }: Config): TemporalState {
  const groups = Object.keys(failoverGroups).map((group) => buildGroupOverview(group, []))
  return {
    runs: [],
    failures: [],
    next: new Map(),
    firstDrillStarts: new Map(),
    standbyRuns: new Map(),
    workerPrograms: [],
    schedules: [],
    queues: [],
    groups,
    waiting: [],
  }
}

/**
 * Returns a function that reads the current state from Temporal. If the server is unreachable, the function returns the
 * error message in the field `temporal` instead of throwing, so that the state of the repositories can still be shown.
 */
export function createTemporalInspector(
  connect: () => Promise<Client>,
  config: Config,
): (now: number) => Promise<TemporalState> {
  const plans = createKeyedCache<Readiness>()
  const reports = createKeyedCache<Partial<LastSwitch>>()

  const inspectGroup = async (client: Client, group: string, runs: readonly RunListing[]) => {
    const groupRuns = runs.filter(({ subject }) => subject === group)
    const check = groupRuns.find(isCompletedReadinessCheck)
    const change = groupRuns.find(isEndedSwitch)
    const getResult = (id: string) => client.workflow.getHandle(id).result()
    const plan =
      check && (await plans(group, check.workflowId, () => getResult(check.workflowId) as Promise<Readiness>))
    // Cache by start time, because all failovers of a group share one workflow ID.
    const report =
      change &&
      (await reports(group, change.startedAt, () => getResult(change.workflowId).then(sitesAndApprovals, () => ({}))))
    return buildGroupOverview(group, runs, { plan, report, fence: await findLastFence(client, group) })
  }

  const inspect = async (client: Client, now: number): Promise<TemporalState> => {
    const attemptsSince = new Date(now - LISTING_DELAY_MS)
    const [found, ended, summaries] = await Promise.all([
      Promise.all(TYPE_GROUPS.map((types) => listRuns(client, typesQuery(types, attemptsSince), MAX_RUNS))),
      listRuns(client, `${FAILED_RUNS_QUERY} AND StartTime > '${new Date(now - WEEK_MS).toISOString()}'`, MAX_FAILURES),
      Array.fromAsync(client.schedule.list()),
    ])
    const runs = addNextAttempts(found.flat(), summaries).sort((a, b) => (a.startedAt < b.startedAt ? 1 : -1))
    const failures = ended.filter(({ outcome }) => outcome !== 'cancelled' && outcome !== 'skipped')
    const [schedules, queues, keys, notices, stalledSince, workerPrograms, differing] = await Promise.all([
      inspectSchedules(client, config, summaries, now, runs),
      inspectQueues(client, config, now),
      findLastKeyCheck(client),
      readNotices(client),
      findStall(client),
      readWorkerPrograms(client, now),
      listDifferingWorkers(client),
    ])
    const [checkedGroups, waiting] = await Promise.all([
      Promise.all(Object.keys(config.failoverGroups).map((group) => inspectGroup(client, group, runs))),
      Promise.all(runs.filter(({ outcome }) => outcome === 'waiting').map((run) => inspectWaitingRun(client, run))),
    ])
    const observations = checkedGroups.length > 0 ? await readGroupObservations(client) : {}
    const groups = checkedGroups.map((group) => addObservation(group, observations[group.group], Date.now()))
    const firstDrillStarts = findFirstDrillStarts(config, summaries)
    return {
      runs,
      failures,
      next: nextBackups(summaries),
      firstDrillStarts,
      standbyRuns: await listStandbyRuns(client, config, runs),
      workerPrograms,
      schedules,
      queues,
      keys,
      // No worker clears the notice once the standby is removed from the configuration.
      notices: { ...notices, standbyUnreachable: config.temporal.standby && notices.standbyUnreachable },
      differingWorkers: differing.length > 0 ? differing : undefined,
      stalledSince,
      groups,
      waiting,
    }
  }

  return async (now) => {
    try {
      const client = await connect()
      // Imported here, because `status --repo-only` starts faster without Temporal's client.
      const { callTemporal } = await import('../../util/network/temporal-connection.ts')
      return await callTemporal(config.temporal.address, () =>
        client.withDeadline(Date.now() + DEADLINE_MS, () => inspect(client, now)),
      )
    } catch (error) {
      if (error instanceof HoldfastError && error.code !== 'TEMPORAL_UNREACHABLE') throw error
      return { ...emptyTemporalState(config), temporal: messageOf(error) }
    }
  }
}

/** Selects the runs of each warm standby from `recent`. Asks Temporal for older ones if none of them has its state. */
async function listStandbyRuns(
  client: Client,
  { sources }: Config,
  recent: readonly RunListing[],
): Promise<Map<string, RunListing[]>> {
  const list = async (source: string): Promise<[string, RunListing[]]> => {
    const runs = recent.filter(({ type, subject }) => subject === source && WARM_STANDBY_TYPES.includes(type))
    if (runs.some(({ warmStandby }) => warmStandby)) return [source, runs]
    const query = `${typesQuery(WARM_STANDBY_TYPES)} AND ${SEARCH_ATTRIBUTES.source.name} = '${source}'`
    const older = await Promise.all(
      [query, `${query} AND ExecutionStatus = 'Completed'`].map((filter) => listRuns(client, filter, 2)),
    )
    return [source, [...runs, ...older.flat()]]
  }
  const names = Object.keys(sources).filter((name) => findWarmStandby(sources[name]))
  return new Map(await mapConcurrently(names, list))
}

function sitesAndApprovals(result: WorkflowResult<'failover' | 'failback'>): Partial<LastSwitch> {
  const { from, to } = 'switch' in result ? result.switch : result
  return { from, to, approvals: result.approvals }
}

/**
 * Queries a waiting run for the decision that it needs from an operator. If no worker answers, the result has no
 * details.
 */
async function inspectWaitingRun({ connection, workflow }: Client, run: RunListing) {
  const queryView = () => workflow.getHandle(run.workflowId).query(viewQuery)
  return describeWaitingRun(
    run,
    await connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, queryView).catch(() => undefined),
  )
}

/**
 * Returns up to `limit` runs that match a Temporal list filter, newest first. With `outcomes`, skips all other
 * outcomes.
 */
export async function listRuns(
  { workflow }: Client,
  query: string,
  limit: number,
  outcomes?: readonly string[],
): Promise<RunListing[]> {
  const runs: RunListing[] = []
  for await (const info of workflow.list({ query, pageSize: Math.min(limit, 1000) })) {
    if (info.status.name === 'CONTINUED_AS_NEW' && runs.some((run) => run.workflowId === info.workflowId)) continue
    runs.push(...listAttempts(info).filter(({ outcome }) => !outcomes || outcomes.includes(outcome)))
    if (runs.length >= limit) break
  }
  return runs.slice(0, limit)
}

/**
 * Returns the listing of one execution. A run that waits for the end of an outage is listed as its last attempt, which
 * has ended. That attempt stays listed until the next one has an outcome, so that its problem does not seem resolved.
 */
function listAttempts(info: WorkflowExecutionInfo): RunListing[] {
  const run = toRunListing(info)
  const attempt = readInterruptedAttempt(info)
  if (!attempt) return [run]
  const { outcome, startedAt, endedAt, nextAttemptAt } = attempt
  const interrupted = { ...run, runId: attempt.runId, outcome, startedAt, endedAt, failure: toAttemptFailure(attempt) }
  if (attempt.runId === info.runId) return [run.endedAt ? interrupted : { ...interrupted, nextAttemptAt }]
  return ['success', 'degraded', 'failed'].includes(run.outcome) ? [run] : [run, interrupted]
}

/**
 * Gives the failed children of a waiting run, such as the backups of a set, the time of its next attempt. The run of a
 * paused schedule has none.
 */
function addNextAttempts(listed: RunListing[], schedules: readonly ScheduleSummary[]): RunListing[] {
  const paused = new Set(
    schedules.flatMap(({ state, info }) =>
      state.paused ? info.recentActions.map(({ action }) => action.workflow.workflowId) : [],
    ),
  )
  const runs = listed.map((run) => (paused.has(run.workflowId) ? { ...run, nextAttemptAt: undefined } : run))
  const waiting = new Map(runs.flatMap((run) => (run.nextAttemptAt ? [[run.workflowId, run.nextAttemptAt]] : [])))
  return runs.map((run) => {
    const nextAttemptAt = waiting.get(run.workflowId.replace(/(\/replicas)?\/[^/]+$/, ''))
    return nextAttemptAt && run.outcome === 'failed' ? { ...run, nextAttemptAt } : run
  })
}

function toRunListing({
  workflowId,
  runId,
  type,
  status,
  startTime,
  closeTime,
  typedSearchAttributes,
  memo,
}: WorkflowExecutionInfo): RunListing {
  const subject =
    typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) ?? typedSearchAttributes.get(SEARCH_ATTRIBUTES.group)
  const phase = typedSearchAttributes.get(SEARCH_ATTRIBUTES.phase) as RunPhase | undefined
  // A restore that Holdfast's clients did not start has no memo, but its kind names the target.
  const target = typedSearchAttributes.get(SEARCH_ATTRIBUTES.kind)?.match(/^restore (.+)/)?.[1]
  const restore = (memo?.['restore'] as RunListing['restore']) ?? (target && { target })
  return {
    workflowId,
    runId,
    type,
    phase,
    subject,
    ...(target === 'in-place' && { isInPlace: true }),
    ...(restore && { restore }),
    ...(memo?.['unprotected'] !== undefined && { unprotected: memo['unprotected'] as RunListing['unprotected'] }),
    ...(memo?.['warmStandby'] !== undefined && { warmStandby: memo['warmStandby'] as RunListing['warmStandby'] }),
    startedAt: startTime.toISOString(),
    endedAt: closeTime?.toISOString(),
    outcome: deriveOutcome(status.name, typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome), phase),
  }
}

function deriveOutcome(status: string, reportedOutcome?: string, phase?: RunPhase): RunListing['outcome'] {
  if (status === 'RUNNING')
    return reportedOutcome === 'awaiting-operator' || phase === 'approval' ? 'waiting' : 'running'
  // A drill that has failed a check completes, so that it can return its findings.
  if (status === 'COMPLETED')
    return reportedOutcome === 'degraded' || reportedOutcome === 'failed' ? reportedOutcome : 'success'
  if (reportedOutcome === 'skipped') return 'skipped'
  return (status === 'FAILED' && reportedOutcome !== 'aborted') || status === 'TIMED_OUT' ? 'failed' : 'cancelled'
}

/**
 * Returns the next backup time of each source. `holdfast apply` creates schedule IDs of the form
 * `holdfast/<source>/<name>`.
 */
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

/** Returns the earliest start that the schedule of each drill remembers, by the name of the drill. */
export function findFirstDrillStarts(config: Config, summaries: readonly ScheduleSummary[]): Map<string, string> {
  const starts = new Map<string, string>()
  for (const { id, input } of planSchedules(config)) {
    const first = input['drill'] && summaries.find(({ scheduleId }) => scheduleId === id)?.info.recentActions[0]
    if (first) starts.set(input['drill'] ?? '', first.takenAt.toISOString())
  }
  return starts
}
