/**
 * The background tasks of a worker for failover groups: keeping `watchGroups` running, recording promotions, and
 * fencing replaced primaries.
 */
import { type Client, WorkflowExecutionAlreadyStartedError } from '@temporalio/client'
import { getOtherSiteName, resolveNode, resolveSite } from '../activities/failover/resolve-site.ts'
import { until } from '../src/util/concurrency/wait.ts'
import { getSourceConfig, listSourceRepositories } from '../src/config/lookup.ts'
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import { listGroupSources } from '../src/config/sites.ts'
import { type CompletedFence, WATCH_GROUPS } from '../src/contract/group-watch.ts'
import { CONTROL_QUEUE } from '../src/contract/queues-and-roles.ts'
import { recordPrimaryProbe } from '../src/failover/outage-start.ts'
import { requireLocalSite } from '../src/failover/site-location.ts'
import { fenceIfReplaced } from '../src/failover/watch/complete-fence.ts'
import { PROBE_INTERVAL_MS, probeSite } from '../src/failover/watch/probe.ts'
import { logger } from '../src/util/logging/logger.ts'
import type { Catalog } from '../src/repository/catalog/catalog.ts'
import type { Promotion } from '../src/repository/catalog/signed-promotions.ts'
import { isRecentObservation, readGroupObservations } from '../src/temporal/group-watch.ts'
import { RESTART_INTERVAL_MS, repeat, withNewClient } from './background-tasks.ts'
import { openServices } from './services.ts'
import { listGroupServers, usesPatroni } from '../src/config/nodes.ts'

const log = logger('groups')

/** A repository may be in the lost site, and must not delay the fence. */
const REPOSITORY_TIMEOUT_MS = 10_000

/** A site on a host of this worker. */
interface WatchedSite {
  config: Config
  group: string
  settings: FailoverGroupConfig
  site: string
  host: string
  /** The repositories of the group's sources. */
  repositories: string[]
  /** Throws PROCESS_TIMEOUT if the repository does not answer, and CANCELLED if the worker stops. */
  withCatalog<T>(repository: string, use: (catalog: Catalog) => Promise<T>): Promise<T>
}

/**
 * Starts the tasks. They do not use the worker's connection, because a host must fence its server even if Temporal is
 * unreachable, and because a connection that has lived through a partition recovers slowly.
 *
 * @returns A function that stops the tasks. It waits for a fence in progress.
 */
export function startGroupWatch(config: Config, roles: { control: boolean; hosts: string[] }): () => Promise<void> {
  const stopping = new AbortController()
  const groups = Object.entries(config.failoverGroups)
  const services = openServices(config)
  const withCatalog: WatchedSite['withCatalog'] = async (repository, use) => {
    const call = async () => ({ result: await use(await services.catalog(repository)) })
    return (
      await until(call, {
        timeoutMs: REPOSITORY_TIMEOUT_MS,
        label: `the repository ${repository}`,
        signal: stopping.signal,
      })
    ).result
  }
  const tasks = groups.flatMap(([group, settings]) => {
    const ofSources = listGroupSources(config, group).flatMap((source) =>
      listSourceRepositories(getSourceConfig(config, source)),
    )
    return listGroupServers(settings)
      .filter(({ host }) => roles.hosts.includes(host))
      .map(({ site, host }) => ({
        config,
        group,
        settings,
        site,
        host,
        repositories: [...new Set(ofSources)],
        withCatalog,
      }))
      .flatMap((watched) => [
        repeat(`check whether ${watched.site} must be fenced`, PROBE_INTERVAL_MS, stopping.signal, () =>
          guardSite(watched),
        ),
        repeat(
          `record the promotion of ${watched.site}`,
          PROBE_INTERVAL_MS,
          stopping.signal,
          createPromotionRecorder(watched),
        ),
      ])
  })
  const options = {
    workflowId: WATCH_GROUPS,
    taskQueue: CONTROL_QUEUE,
    workflowIdConflictPolicy: 'USE_EXISTING',
  } as const
  const startWatch = () => withNewClient(config, ({ workflow }) => workflow.start(WATCH_GROUPS, options))
  if (roles.control && groups.length > 0)
    tasks.push(repeat(`start ${WATCH_GROUPS}`, RESTART_INTERVAL_MS, stopping.signal, startWatch))
  return async () => {
    stopping.abort()
    await Promise.all(tasks)
    await services.close().catch(() => {})
  }
}

