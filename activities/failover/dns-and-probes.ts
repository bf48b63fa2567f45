/** Failover activities that need only network access: DNS updates, test writes, fence commands and liveness probes. */
import type { CommandFenceConfig } from '../../src/config/schema.ts'
import type { FenceSummary, FirstWriteSummary, TrafficSummary } from '../../src/contract/failover.ts'
import { errors, type HoldfastError } from '../../src/core/errors.ts'
import { runServiceChecks } from '../../src/failover/checks/service-checks.ts'
import { writeCanaryAsClient } from '../../src/failover/checks/canary.ts'
import { type Site, siteConnectionString } from '../../src/failover/site.ts'
import { findSignsOfLife, isListening } from '../../src/failover/fence/connection-probes.ts'
import { fenceByCommand, releaseCommandFence } from '../../src/failover/fence/command-fence.ts'
import { createDnsProvider, type DnsRecordState } from '../../src/failover/dns/provider.ts'
import { withProgress } from '../runtime/context.ts'
import { createPlanActivities } from './plan.ts'
import type { Services } from '../runtime/services.ts'
import { getFailoverGroup, resolveGroupAndSite, resolveSite } from './sites.ts'

/** Creates the failover activities that run on the control queue, including planning. */
export function createFailoverActivities(services: Services) {
  const { config } = services
  return {
    ...createPlanActivities(services),
    ...createLivenessActivities(services),
    async describeGroup({ group }: { group: string }) {
      const found = getFailoverGroup(config, group)
      return {
        source: found.source,
        /** All sources that follow the primary. Their backups are blocked during a failover. */
        sources: Object.entries(config.sources).flatMap(([name, source]) =>
          name === found.source || ('group' in source && source.group === group) ? [name] : [],
        ),
        slot: found.database.slot,
        primary: found.primary,
        sites: Object.fromEntries(Object.entries(found.sites).map(([name, site]) => [name, site.host])),
      }
    },

    /**
     * Points the DNS records at the site `to`. `previous` has the values that the plan saw; a record that was changed since is not
     * overwritten.
     */
    async updateDns({ group, to, previous }: { group: string; to: string; previous: unknown[] }): Promise<TrafficSummary> {
      return withProgress(async ({ signal }) => {
        const found = getFailoverGroup(config, group)
        const summary: TrafficSummary = { changed: false, confirmedBy: [], oldAnswersUntil: '', previous: [] }
        for (const [index, traffic] of found.traffic.entries()) {
          const before = previous[index] as DnsRecordState | null
          const destination = { site: to, address: found.sites[to]?.address ?? '' }
          const report = await (await createDnsProvider(traffic)).move(destination, { signal, ...(before && { previous: before }) })
          summary.changed ||= report.changed
          summary.confirmedBy.push(...report.confirmedBy)
          summary.previous.push(report.previous)
          summary.oldAnswersUntil = [summary.oldAnswersUntil, report.oldAnswersUntil].sort().at(-1) ?? ''
        }
        return summary
      })
    },

    /**
     * Commits a test write on the new primary and runs the group's checks.
     *
     * @throws CHECK_FAILED if a check fails.
     */
    async firstGoodWrite({ group, site, epoch }: { group: string; site: string; epoch: number }): Promise<FirstWriteSummary> {
      return withProgress(async ({ signal }) => {
        const found = getFailoverGroup(config, group)
        const primary = await resolveSite(found, site, signal)
        const { at } = await writeCanaryAsClient(primary, { epoch, note: 'first successful write' })
        const checks = await runServiceChecks(found.checks, { connection: siteConnectionString(primary) }, signal)
        const failed = checks.filter((check) => !check.ok)
        if (failed.length > 0)
          throw errors.checkFailed(failed.map((check) => `${check.name}: ${check.detail}`).join('; '), { object: group })
        return { at, site, checks: checks.map(({ name, ok, detail }) => ({ name, ok, detail })) }
      })
    },

    /**
     * Powers off or isolates an unreachable host with the configured command, and confirms the effect with its read-back command.
     *
     * @throws FENCE_UNPROVEN if the site has no such command.
     */
    async fenceByCommand({ group, site }: { group: string; site: string }): Promise<FenceSummary> {
      return withProgress(async ({ signal }) => {
        const fence = findFenceCommand(config, group, site)
        if (!fence) throw await noFenceCommandError(await resolveGroupAndSite(config, { group, site }, signal))
        const started = Date.now()
        await fenceByCommand({ ...fence, signal })
        return {
          proved: true,
          how: 'command',
          clean: false,
          killed: 0,
          preparedTransactions: [],
          seconds: { command: (Date.now() - started) / 1000 },
        }
      })
    },

    /**
     * Reverses `fenceByCommand`.
     *
     * @throws FENCE_UNPROVEN if no release command is configured. An operator must then end the isolation.
     */
    async releaseFence({ group, site }: { group: string; site: string }): Promise<void> {
      await withProgress(async ({ signal }) => {
        const fence = findFenceCommand(config, group, site)
        if (!fence) return
        if (!fence.release)
          throw errors.fenceUnproven(`Cannot end the isolation of the host of ${site}: its fence has no release command`, {
            object: site,
            next: `undo by hand what ${fence.isolate[0]} did`,
          })
        await releaseCommandFence({ ...fence, signal })
      })
    },
  }
}

