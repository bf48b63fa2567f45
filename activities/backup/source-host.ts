/** Decides which host runs the activities of a source. A source in a failover group moves with the primary. */
import { listReplicaTargets } from '../../src/config/lookup.ts'
import { type Config, type FailoverGroupConfig, type SiteConfig, type SourceConfig, usesPgbackrest } from '../../src/config/schema.ts'
import { findGroupOfPhysicalSource, listSourceSites } from '../../src/config/sites.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import type { PgbackrestConfig } from '../../src/drivers/postgres-physical/config.ts'
import { readPosition, withSite } from '../../src/failover/site.ts'
import { requireLocalSite } from '../../src/failover/site-location.ts'
import { getSourceConfig } from '../runtime/services.ts'
import { resolveSite, resolveSitePair } from '../failover/resolve-site.ts'

/**
 * Returns the name of the site that currently accepts writes.
 *
 * @throws SOURCE_UNREACHABLE if no site or both sites accept writes.
 */
export async function findPrimarySite(group: FailoverGroupConfig): Promise<string> {
  const roles = await probeSiteRoles(group)
  const primaries = roles.filter((probe) => probe.primary)
  if (primaries.length === 1 && primaries[0]) return primaries[0].site
  const summary = roles.map((probe) => `${probe.site}: ${probe.primary ? 'accepts writes' : (probe.error ?? 'standby')}`).join('; ')
  throw errors.sourceUnreachable(primaries.length > 1 ? `both sites accept writes: ${summary}` : `no site accepts writes: ${summary}`, {
    next:
      primaries.length > 1
        ? 'stop one of the two sites now: clients may be writing to both'
        : 'fail over: holdfast failover <group> --reason <text>',
    retryable: false,
  })
}

/**
 * Selects the server of a failover group whose host will run repository-only work. Prefers the primary with the newest timeline. Without one, falls
 * back to a reachable server, preferably on the host `configured`, so that restores work during an outage. If no server answers, prefers a
 * host that refuses the connection to a silent one, which may be lost.
 */
async function selectRepositorySite(group: FailoverGroupConfig, configured: string | undefined): Promise<string | undefined> {
  const roles = await probeSiteRoles(group)
  const primaries = roles.filter((probe) => probe.primary)
  if (primaries.length > 0) return primaries.sort((a, b) => (b.timeline ?? 0) - (a.timeline ?? 0))[0]?.site
  const isConfigured = ({ site }: { site: string }) => group.sites[site]?.host === configured
  const answering = roles.filter(({ error }) => error === undefined)
  const refusing = roles.filter(({ error = '' }) => /ECONNREFUSED|the database system is/.test(error))
  const candidates = answering.length > 0 ? answering : refusing
  return (candidates.find(isConfigured) ?? candidates[0] ?? roles.find(isConfigured))?.site
}

/**
 * Selects the server of a failover group whose data a restore in place will replace. In order of preference:
 * 1. The running primary.
 * 2. The unreachable server, if the other server is a running standby.
 * 3. The primary named in the configuration.
 *
 * @throws SOURCE_UNREACHABLE if both servers accept writes.
 */
async function selectRestoreSite(group: FailoverGroupConfig): Promise<string> {
  const roles = await probeSiteRoles(group)
  if (roles.some(({ primary }) => primary)) return findPrimarySite(group)
  const standbys = roles.filter(({ error }) => error === undefined)
  const others = roles.filter(({ error }) => error !== undefined)
  return standbys.length === 1 && others[0] ? others[0].site : group.primary
}

interface SiteRoleProbe {
  site: string
  primary: boolean
  timeline?: number
  /** The connection error, if the site did not respond. */
  error?: string
}

function probeSiteRoles(group: FailoverGroupConfig): Promise<SiteRoleProbe[]> {
  return Promise.all(
    Object.keys(group.sites).map(async (site) => {
      try {
        const { standby, timeline } = await withSite(await resolveSite(group, site), readPosition)
        return { site, primary: !standby, timeline }
      } catch (error) {
        return { site, primary: false, error: messageOf(error) || 'no answer' }
      }
    }),
  )
}

/**
 * Returns the host that must run activities that connect to the source, or undefined if any worker can run them. For a pgBackRest source in
 * a failover group, this is the host of the current primary.
 *
 * @throws SOURCE_UNREACHABLE if that failover group does not have exactly one primary.
 */
export async function resolveLiveHost(config: Config, name: string): Promise<string | undefined> {
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  return group ? group.sites[await findPrimarySite(group)]?.host : getSourceConfig(config, name).host
}

/** Returns the host for a restore in place. Also works while a failover group has no primary. */
export async function resolveRestoreHost(config: Config, name: string): Promise<string | undefined> {
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  return group ? group.sites[await selectRestoreSite(group)]?.host : getSourceConfig(config, name).host
}

/** Returns the host for activities that use only a source's repository and not its database. Works even while a failover group is down. */
export async function resolveRepositoryHost(config: Config, name: string): Promise<string | undefined> {
  const { host } = getSourceConfig(config, name)
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  const site = group && (await selectRepositorySite(group, host))
  return (site !== undefined && group?.sites[site]?.host) || host
}

/**
 * Returns the site (primary or standby server) of the source's failover group that runs on `host`. Returns undefined if no site runs on
 * that host, or if the source does not use pgBackRest.
 */
export function findSiteOnHost(config: Config, name: string, host: string | undefined): SiteConfig | undefined {
  return listSourceSites(config, name).find((site) => site.host === host)
}

/**
 * Requires that the site on `host` is on this machine, if the source is a physical source of a failover group.
 *
 * @throws WRONG_HOST if the site is elsewhere, or if nothing shows where it is.
 */
export async function requireLocalSourceSite(config: Config, name: string, host: string | undefined): Promise<void> {
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  const site = Object.entries(group?.sites ?? {}).find(([, site]) => site.host === host)?.[0]
  if (group && site) await requireLocalSite(...(await resolveSitePair(group, site)))
}

/**
 * Returns the configuration of a source as it applies on `host`. If the source uses pgBackRest and `host` runs a server of its failover
 * group, the result has that server's paths and service commands.
 *
 * @param repository - Selects the pgBackRest repository that the driver uses. If it is a replica, it changes places with the source's own
 *   repository in the result. Other drivers ignore it.
 */
export function getSourceConfigOnHost(config: Config, name: string, host: string | undefined, repository?: string): SourceConfig {
  const configured = getSourceConfig(config, name)
  if (!usesPgbackrest(configured)) return configured
  const source = applySiteSettings(configured, findSiteOnHost(config, name, host))
  const targets = listReplicaTargets(source)
  const selected = targets.find(({ to }) => to === repository)
  if (!selected?.pgbackrestConfig) return source
  const own = { ...selected, to: source.repository, pgbackrestConfig: source.pgbackrestConfig }
  const replicas = targets.map((target) => (target === selected ? own : target))
  return { ...source, repository: selected.to, pgbackrestConfig: selected.pgbackrestConfig, replicas }
}

function applySiteSettings(source: PgbackrestConfig, site: SiteConfig | undefined): PgbackrestConfig {
  if (!site) return source
  const { osUser = source.osUser, pgbackrestConfig = source.pgbackrestConfig, binDir, dataDir, supervisor } = site
  const service = { stop: supervisor.stop, start: supervisor.start }
  return { ...source, host: site.host, osUser, pgbackrestConfig, binDir, dataDir, service }
}