/** Returns true if one of the hosts runs a site of a failover group. */
export const hasSite = ({ failoverGroups }: Config, { hosts }: { hosts: string[] }): boolean =>
  Object.values(failoverGroups)
    .flatMap(listGroupServers)
    .some(({ host }) => hosts.includes(host))

function formatServer({ sites }: FailoverGroupConfig, site: string): string {
  return `${sites[site]?.address}:${sites[site]?.port}`
}

/**
 * Returns a task that signs the timeline on which the site accepts writes, regardless of who promoted it. It writes to
 * each repository once.
 */
function createPromotionRecorder({
  group,
  settings,
  site,
  repositories,
  withCatalog,
}: WatchedSite): () => Promise<void> {
  const recorded = new Map<string, string>()
  return async () => {
    if (usesPatroni(settings)) return
    const { state, systemId, timeline, forks } = await probeSite(await resolveNode(settings, site))
    if (state !== 'primary' || !systemId || !timeline || !forks?.length) return
    const promotion = { group, site, server: formatServer(settings, site), systemId, timeline, forks }
    const text = JSON.stringify(promotion)
    const write = async (repository: string) => {
      await withCatalog(repository, (catalog) => catalog.recordPromotion(promotion))
      recorded.set(repository, text)
    }
    await Promise.all(repositories.filter((repository) => recorded.get(repository) !== text).map(write))
  }
}

/** Merges the repositories that answer, because a record may have reached only some. */
async function listPromotions(
  { group, settings, repositories, withCatalog }: WatchedSite,
  timeline: number,
): Promise<Promotion[]> {
  const list = (repository: string) =>
    withCatalog(repository, (catalog) => catalog.listPromotions(group, timeline)).catch(() => [])
  return (await Promise.all(repositories.map(list)))
    .flat()
    .filter(({ site, server }) => server === formatServer(settings, site))
}

async function guardSite(watched: WatchedSite): Promise<void> {
  const { config, group, settings, site, host } = watched
  const other = await resolveSite(settings, getOtherSiteName(settings, site))
  const local = await resolveNode(settings, site, host)
  await requireLocalSite(local, other)
  await recordPrimaryProbe(local, other).catch((error: unknown) =>
    log.debug({ error }, 'cannot record the probe of the primary'),
  )
  await fenceIfReplaced(local, {
    group,
    primary: other.name,
    primaryHost: other.host,
    controlPlane: config.temporal.address,
    async probeOtherSite() {
      const probe = await probeSite(other)
      if (probe.state === 'standby' || probe.timeline !== undefined) return probe
      // The sites may be cut from each other while the control worker reaches both.
      const observation = (await withNewClient(config, readGroupObservations).catch(() => undefined))?.[group]
      return isRecentObservation(observation, Date.now()) ? observation.sites[other.name] : undefined
    },
    listPromotions: (timeline) => listPromotions(watched, timeline),
    report: (fence) => withNewClient(config, (client) => startRecordFence(client, fence)),
  })
}

async function startRecordFence({ workflow }: Client, fence: CompletedFence): Promise<void> {
  const workflowId = `recordFence/${fence.group}/${fence.fencedAt}`
  await workflow
    .start('recordFence', {
      workflowId,
      taskQueue: CONTROL_QUEUE,
      workflowIdReusePolicy: 'REJECT_DUPLICATE',
      args: [fence],
      memo: { fence },
    })
    .catch((error: unknown) => {
      if (!(error instanceof WorkflowExecutionAlreadyStartedError)) throw error
    })
}
