/** Activities for the scheduled runs that wait for the end of an outage. */
import { listSourceRepositories } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { locateServers } from '../../src/config/server-address.ts'
import { isRepositoryOutage } from '../../src/core/outage-causes.ts'
import { getWindowState, parseWindows } from '../../src/core/time/time-windows.ts'
import { listScheduledSources } from '../../src/monitoring/status/schedule-health.ts'
import { endRetryPauses } from '../../src/temporal/runs/waiting-runs.ts'
import { type DesiredSchedule, ignoreMissingSchedule, planSchedules } from '../../src/temporal/schedules.ts'
import type { Services } from './services.ts'

/** The activities that limit and end the wait of a scheduled run. */
export type OutageRetryActivities = ReturnType<typeof createOutageRetryActivities>

/** Creates the activities that limit and end the wait of a scheduled run. */
export function createOutageRetryActivities(services: Pick<Services, 'client' | 'config'>) {
  const { config } = services
  return {
    /**
     * Returns the ISO time by which a scheduled run must have ended: the next run of its schedule, or the end of the
     * backup window of `source` if that is earlier. If the run must not try again, returns the reason as `obstacle`.
     */
    async findRetryDeadline({
      scheduleId,
      workflowId,
      source = '',
    }: {
      scheduleId: string
      workflowId: string
      source?: string
    }): Promise<{ deadline?: string; obstacle?: string }> {
      const schedule = await services.client.schedule.getHandle(scheduleId).describe().catch(ignoreMissingSchedule)
      // Only the latest run waits. A trigger can start a second run, and so can a schedule that was created again.
      if (schedule?.info.recentActions.at(-1)?.action.workflow.workflowId !== workflowId)
        return { obstacle: `the schedule ${scheduleId} was deleted, or has started a later run` }
      if (schedule.state.paused) return { obstacle: `the schedule ${scheduleId} is paused` }
      const [nextRun] = schedule.info.nextActionTimes
      if (!nextRun) return { obstacle: `the schedule ${scheduleId} has ended` }

      const windows = config.sources[source]?.windows
      const window = windows && getWindowState(parseWindows(windows), new Date())
      if (window && !window.open) return { obstacle: `the backup window of ${source} is closed` }
      return { deadline: (window?.until && window.until < nextRun ? window.until : nextRun).toISOString() }
    },

    /** Makes the waiting runs try again whose outage is probably over, because a backup of `source` has succeeded. */
    async wakeWaitingRuns({ source }: { source: string }): Promise<void> {
      let schedules: DesiredSchedule[] | undefined
      let servers: Map<string, string> | undefined
      await endRetryPauses(services.client, async (scheduleId, code) => {
        schedules ??= planSchedules(config)
        // An address may come from a command, which need not run if nothing waits.
        const located = servers ?? (await locateServers(config))
        servers = located
        const schedule = schedules.find(({ id }) => id === scheduleId)
        const waiting = schedule ? listScheduledSources(config, schedule) : []
        return waiting.some((other) => sharesOutage(config, located, { source, other, code }))
      })
    },
  }
}

/** Returns true if the failure of `other` with the error `code` would have affected a backup of `source` too. */
function sharesOutage(
  { sources }: Config,
  servers: ReadonlyMap<string, string>,
  { source, other, code }: { source: string; other: string; code: string },
): boolean {
  if (source === other) return true
  const [own, others] = [sources[source], sources[other]]
  if (isRepositoryOutage(code)) return !!own && !!others && listSourceRepositories(others).includes(own.repository)
  return servers.has(source) && servers.get(source) === servers.get(other)
}
