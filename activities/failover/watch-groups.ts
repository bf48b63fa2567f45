/**
 * The long-running activity that probes all failover groups. Its heartbeat details hold the observations, so they add
 * no history.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { Context } from '@temporalio/activity'
import { type Client, ScheduleOverlapPolicy } from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import type { Config, FailoverGroupConfig } from '../../src/config/schema.ts'
import type { SiteProbe } from '../../src/contract/group-watch.ts'
import { CHECK_NOW_SIGNAL } from '../../src/contract/notify.ts'
import type { RunPhase } from '../../src/contract/search-attributes.ts'
import { messageOf } from '../../src/core/errors.ts'
import { findDnsSite } from '../../src/failover/dns/provider.ts'
import { listSitesInState, observeGroup } from '../../src/failover/watch/observe.ts'
import { PROBE_INTERVAL_MS, probeSite } from '../../src/failover/watch/probe.ts'
import { SWITCH_WORKFLOWS } from '../../src/monitoring/status/failover-groups.ts'
import { listRuns, typesQuery } from '../../src/monitoring/status/read-temporal.ts'
import { type GroupObservations, ignoreMissingWorkflow, readGroupObservations } from '../../src/temporal/group-watch.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'
import { ignoreMissingSchedule, NOTIFY_SCHEDULE_ID } from '../../src/temporal/schedules.ts'
import { findGroupOfSource } from '../../src/config/sites.ts'
import { reportProgress } from '../runtime/heartbeat-context.ts'
import { resolveNode } from './resolve-site.ts'

const OPEN_RUNS_QUERY = `${typesQuery([...SWITCH_WORKFLOWS, 'restore', 'rebuildStandby'])} AND ExecutionStatus = 'Running'`
/** The phases in which a switch or a restore in place stops the primary. */
const OUTAGE_PHASES: readonly (RunPhase | undefined)[] = ['fence', 'drain', 'promote', 'commit']
/** A name server may be in a lost site, and must not delay the alarm. */
const DNS_TIMEOUT_MS = 3_000

/**
 * Creates the activity, which returns when no group is configured any more.
 *
 * @param getConfig - Returns the current configuration, because the activity outlives reloads.
 * @param stopping - Ends the attempt, so that it does not delay the shutdown of the worker. The next attempt continues
 *   its observations.
 */
export function createWatchActivities(client: Client, getConfig: () => Config, stopping: AbortSignal) {
  return {
    async probeGroups(): Promise<void> {
      const activity = Context.current()
      const signal = AbortSignal.any([stopping, activity.cancellationSignal])
      let groups = (activity.info.heartbeatDetails as { groups?: GroupObservations } | undefined)?.groups ?? {}
      let runs: RunListing[] = []
      let notified = ''
      const withDeadline = <T>(call: () => Promise<T>) => client.withDeadline(Date.now() + PROBE_INTERVAL_MS, call)
      const warn = (error: unknown) =>
        void (signal.aborted || activity.log.warn(`Cannot use Temporal for alarms: ${messageOf(error)}`))
      const publish = () => reportProgress(activity, { phase: 'probing', ...{ groups } })
      publish()
      while (Object.keys(getConfig().failoverGroups).length > 0) {
        const pause = delay(PROBE_INTERVAL_MS, undefined, { signal }).catch(() => {})
        runs = (await withDeadline(() => listRuns(client, OPEN_RUNS_QUERY, 100)).catch(warn)) ?? runs
        groups = await observeGroups(getConfig(), runs, groups)
        publish()
        const state = summarize(groups, runs)
        if (state !== notified)
          await withDeadline(() => requestCheck(client, groups, signal)).then(() => {
            notified = state
          }, warn)
        await pause
        if (signal.aborted) throw ApplicationFailure.create({ message: 'The worker stops probing', category: 'BENIGN' })
      }
    },
  }
}

/** The activity of the `watchGroups` workflow. */
export type WatchActivities = ReturnType<typeof createWatchActivities>

async function observeGroups(
  config: Config,
  runs: readonly RunListing[],
  previous: GroupObservations,
): Promise<GroupObservations> {
  const observedAt = new Date().toISOString()
  const observations = Object.entries(config.failoverGroups).map(async ([group, settings]) => {
    const probe = (site: string) =>
      resolveNode(settings, site).then(
        probeSite,
        (error: unknown): SiteProbe => ({ state: 'rejecting', error: messageOf(error) }),
      )
    const probes = Object.fromEntries(
      await Promise.all(Object.keys(settings.sites).map(async (site) => [site, await probe(site)])),
    )
    const switches = runs.filter(({ type, subject }) => SWITCH_WORKFLOWS.includes(type) && subject === group)
    const restores = runs.filter(
      ({ isInPlace, subject = '' }) => isInPlace && findGroupOfSource(config, subject)?.[0] === group,
    )
    const isOutageExpected = [...switches, ...restores].some(
      ({ outcome, phase }) => outcome === 'running' && OUTAGE_PHASES.includes(phase),
    )
    const hasTwoPrimaries = previous[group]?.twoPrimariesSince || listSitesInState(probes, 'primary').length > 1
    const dnsTargets = hasTwoPrimaries ? await readDnsTargets(settings) : undefined
    const round = {
      group,
      config: settings,
      observedAt,
      probes,
      dnsTargets,
      isOutageExpected,
      openSwitch: switches[0]?.workflowId,
    }
    return [group, observeGroup(round, previous[group])]
  })
  return Object.fromEntries(await Promise.all(observations))
}

function readDnsTargets({ traffic, sites }: FailoverGroupConfig) {
  const signal = AbortSignal.timeout(DNS_TIMEOUT_MS)
  return Promise.all(
    traffic.map(async (config) => ({
      record: config.record,
      site: await findDnsSite(config, sites, signal).catch(() => undefined),
    })),
  )
}

/**
 * Returns a text that changes whenever a message may be due, and is empty if none is. It includes the start of an
 * outage, so that the check has already found a silent repository when the alarm is raised.
 */
function summarize(groups: GroupObservations, runs: readonly RunListing[]): string {
  const states = Object.entries(groups).flatMap(([group, { noPrimarySince, alarms }]) => [
    ...(noPrimarySince ? [group] : []),
    ...alarms.map(({ text }) => text),
  ])
  const urgent = runs.filter(({ type, outcome }) => outcome === 'waiting' || SWITCH_WORKFLOWS.includes(type))
  return [...states, ...urgent.map(({ workflowId, outcome, phase }) => `${workflowId} ${outcome} ${phase}`)].join()
}

/** Makes the `notify` workflow check for incidents now, instead of within a minute. */
async function requestCheck(client: Client, groups: GroupObservations, signal: AbortSignal): Promise<void> {
  const schedule = client.schedule.getHandle(NOTIFY_SCHEDULE_ID)
  const description = await schedule.describe().catch(ignoreMissingSchedule)
  if (!description || description.state.paused) return
  // Heartbeats are throttled, and the check must see these observations.
  const isPublished = async () => JSON.stringify(await readGroupObservations(client)) === JSON.stringify(groups)
  while (!(await isPublished())) await delay(500, undefined, { signal })
  const [running] = description.info.runningActions
  const sendSignal = (id: string) => client.workflow.getHandle(id).signal(CHECK_NOW_SIGNAL)
  const isSignalled = running && (await sendSignal(running.workflow.workflowId).then(() => true, ignoreMissingWorkflow))
  if (!isSignalled) await schedule.trigger(ScheduleOverlapPolicy.BUFFER_ONE)
}
