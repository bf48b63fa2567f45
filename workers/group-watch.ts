/** The background tasks of a worker for failover groups: keeping `watchGroups` running, and completing the fences of its own hosts. */
import { type Client, WorkflowExecutionAlreadyStartedError } from '@temporalio/client'
import { getOtherSiteName, resolveSite } from '../activities/failover/resolve-site.ts'
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import { type CompletedFence, WATCH_GROUPS } from '../src/contract/group-watch.ts'
import { CONTROL_QUEUE } from '../src/contract/queues-and-roles.ts'
import { recordPrimaryProbe } from '../src/failover/outage-start.ts'
import { requireLocalSite } from '../src/failover/site-location.ts'
import { completePendingFence } from '../src/failover/watch/complete-fence.ts'
import { PROBE_INTERVAL_MS, probeSite } from '../src/failover/watch/probe.ts'
import { logger } from '../src/observability/logger.ts'
import { isRecentObservation, readGroupObservations } from '../src/temporal/group-watch.ts'
import { RESTART_INTERVAL_MS, repeat, withNewClient } from './background-tasks.ts'

const log = logger('groups')

/**
 * Starts the tasks. They do not use the worker's connection, because a host must fence its server even if Temporal is unreachable, and
 * because a connection that has lived through a partition recovers slowly.
 *
 * @returns A function that stops the tasks. It waits for a fence in progress.
 */
export function startGroupWatch(config: Config, roles: { control: boolean; hosts: string[] }): () => Promise<void> {
  const stopping = new AbortController()
  const groups = Object.entries(config.failoverGroups)
  const tasks = groups.flatMap(([group, settings]) =>
    Object.entries(settings.sites)
      .filter(([, { host }]) => roles.hosts.includes(host))
      .map(([site]) =>
        repeat(`complete the fence of ${site}`, PROBE_INTERVAL_MS, stopping.signal, () => guardSite(config, group, settings, site)),
      ),
  )
  const options = { workflowId: WATCH_GROUPS, taskQueue: CONTROL_QUEUE, workflowIdConflictPolicy: 'USE_EXISTING' } as const
  const startWatch = () => withNewClient(config, ({ workflow }) => workflow.start(WATCH_GROUPS, options))
  if (roles.control && groups.length > 0) tasks.push(repeat(`start ${WATCH_GROUPS}`, RESTART_INTERVAL_MS, stopping.signal, startWatch))
  return async () => {
    stopping.abort()
    await Promise.all(tasks)
  }
}

async function guardSite(config: Config, group: string, settings: FailoverGroupConfig, site: string): Promise<void> {
  const other = await resolveSite(settings, getOtherSiteName(settings, site))
  const local = await resolveSite(settings, site)
  await requireLocalSite(local, other)
  await recordPrimaryProbe(local, other).catch((error: unknown) => log.debug({ error }, 'cannot record the probe of the primary'))
  await completePendingFence(local, {
    group,
    primary: other.name,
    primaryHost: other.host,
    async probeOtherSite() {
      const probe = await probeSite(other)
      if (probe.state === 'standby' || probe.timeline !== undefined) return probe
      // The sites may be cut from each other while the control worker reaches both.
      const observation = (await withNewClient(config, readGroupObservations).catch(() => undefined))?.[group]
      return isRecentObservation(observation, Date.now()) ? observation.sites[other.name] : undefined
    },
    report: (fence) => withNewClient(config, (client) => startRecordFence(client, fence)),
  })
}

async function startRecordFence({ workflow }: Client, fence: CompletedFence): Promise<void> {
  const workflowId = `recordFence/${fence.group}/${fence.fencedAt}`
  await workflow
    .start('recordFence', { workflowId, taskQueue: CONTROL_QUEUE, workflowIdReusePolicy: 'REJECT_DUPLICATE', args: [fence] })
    .then(() => log.warn(fence, 'fenced the old primary'))
    .catch((error: unknown) => {
      if (!(error instanceof WorkflowExecutionAlreadyStartedError)) throw error
    })
}
