/** Activities that detect incidents and send notifications and monitoring pings. */
import type { Client } from '@temporalio/client'
import { Context } from '@temporalio/activity'
import { listDrillProblems } from '../../src/contract/drills.ts'
import type { PendingNotifications, NotificationMessage, BackupPing, NotifyState } from '../../src/contract/notify.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { errors } from '../../src/core/errors.ts'
import { planNotifications } from '../../src/monitoring/notify/due-messages.ts'
import { sendPing, send } from '../../src/monitoring/notify/send.ts'
import { toFailure } from '../../src/temporal/runs/convert-failure.ts'
import { createOverviewCollector } from '../../src/monitoring/status/collect.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { failedRuns } from '../../src/monitoring/status/failed-runs.ts'
import { SWITCH_WORKFLOWS } from '../../src/monitoring/status/failover-groups.ts'
import { findReplacement } from '../../src/temporal/repository-ownership.ts'
import type { Services } from '../runtime/services.ts'
import { WAL_CACHE_MS } from '../../src/monitoring/status/recovery-windows.ts'

/** How long a message waits for a repository that might record a takeover. */
const TAKEOVER_CHECK_MS = 2_000

/** The activities of the notification workflow. */
export interface NotifyActivities {
  /**
   * Compares the current status with the state of the previous run, and returns the messages and pings that are due.
   *
   * @throws TEMPORAL_UNREACHABLE if runs cannot be listed, because their incidents would wrongly appear resolved.
   */
  detectIncidents(before: NotifyState | null): Promise<PendingNotifications>
  /** Sends one message. `problem` describes a partial failure, such as email recipients that the server rejected. */
  sendMessage(message: NotificationMessage): Promise<{ problem?: string }>
  /**
   * Pings the external monitoring URL of a source. Without a source, pings the heartbeat URL, which shows that Holdfast
   * is running.
   */
  ping(backup: Partial<BackupPing>): Promise<void>
}

/** Creates the activities of the notification workflow. */
export function createNotifyActivities(services: Services): NotifyActivities {
  const { config } = services
  const collect = createOverviewCollector({ config, services, client: async () => services.client }, WAL_CACHE_MS)
  const descriptionCache = new Map<string, string>()
  return {
    async detectIncidents(before) {
      const overview = await collect()
      if (overview.temporal !== undefined) throw errors.temporalUnreachable(overview.temporal)
      const reasons = await describeFinishedRuns(overview, services.client, descriptionCache)
      const due = planNotifications(
        { overview, reasons },
        config,
        before ?? (await readLastNotifyState(services.client)),
      )

      // The repositories are read only if there is something to send, so that quiet minutes cost no requests.
      const isQuiet = due.messages.length + due.pings.length === 0
      const isReplaced =
        overview.notices?.replacedBy ?? (!isQuiet && (await findReplacement(services, TAKEOVER_CHECK_MS)))
      return isReplaced ? { state: due.state, messages: [], pings: [], heartbeat: false } : due
    },
    async sendMessage(message) {
      return { problem: await send(config, message, Context.current().cancellationSignal) }
    },
    ping: (backup) => sendPing(config, backup),
  }
}

/**
 * Returns the result of the last completed `notify` workflow, which records the incidents that were already reported.
 * The result is fetched explicitly, because Temporal server 1.31 does not pass it to the next scheduled run.
 */
async function readLastNotifyState({ workflow }: Client): Promise<NotifyState | undefined> {
  const query = "WorkflowType = 'notify' AND ExecutionStatus = 'Completed'"
  for await (const { workflowId, runId } of workflow.list({ query, pageSize: 1 }))
    return (await workflow.getHandle(workflowId, runId).result()) as WorkflowResult<'notify'>
  return undefined
}

/**
 * Returns a description of each finished run that a notification may mention, by workflow id. Each run is fetched only
 * once.
 */
async function describeFinishedRuns(
  overview: Overview,
  client: Client,
  cache: Map<string, string>,
): Promise<Map<string, string>> {
  const { groups } = overview
  const runs = [...overview.runs, ...overview.failures]
  const causes = overview.reasons.map(({ run }) =>
    runs.find(({ workflowId, outcome }) => workflowId === run && outcome === 'failed'),
  )
  const ended = [...failedRuns(overview), ...causes]
  const switches = groups.map(({ group }) =>
    runs.find(({ type, subject }) => subject === group && SWITCH_WORKFLOWS.includes(type)),
  )
  const reasons = new Map<string, string>()
  for (const run of new Set([...ended, ...switches])) {
    if (run?.endedAt === undefined) continue
    // All failovers of a group have the same workflow id, so the key includes the start time.
    const key = `${run.workflowId} ${run.startedAt}`
    const description = cache.get(key) ?? (await describeRunResult(run, client))
    cache.set(key, description)
    reasons.set(run.workflowId, description)
  }
  for (const key of cache.keys())
    if (!runs.some(({ workflowId, startedAt }) => key === `${workflowId} ${startedAt}`)) cache.delete(key)
  return reasons
}

async function describeRunResult({ workflowId, runId, type, failure }: RunListing, client: Client): Promise<string> {
  if (failure) return failure.message
  try {
    const result: unknown = await client.workflow.getHandle(workflowId, runId).result()
    if (type === 'drill') return listDrillProblems(result as WorkflowResult<'drill'>).join('; ')
    const { to, measurement, loss } =
      type === 'failback' ? (result as WorkflowResult<'failback'>).switch : (result as WorkflowResult<'failover'>)
    const { seconds } = measurement.rto
    return `${to} is the primary now${seconds === undefined ? '' : `, after ${Math.round(seconds)} s`}; loss: ${loss.text}`
  } catch (error) {
    return toFailure(error).message
  }
}
