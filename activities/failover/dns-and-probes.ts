/** Failover activities that need only network access: DNS updates, test writes, fence commands and liveness probes. */
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import {
  type FenceSummary,
  type FirstWriteSummary,
  listFindings,
  type LostWritesNotice,
  type TrafficSummary,
} from '../../src/contract/failover.ts'
import { errors } from '../../src/core/errors.ts'
import { runServiceChecks } from '../../src/failover/checks/service-checks.ts'
import { FIRST_WRITE_NOTE, writeCanaryAsClient, writeCanaryThrough } from '../../src/failover/checks/canary.ts'
import type { DnsRecordState } from '../../src/failover/dns/records.ts'
import { type Site, siteConnectionString } from '../../src/failover/site.ts'
import { findSignsOfLife } from '../../src/failover/fence/connection-probes.ts'
import { fenceByCommand, findFenceCommand, releaseCommandFence } from '../../src/failover/fence/command-fence.ts'
import { createDnsProvider } from '../../src/failover/dns/provider.ts'
import { probeSite } from '../../src/failover/watch/probe.ts'
import { inferPrimarySite } from '../backup/source-host.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { buildPlan, type PlanRequest } from './build-plan.ts'
import { describeArchivedWal } from './describe-archived-wal.ts'
import { createPlanStepActivities } from './plan-steps.ts'
import type { Services } from '../runtime/services.ts'
import { createSiteActivities, getFailoverGroup, type SiteJob, type SiteRef } from './resolve-site.ts'
import { recordLostWrites } from './record-lost-writes.ts'
import { probePorts } from './signs-of-life.ts'
import { resolveObjectives } from '../../src/config/objectives.ts'
import { listGroupSources } from '../../src/config/sites.ts'
import { readGroupObservations } from '../../src/temporal/group-watch.ts'
import { checkSiteLoss } from '../../src/monitoring/status/site-loss.ts'

/** The failover activities that run on the control queue. */
export type FailoverActivities = ReturnType<typeof createFailoverActivities>

/** Creates the failover activities that run on the control queue, including planning. */
export function createFailoverActivities(services: Services) {
  const { config } = services
  return {
    ...createSiteActivities(services, { firstWrite, signsOfLife, isAcceptingWrites }),
    ...createPlanStepActivities(services),

    /** Only a readiness check reads the repositories, because a failover must not wait for them. */
    planSwitch: withContext(async (request: PlanRequest & { isReadinessCheck?: boolean }, { signal }) => {
      // The probes only date the outage, so a failure to read them must not stop a failover.
      const observations =
        request.mode === 'unplanned' ? await readGroupObservations(services.client).catch(() => undefined) : undefined
      const plan = await buildPlan(config, { ...request, observed: observations?.[request.group] }, signal)
      const timeline = request.facts[plan.to]?.timeline
      if (request.mode === 'unplanned' && plan.streamed && timeline !== undefined && !plan.lag.isConfirmed)
        plan.lag.archived = await describeArchivedWal(services, plan, timeline)
      if (!request.isReadinessCheck) return plan
      const checks = await checkSiteLoss(
        { config, services, client: async () => services.client },
        listGroupSources(config, request.group),
      )
      return { ...plan, checks: [...plan.checks, ...checks], text: [...plan.text, ...listFindings(checks)] }
    }),

    recordLostWrites: withContext((notice: LostWritesNotice, { signal }) => recordLostWrites(services, notice, signal)),

    probePorts: withContext(({ group: name }: { group: string }, { signal }) => {
      const group = getFailoverGroup(config, name)
      return probePorts(group, Object.keys(group.sites), signal)
    }),

    /**
     * Returns the settings of a group. With `locatesPrimary`, `from` is the site that a switch would leave now, if that
     * is known.
     */
    async describeGroup({
      group,
      scenario,
      locatesPrimary,
    }: {
      group: string
      scenario?: string
      locatesPrimary?: boolean
    }) {
      const { source, database, primary, sites, objectives } = getFailoverGroup(config, group)
      // All sources that follow the primary. Their backups are blocked during a failover.
      const sources = listGroupSources(config, group)
      const hosts = Object.fromEntries(
        Object.entries(sites).map(([name, site]) => [name, site.nodes?.map(({ host }) => host) ?? site.host]),
      )
      const from = locatesPrimary ? await inferPrimarySite(getFailoverGroup(config, group)) : undefined
      return {
        source,
        sources,
        slot: database.slot,
        primary,
        from,
        sites: hosts,
        objectives: resolveObjectives(config, objectives, scenario),
      }
    },

    /**
     * Points the group's DNS records at the site `to`. `previous` holds the record values from the time of planning. A
     * record that has changed since then is not overwritten.
     */
    updateDns: withContext(
      async ({ group, to, previous }: { group: string; to: string; previous: unknown[] }, { signal }) => {
        const { traffic, sites } = getFailoverGroup(config, group)
        const destination = { site: to, address: sites[to]?.address ?? '' }
        const summary: TrafficSummary = { changed: false, confirmedBy: [], dnsCacheExpiresAt: '', previous: [] }
        for (const [index, record] of traffic.entries()) {
          const expected = (previous[index] as DnsRecordState | null) ?? undefined
          const report = await (await createDnsProvider(record)).move(destination, { signal, previous: expected })
          summary.changed ||= report.changed
          summary.confirmedBy.push(...report.confirmedBy)
          summary.previous.push(report.previous)
          summary.dnsCacheExpiresAt = [summary.dnsCacheExpiresAt, report.dnsCacheExpiresAt].sort().at(-1) ?? ''
        }
        return summary
      },
    ),

    /**
     * Powers off or isolates an unreachable host with the configured command, and confirms the effect with the
     * configured `verify` command.
     *
     * @throws FENCE_UNVERIFIED if the site has no such command.
     */
    fenceByCommand: withContext(async ({ group, site }: SiteRef, { signal }): Promise<FenceSummary> => {
      const fence = findFenceCommand(getFailoverGroup(config, group), site)
      if (!fence)
        throw errors.fenceUnverified(
          `the worker on the host of ${site} does not answer, and the group has no command that fences ${site}`,
          {
            object: site,
            next: `start that worker and retry the step; or make sure that ${site} accepts no writes, and confirm it with a second person: holdfast run attest-fenced <run> --second <name> --reason <text>`,
          },
        )
      const started = Date.now()
      await fenceByCommand({ ...fence, signal })
      const seconds = { command: (Date.now() - started) / 1000 }
      return { verified: true, method: 'command', clean: false, killed: 0, preparedTransactions: [], seconds }
    }),

    /**
     * Ends the isolation of a fenced host by running the configured release command.
     *
     * @throws FENCE_UNVERIFIED if no release command is configured. An operator must then end the isolation.
     */
    releaseFence: withContext(async ({ group, site }: SiteRef, { signal }) => {
      const fence = findFenceCommand(getFailoverGroup(config, group), site)
      if (!fence) return
      if (!fence.release)
        throw errors.fenceUnverified(
          `Cannot end the isolation of the host of ${site}: its fence has no release command`,
          {
            object: site,
            next: `undo the effect of ${fence.isolate[0]} manually`,
          },
        )
      await releaseCommandFence({ ...fence, signal })
    }),
  }
}

