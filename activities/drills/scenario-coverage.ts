/** Decides whether a drill can test its scenario, and lists the parts of the scenario that it does not test. */
import { getDrillSubject } from '../../src/config/drill-plan.ts'
import {
  getHostSite,
  getSourceConfig,
  listSourceArchives,
  listSourceRepositories,
  getWarmStandby,
} from '../../src/config/lookup.ts'
import type { Config, DrillConfig } from '../../src/config/schema.ts'
import { listSiteNames } from '../../src/config/sites.ts'
import { removeSite } from '../../src/config/without-site.ts'
import { NO_SITE, type SiteOutage } from '../../src/contract/drills.ts'
import { errors } from '../../src/core/errors.ts'
import { formatShortList } from '../../src/core/format.ts'
import { listSetMembers } from '../../src/restore/choose-set.ts'

/** How much of its scenario a drill tests. */
export interface ScenarioCoverage {
  /** The site that the drill may not use. */
  outage?: SiteOutage
  /** The untested parts, in addition to the parts that the scope reports. */
  untested?: string[]
}

function listRestoredSources(config: Config, drill: DrillConfig): string[] {
  if (drill.scope === 'rehearsal') return [config.failoverGroups[drill.group]?.source ?? []].flat()
  if (drill.scope !== 'restore') return []
  return drill.set === undefined ? [getDrillSubject(drill)] : listSetMembers(config, drill.set).map(({ name }) => name)
}

/** Returns an empty object for a tabletop exercise, and for a restore drill in an installation without sites. */
export function describeCoverage(config: Config, drill: DrillConfig): ScenarioCoverage {
  const { scope, scenario } = drill
  const lose = scenario && config.scenarios[scenario]?.lose
  const outage = lose && lose !== NO_SITE ? { site: lose, host: 'host' in drill ? drill.host : undefined } : undefined
  if (
    scope === 'tabletop' ||
    (['restore', 'warm-standby'].includes(scope) && !outage && listSiteNames(config).length === 0)
  )
    return {}
  const restored = scope === 'warm-standby' ? [drill.source] : listRestoredSources(config, drill)
  const others = Object.keys(config.sources).filter((name) => !restored.includes(name))
  const untested = [
    outage
      ? `The loss of Temporal, of control and data workers, of key files and of scratch servers: Holdfast does not know whether they are in ${lose}.`
      : 'The loss of a site: the drill could use every repository and host.',
    'The time until the failure is detected, and until a person reacts.',
    ...(others.length > 0 ? [`The restore of ${formatShortList(others)}.`] : []),
  ]
  return { outage, untested }
}

/**
 * Refuses a drill that could pass without testing its scenario.
 *
 * @throws NOT_READY if the scenario does not say which site is lost, or if the drill needs a repository, host or server
 * that is in the lost site or names no site.
 */
export function requireTestableScenario(config: Config, drill: DrillConfig): void {
  const { scenario = '' } = drill
  const { outage, untested } = describeCoverage(config, drill)
  if (outage) requireSurvivors(config, drill, outage)
  else if (untested && config.scenarios[scenario]?.lose !== NO_SITE)
    throw errors.notReady(`The scenario ${scenario} was not tested, because it does not say which site is lost`, {
      object: scenario,
      next: `set scenarios.${scenario}.lose in holdfast.yaml to the lost site, or to ${NO_SITE} if no site is lost`,
    })
}

function requireSurvivors(config: Config, drill: DrillConfig, outage: SiteOutage): void {
  const { site, host } = outage
  const refuse = (problem: string, next: string) =>
    errors.notReady(`Cannot recover without ${site}: ${problem}`, { object: site, next })
  const explainHost = (name: string) =>
    `the host ${name} ${getHostSite(config, name) ? `is in ${site}` : 'has no site under hosts'}`
  const chooseHost = 'set host of the drill to a host in another site, and name its site under hosts'
  const remaining = removeSite(config, outage)
  if (drill.scope === 'failover')
    throw refuse(
      'a failover drill is a planned switch, which needs both sites',
      `holdfast drill run --scope rehearsal --scenario ${drill.scenario} ${drill.group}`,
    )
  if (host !== undefined && (getHostSite(config, host) ?? site) === site) throw refuse(explainHost(host), chooseHost)
  const standbyHost = drill.scope === 'warm-standby' ? getWarmStandby(config, drill.source).server.host : undefined
  if (standbyHost !== undefined && (getHostSite(config, standbyHost) ?? site) === site)
    throw refuse(
      explainHost(standbyHost),
      "set host of the standby's server to a host in another site, and name its site under hosts",
    )
  if (drill.scope === 'rehearsal' && Object.keys(remaining.failoverGroups[drill.group]?.sites ?? {}).length === 0)
    throw refuse(`both servers of ${drill.group} are there`, 'move the standby to another site')
  for (const name of listRestoredSources(config, drill)) {
    const source = getSourceConfig(config, name)
    const [archive] = listSourceArchives(source)
    const replicate = `set the site of each repository, and add a repository in another site to sources.${name}.replicas`
    const locate = (repository: string) => `${repository} (${config.repositories[repository]?.site ?? 'no site'})`
    if (!remaining.sources[name])
      throw refuse(
        `the backups of ${name} are only in ${listSourceRepositories(source).map(locate).join(', ')}`,
        replicate,
      )
    if (archive && !remaining.archives[archive]) throw refuse(`no other site has the WAL archive ${archive}`, replicate)
    if (drill.scope === 'restore' && source.host && !remaining.sources[name].host)
      throw refuse(`${name} is restored on its own host, but ${explainHost(source.host)}`, chooseHost)
  }
}
