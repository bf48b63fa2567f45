/** Identifies the configuration that a drill tests, so that a later change of that configuration is noticed. */
import { hash } from 'node:crypto'
import canonicalize from 'canonicalize'
import { NO_SITE } from '../contract/drills.ts'
import { type Config, configSchema, type DrillConfig } from './schema.ts'
import { listGroupSources } from './sites.ts'
import { removeSite } from './without-site.ts'
import { isCredential, mapSettings } from '../schema/setting-kinds.ts'
import { findWarmStandby } from './lookup.ts'

/** Returns the name of the source, set, failover group or scenario that a drill tests. */
export function getDrillTarget(drill: DrillConfig): string {
  if (drill.scope === 'restore') return drill.source ?? drill.set ?? ''
  if (drill.scope === 'warm-standby') return drill.source
  return drill.scope === 'tabletop' ? drill.scenario : drill.group
}

/** Settings that change when backups are taken, how long they are kept or who is notified, but not how a recovery works. */
const UNRELATED_SETTINGS = [
  ...['schedule', 'schedules', 'every', 'windows', 'retention', 'pitrWindow', 'replicas', 'autoVerify', 'migrations', 'instanceExpiry'],
  ...['ownedBy', 'service', 'description', 'people', 'ping', 'freshness', 'shrinkThreshold', 'sizeLimit', 'warmStandby'],
  ...['id', 'limit', 'bandwidth', 'concurrentBackups'],
]
/** The password in a connection string or URL. */
const INLINE_PASSWORD = /(?<=password=)('(\\.|[^'])*'|\S+)|(?<=:\/\/)[^/@\s]+(?=@)/gi

/**
 * Returns a hash (12 hexadecimal digits) of the settings that determine the recovery which a drill tests: its scenario, and either the
 * failover group with its steps, their applications and its sources, or the restored sources. A source includes its repository and checks.
 */
export function hashDrillPlan(fullConfig: Config, drill: DrillConfig): string {
  // Rotating a credential must not invalidate a drill, and a published hash must not help to guess one.
  const config = mapSettings(configSchema, fullConfig, ({ kind, value }) =>
    isCredential(kind) ? undefined : value.replace(INLINE_PASSWORD, ''),
  )

  const scenario = drill.scenario === undefined ? undefined : config.scenarios[drill.scenario]
  const questions = drill.scope === 'tabletop' ? scenario?.questions : undefined
  // Without a site, a recovery depends on the replicas and on the site of each host.
  const isOutage = drill.scope !== 'tabletop' && (scenario?.lose ?? NO_SITE) !== NO_SITE
  const plan = {
    ...collectTested(isOutage ? removeSite(config, { site: scenario?.lose ?? '' }) : config, drill),
    scenario: scenario && { ...omitUnrelated(scenario), questions },
  }
  return hash('sha256', canonicalize(plan) ?? '').slice(0, 12)
}

function collectTested(config: Config, drill: DrillConfig): object {
  if (drill.scope === 'tabletop') return {}
  const target = getDrillTarget(drill)
  if (drill.scope === 'warm-standby') {
    const standby = findWarmStandby(config.sources[target])
    return { sources: collectSources(config, [target]), standby, server: standby && config.servers[standby.server] }
  }
  if (drill.scope === 'restore') {
    const set = drill.set === undefined ? undefined : config.sets[target]
    const members = set?.sources.map((member) => (typeof member === 'string' ? member : member.name)) ?? [target]
    return { set: omitUnrelated(set), sources: collectSources(config, members) }
  }
  const group = config.failoverGroups[target]
  const members = listGroupSources(config, target)
  const groupJson = JSON.stringify(group ?? {})
  const applications = Object.entries(config.applications).filter(([name]) => groupJson.includes(`"application":"${name}"`))
  return { group: omitUnrelated(group), sources: collectSources(config, members), applications: Object.fromEntries(applications) }
}

function collectSources({ sources, repositories }: Config, names: readonly string[]): object {
  const entries = Object.entries(sources).filter(([name]) => names.includes(name))
  return Object.fromEntries(
    entries.map(([name, source]) => {
      const { read: _, restore: __, ...verify } = source.verify
      return [name, { ...omitUnrelated(source), verify, repository: omitUnrelated(repositories[source.repository]) }]
    }),
  )
}

const omitUnrelated = (settings: object = {}): object =>
  Object.fromEntries(Object.entries(settings).filter(([key]) => !UNRELATED_SETTINGS.includes(key)))
