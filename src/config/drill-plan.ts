/** Identifies the configuration that a drill tests, so that a later change of that configuration is noticed. */
import { hash } from 'node:crypto'
import canonicalize from 'canonicalize'
import { NO_SITE } from '../contract/drills.ts'
import { type Config, configSchema, type DrillConfig } from './schema.ts'
import { listGroupSources } from './sites.ts'
import { removeSite } from './without-site.ts'
import { isCredential, mapSettings } from '../util/settings/setting-kinds.ts'
import { KEYWORD_VALUE } from '../core/conninfo-patterns.ts'
import { findWarmStandby, getHostSite, getMemberName, listSourceArchives } from './lookup.ts'

/** Returns the name of the source, set, failover group or scenario that a drill tests. */
export function getDrillSubject(drill: DrillConfig): string {
  if (drill.scope === 'restore') return drill.source ?? drill.set ?? ''
  if (drill.scope === 'warm-standby') return drill.source
  return drill.scope === 'tabletop' ? drill.scenario : drill.group
}

/**
 * Settings that change when backups are taken, how long they are kept or who is notified, but not how a recovery works.
 */
const UNRELATED_SETTINGS = [
  ...[
    'schedule',
    'schedules',
    'every',
    'windows',
    'retention',
    'pitrWindow',
    'replicas',
    'autoVerify',
    'migrations',
    'instanceExpiry',
  ],
  ...[
    'ownedBy',
    'service',
    'description',
    'people',
    'ping',
    'freshness',
    'shrinkThreshold',
    'sizeLimit',
    'warmStandby',
  ],
  ...['id', 'limit', 'bandwidth', 'concurrentBackups', 'notice', 'channels'],
]
/** The password in a connection string or URL. */
const INLINE_PASSWORD = new RegExp(`(?<=password *= *)(?:${KEYWORD_VALUE}|\\S+)|(?<=://)[^/@\\s]+(?=@)`, 'gi')

/**
 * Returns a hash (12 hexadecimal digits) of the settings that a drill's verdict depends on: the drill's own settings,
 * its scenario, the server and host that it uses, and either the failover group with its steps, their applications and
 * its sources, or the restored sources. A source includes its checks, its repository and the repositories of its WAL
 * archives.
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
  const standby = drill.scope === 'warm-standby' ? findWarmStandby(config.sources[drill.source]) : undefined
  const server = config.servers[('server' in drill ? drill : standby)?.server ?? '']
  const hosts = ['host' in drill ? drill.host : undefined, server?.host]
  const plan = {
    ...{ drill: omitUnrelated(drill), standby, server },
    sites: isOutage && hosts.map((host) => host && getHostSite(config, host)),
    ...collectTested(isOutage ? removeSite(config, { site: scenario?.lose ?? '' }) : config, drill),
    scenario: scenario && { ...omitUnrelated(scenario), questions },
  }
  return hash('sha256', canonicalize(plan) ?? '').slice(0, 12)
}

function collectTested(config: Config, drill: DrillConfig): object {
  if (drill.scope === 'tabletop') return {}
  const subject = getDrillSubject(drill)
  if (!('group' in drill)) {
    const set = drill.source === undefined ? config.sets[subject] : undefined
    const members = set?.sources.map(getMemberName) ?? [subject]
    return { set: omitUnrelated(set), sources: collectSources(config, members) }
  }
  const group = config.failoverGroups[subject]
  const members = listGroupSources(config, subject)
  const groupJson = JSON.stringify(group ?? {})
  const applications = Object.entries(config.applications).filter(([name]) =>
    groupJson.includes(`"application":"${name}"`),
  )
  return {
    group: omitUnrelated(group),
    sources: collectSources(config, members),
    applications: Object.fromEntries(applications),
  }
}

function collectSources({ sources, repositories, archives }: Config, names: readonly string[]): object {
  const entries = Object.entries(sources).filter(([name]) => names.includes(name))
  return Object.fromEntries(
    entries.map(([name, source]) => {
      const { read: _, restore: __, ...verify } = source.verify
      const stored = [source, ...listSourceArchives(source).flatMap((archive) => archives[archive] ?? [])]
      return [
        name,
        {
          ...omitUnrelated(source),
          verify,
          repository: stored.map(({ repository }) => omitUnrelated(repositories[repository])),
        },
      ]
    }),
  )
}

const omitUnrelated = (settings: object = {}): object =>
  Object.fromEntries(Object.entries(settings).filter(([key]) => !UNRELATED_SETTINGS.includes(key)))