/**
 * The longest wait for DNS caches before the write through `clientConnection`. It must fit into the timeout of the
 * activity.
 */
const MAX_CLIENT_WAIT_SECONDS = 80

/**
 * Commits a test write on the new primary, and another through `clientConnection` if that is set. Then runs the group's
 * checks.
 *
 * @throws CHECK_FAILED if a check fails.
 */
async function firstWrite(
  { group, site, signal }: SiteJob,
  input: SiteRef & { epoch: number },
): Promise<FirstWriteSummary> {
  let { at } = await writeCanaryAsClient(site, { epoch: input.epoch, note: FIRST_WRITE_NOTE })
  if (group.clientConnection) {
    const timeoutMs = Math.min(MAX_CLIENT_WAIT_SECONDS, 20 + Math.max(0, ...group.traffic.map(({ ttl }) => ttl))) * 1000
    at = (
      await writeCanaryThrough(await resolveSecret(group.clientConnection), site, input.epoch, { timeoutMs, signal })
    ).at
  }
  const checks = await runServiceChecks(group.checks, { connection: siteConnectionString(site) }, signal)
  const failures = checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
  if (failures.length > 0) throw errors.checkFailed(failures.join('; '), { object: input.group })
  return { at, site: site.name, checks: checks.map(({ kind, name, ok, detail }) => ({ kind, name, ok, detail })) }
}

/**
 * Returns any evidence that a supposedly failed site is still running. This activity runs on both the standby's host
 * and the control worker, so that the site is probed from two networks.
 */
export async function signsOfLife(
  { site, getSite }: SiteJob,
  { standby, brief = false }: { standby: string; brief?: boolean },
) {
  return { signs: await findSignsOfLife(site, await getSite(standby), { brief }) }
}

/** Returns true if the site's server answers over the network as a writable primary. */
export const isAcceptingWrites = async ({ site }: SiteJob): Promise<boolean> =>
  (await probeSite(site)).state === 'primary'

/**
 * Confirms that the old primary shows no sign of life.
 *
 * @throws FENCE_UNVERIFIED if the old primary still runs.
 */
export async function requireSiteDown(old: Site, standby: Site): Promise<void> {
  const signs = await findSignsOfLife(old, standby)
  if (signs.length === 0) return
  throw errors.fenceUnverified(`Cannot promote ${standby.name}: ${old.name} still runs: ${signs.join('; ')}`, {
    object: old.name,
    next: `stop ${old.name} or power off its host, then run: holdfast run retry-step <run> <step> --reason <text>`,
  })
}
