/** Resolves the configuration of a failover site into the form that `src/failover` needs, including secrets and WAL archive commands. */
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import { resolveSecret } from '../src/config/secrets.ts'
import { parseDurationSeconds } from '../src/core/duration.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { resolveSiteBinDir, type Site } from '../src/failover/database/site.ts'

/**
 * Returns the configuration of a failover group.
 *
 * @throws NOT_FOUND if the name is unknown.
 */
export function getFailoverGroup(config: Config, name: string): FailoverGroupConfig {
  const group = config.failoverGroups[name]
  if (group) return group
  const known = Object.keys(config.failoverGroups)
  const next = known.length > 0 ? `choose one of ${known.join(', ')}` : 'add one to failoverGroups in holdfast.yaml: docs/pair.md shows how'
  throw new HoldfastError(
    'NOT_FOUND',
    `There is no failover group "${name}"; ${known.length > 0 ? `the configuration has ${known.join(', ')}` : 'failoverGroups is empty'}`,
    {
      object: name,
      next,
    },
  )
}

/**
 * Returns a site with its passwords and program directory resolved.
 *
 * @throws NOT_FOUND if the group has no such site.
 */
export async function resolveSite(group: FailoverGroupConfig, name: string, signal?: AbortSignal): Promise<Site> {
  const site = group.sites[name]
  if (!site)
    throw new HoldfastError('NOT_FOUND', `There is no site "${name}"; the failover group has ${Object.keys(group.sites).join(', ')}`, {
      object: name,
    })
  const { password, replicationPassword, ...database } = group.database
  return {
    ...site,
    name,
    binDir: await resolveSiteBinDir(site),
    database: {
      ...database,
      ...(password !== undefined && { password: await resolveSecret(password) }),
      ...(replicationPassword !== undefined && { replicationPassword: await resolveSecret(replicationPassword) }),
    },
    ...(signal && { signal }),
  }
}

/** Returns the name of the group's other site. */
export function getOtherSiteName(group: FailoverGroupConfig, name: string): string {
  const other = Object.keys(group.sites).find((site) => site !== name)
  if (!other) throw new HoldfastError('CONFIG_INVALID', `The failover group of ${name} has only one site`, { object: name })
  return other
}

/** Returns the milliseconds that a clean shutdown may take before the processes are killed. */
export function getStopTimeoutMs({ fence }: FailoverGroupConfig): number {
  const stopFence = fence.find((one) => one.type === 'stop-instance')
  return parseDurationSeconds(stopFence?.timeout ?? '10s') * 1000
}

/** Identifies a site in the input of an activity. */
export interface SiteRef {
  group: string
  site: string
}

/** Resolves a `SiteRef` to the group's configuration and the site. */
export async function resolveGroupAndSite(config: Config, { group, site }: SiteRef, signal?: AbortSignal) {
  const found = getFailoverGroup(config, group)
  return { group: found, site: await resolveSite(found, site, signal) }
}