/** Builds the error for a site without a fence command. Suggests a manual confirmation only if the site's database does not respond. */
async function noFenceCommandError({ site }: { site: Site }): Promise<HoldfastError> {
  const reason = `the worker on the host of ${site.name} does not answer, and the group has no command that fences ${site.name}`
  if (!(await isListening(site)))
    return errors.fenceUnproven(reason, {
      object: site.name,
      next: 'make sure that the host accepts no writes, then confirm it with a second person: holdfast run attest-fenced <run> --second <name> --reason <text>',
    })
  return errors.fenceUnproven(`${site.name} is alive: its server answers at ${site.address}:${site.port}; only ${reason}`, {
    object: site.name,
    next: `start a worker there: holdfast worker --roles host:${site.host}; then holdfast run retry-step <run> <step> --reason <text>. Or abort: nothing has changed yet`,
  })
}

/** Returns the fence command of exactly this site. The other site's command would isolate the healthy host. */
function findFenceCommand(config: Services['config'], group: string, site: string) {
  return getFailoverGroup(config, group).fence.find((one) => one.type === 'command' && one.site === site) as CommandFenceConfig | undefined
}

/** The failover activities that run on the control queue. */
export type FailoverActivities = ReturnType<typeof createFailoverActivities>

interface LivenessProbeInput {
  group: string
  /** The site that is believed to be down. */
  site: string
  standby: string
  brief?: boolean
}

/**
 * Creates the activity that probes a fenced site for signs of life. Both the standby's host and the control worker serve it, to probe from
 * two networks.
 */
export function createLivenessActivities({ config }: Pick<Services, 'config'>) {
  return {
    async signsOfLife({ group, site, standby, brief = false }: LivenessProbeInput): Promise<{ signs: string[] }> {
      return withProgress(async ({ signal }) => {
        const old = await resolveGroupAndSite(config, { group, site }, signal)
        return { signs: await findSignsOfLife(old.site, await resolveSite(old.group, standby, signal), { brief }) }
      })
    },
  }
}

/**
 * Confirms that the old primary shows no sign of life.
 *
 * @throws FENCE_UNPROVEN if it still runs.
 */
export async function requireSiteDown(old: Site, standby: Site): Promise<void> {
  const signs = await findSignsOfLife(old, standby)
  if (signs.length === 0) return
  throw errors.fenceUnproven(`Cannot promote ${standby.name}: ${old.name} still runs: ${signs.join('; ')}`, {
    object: old.name,
    next: `stop ${old.name} or power off its host, then run: holdfast run retry-step <run> <step> --reason <text>`,
  })
}
