/** Decides which host runs the activities of a source. A source in a failover group moves with the primary. */
import { type Config, type FailoverGroupConfig, isPostgres, type SiteConfig, type SourceConfig } from '../src/config/schema.ts'
import { HoldfastError, messageOf } from '../src/core/errors.ts'
import { readPosition, withSite } from '../src/failover/database/site.ts'
import { sourceOf } from './services.ts'
import { siteOf } from './sites.ts'

/** Returns the name and configuration of the failover group that a source belongs to, if any. */
export function groupOfSource(config: Config, source: string): [string, FailoverGroupConfig] | undefined {
  const configured = config.sources[source]
  const named = configured && isPostgres(configured) ? configured.group : undefined
  return Object.entries(config.failoverGroups).find(([name, group]) => name === named || group.source === source)
}

/**
 * Returns the name of the site that currently accepts writes.
 *
 * @throws SOURCE_UNREACHABLE if no site or both sites accept writes.
 */
export async function primarySite(group: FailoverGroupConfig): Promise<string> {
  const asked = await askSites(group)
  const primaries = asked.filter((one) => one.primary)
  if (primaries.length === 1 && primaries[0]) return primaries[0].site
  const said = asked.map((one) => `${one.site}: ${one.primary ? 'takes writes' : one.why || 'standby'}`).join('; ')
  throw new HoldfastError(
    'SOURCE_UNREACHABLE',
    primaries.length > 1 ? `both sites take writes: ${said}` : `no site takes writes: ${said}`,
    {
      next:
        primaries.length > 1
          ? 'stop one of the two now: clients may be writing to both'
          : 'fail over: holdfast failover <group> --reason <text>',
      retryable: false,
    },
  )
}

/**
 * Selects the site for work that needs only the repository: the primary, if there is exactly one. Otherwise selects a reachable site,
 * preferably on the configured host, because restores must work during an outage.
 */
async function repositorySite(group: FailoverGroupConfig, configured: string | undefined): Promise<string | undefined> {
  const asked = await askSites(group)
  const primaries = asked.filter((one) => one.primary)
  if (primaries.length === 1) return primaries[0]?.site
  const isConfigured = ({ site }: { site: string }) => group.sites[site]?.host === configured
  const answering = asked.filter((one) => !one.why)
  return (answering.find(isConfigured) ?? answering[0] ?? asked.find(isConfigured))?.site
}

/**
 * Selects the site for a restore in place: the primary, or else the site that is not the standby. If the roles do not decide it, selects
 * the configured primary site.
 *
 * @throws SOURCE_UNREACHABLE if both sites accept writes.
 */
async function siteToRestore(group: FailoverGroupConfig): Promise<string> {
  const asked = await askSites(group)
  if (asked.some(({ primary }) => primary)) return primarySite(group)
  const standbys = asked.filter(({ why }) => why === '')
  const others = asked.filter(({ why }) => why !== '')
  return standbys.length === 1 && others[0] ? others[0].site : group.primary
}

interface Asked {
  site: string
  primary: boolean
  /** The connection error, or an empty string if the site responded. */
  why: string
}

function askSites(group: FailoverGroupConfig): Promise<Asked[]> {
  return Promise.all(
    Object.keys(group.sites).map(async (site) => {
      try {
        return { site, primary: !(await withSite(await siteOf(group, site), readPosition)).standby, why: '' }
      } catch (error) {
        return { site, primary: false, why: messageOf(error) || 'no answer' }
      }
    }),
  )
}

/**
 * Returns the host for work on the live source, or undefined if any data worker can do it.
 *
 * @throws SOURCE_UNREACHABLE if the failover group of a `postgres-physical` source has no primary, or two.
 */
export async function currentHost(config: Config, name: string): Promise<string | undefined> {
  const source = sourceOf(config, name)
  const pair = groupOfSource(config, name)
  if (source.driver !== 'postgres-physical') return source.host
  return pair ? pair[1].sites[await primarySite(pair[1])]?.host : source.host
}

/** Returns the host for a restore in place. Also works while a failover group has no primary. */
export async function hostToRestore(config: Config, name: string): Promise<string | undefined> {
  const pair = pairOf(config, name)
  return pair ? pair[1].sites[await siteToRestore(pair[1])]?.host : sourceOf(config, name).host
}

/** Returns the failover group of a `postgres-physical` source. Other drivers do not replace a whole site when they restore. */
export const pairOf = (config: Config, name: string): [string, FailoverGroupConfig] | undefined =>
  sourceOf(config, name).driver === 'postgres-physical' ? groupOfSource(config, name) : undefined

/** Returns the site on `host`, if the source is a `postgres-physical` source in a failover group. */
export function sideAt(config: Config, name: string, host: string | undefined): SiteConfig | undefined {
  return Object.values(pairOf(config, name)?.[1].sites ?? {}).find((one) => one.host === host)
}

/** Returns the host for work that needs only the repository. Works in any state of a failover group. */
export async function repositoryHost(config: Config, name: string): Promise<string | undefined> {
  const source = sourceOf(config, name)
  const pair = groupOfSource(config, name)
  if (source.driver !== 'postgres-physical') return source.host
  const site = pair && (await repositorySite(pair[1], source.host))
  return (site !== undefined && pair?.[1].sites[site]?.host) || source.host
}

/** Lists all hosts that may have files of this source. Empty if any data worker runs its activities. */
export function hostsOfSource(config: Config, name: string): string[] {
  const source = sourceOf(config, name)
  if (source.driver !== 'postgres-physical') return source.host ? [source.host] : []
  const sites = Object.values(groupOfSource(config, name)?.[1].sites ?? {})
  return [...new Set([source.host, ...sites.map(({ host }) => host)])]
}

/**
 * Returns the configuration of a source on `host`. On a site of its failover group, the site's paths and service commands override the
 * source's settings.
 */
export function sourceAt(config: Config, name: string, host: string | undefined): SourceConfig {
  const source = sourceOf(config, name)
  const site = sideAt(config, name, host)
  if (source.driver !== 'postgres-physical' || !site) return source
  const { osUser, pgbackrestConfig, binDir, dataDir, supervisor } = site
  const service = { stop: supervisor.stop, start: supervisor.start }
  const own = { ...(osUser && { osUser }), ...(pgbackrestConfig && { pgbackrestConfig }) }
  return { ...source, host: site.host, binDir, dataDir, service, ...own }
}
