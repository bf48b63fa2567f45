/** Activities that detect incidents and send notifications and monitoring pings. */
import type { Client } from '@temporalio/client'
import { Context } from '@temporalio/activity'
import type { PendingNotifications, NotificationMessage, BackupPing, NotifyState } from '../../src/contract/notify.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { errors } from '../../src/core/errors.ts'
import { planNotifications } from '../../src/monitoring/notify/due-messages.ts'
import { sendPing, send } from '../../src/monitoring/notify/send.ts'
import { createOverviewCollector } from '../../src/monitoring/status/collect.ts'
import { findReplacement } from '../../src/temporal/repository-ownership.ts'
import type { Services } from '../runtime/services.ts'
import { WAL_CACHE_MS } from '../../src/history/recovery-windows.ts'
import { createCauseReader } from './read-causes.ts'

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
  const readCauses = createCauseReader(config, () => services.client)
  return {
    async detectIncidents(before) {
      const overview = await collect()
      if (overview.temporal !== undefined) throw errors.temporalUnreachable(overview.temporal)
      const due = planNotifications(
        { overview, ...(await readCauses(overview)) },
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
