/**
 * Answers for each site which sources could be restored without it, and up to when. Uses the contents of the other
 * repositories.
 */
import { getHostSite, getSourceConfig, listManifestRepositories, listSourceRepositories } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { findSourceGroup, listGroupSources, listSiteNames } from '../../config/sites.ts'
import type { ReadinessCheck } from '../../contract/failover.ts'
import type { WalInspections } from '../../contract/recovery-windows.ts'
import { formatDuration, formatList } from '../../core/format.ts'
import type { RecoveryWindow } from '../../core/wal/pitr-plan.ts'
import { getDataTime, type PointSummary } from '../../core/records/schemas.ts'
import { findUnclearedFailures } from '../../core/points/verification-failures.ts'
import { getTraits } from '../../drivers/registry.ts'
import { findReplayEnd, getLossSeconds } from '../../history/data-loss.ts'
import { findDrop } from '../../history/read-history.ts'
import { buildHistory } from '../../history/recovery-history.ts'
import type { GroupOverview } from './failover-groups.ts'
import { listRecoveryPoints, type PointListing } from '../../history/list-points.ts'
import { createWalInspector, type CollectorOptions } from '../../history/recovery-windows.ts'

/**
 * The possible outcomes of a site's loss for a source.
 *
 * - `restorable`: another site has a recovery point.
 * - `lost`: no recovery point is known to be in another site. A repository without a site does not count.
 * - `backupsLost`: the same, but the live data is in another site.
 * - `unknown`: a repository in another site cannot be read.
 */
export const SITE_LOSS_STATES = ['restorable', 'lost', 'backupsLost', 'unknown'] as const

/** The outcome of a site's loss for one source. */
export interface SiteLoss {
  site: string
  state: (typeof SITE_LOSS_STATES)[number]
  /** The outcome and its cause, as a phrase. */
  detail: string
  /** The latest time that can be restored (ISO 8601), and its age. Set only in the state `restorable`. */
  upTo?: string
  lossSeconds?: number
}

interface SourceObservation {
  listing: Pick<PointListing, 'byRepository'>
  /** The WAL of the source, or of its `walSource`. `listing` must then have the base backups too. */
  inspections: WalInspections
  /** The repositories that cannot be read. */
  unusable: readonly string[]
  /** The current time in epoch milliseconds. */
  now: number
}

/** Returns the outcome for each site, or undefined if the installation has no sites. Performs no I/O. */
export function assessSiteLoss(config: Config, source: string, observation: SourceObservation): SiteLoss[] | undefined {
  const { unusable, now } = observation
  const settings = getSourceConfig(config, source)
  const all = listSourceRepositories(settings)
  const getSite = (repository: string) => config.repositories[repository]?.site
  const listPoints = (repository: string) => listUsablePoints(config, observation, source, repository)
  const uninspected = listManifestRepositories(settings).filter((name) => !observation.inspections[name]?.wal)
  const dataSite = settings.host && !findSourceGroup(config, source) ? getHostSite(config, settings.host) : undefined

  const assess = (site: string): SiteLoss => {
    const survives = (repository: string) => (getSite(repository) ?? site) !== site
    const surviving = all.filter(survives)
    const holders = surviving.filter((repository) => listPoints(repository).length > 0)
    if (holders.length > 0) {
      const end = findSurvivingEnd(config, observation, source, survives)
      const upTo = new Date(end).toISOString()
      const lossSeconds = getLossSeconds(end, now)
      const detail = `from ${formatList(holders)}, up to ${upTo} (${formatDuration(lossSeconds)} ago)`
      return { site, state: 'restorable', detail, upTo, lossSeconds }
    }
    const unread = surviving.filter((name) => unusable.includes(name) || uninspected.includes(name))
    if (unread.length > 0) return { site, state: 'unknown', detail: `cannot read the backups in ${formatList(unread)}` }
    const explain = (name: string) =>
      survives(name)
        ? `${name} has no usable backup`
        : getSite(name)
          ? `${name} is in ${site}`
          : `repositories.${name}.site is not set`
    return {
      site,
      state: (dataSite ?? site) === site ? 'lost' : 'backupsLost',
      detail: all.map(explain).join(', and '),
    }
  }
  const sites = listSiteNames(config)
  return sites.length > 0 ? sites.map(assess) : undefined
}

function listUsablePoints(
  config: Config,
  { listing, inspections, now }: SourceObservation,
  source: string,
  repository: string,
): PointSummary[] {
  const points = (listing.byRepository.get(repository) ?? []).filter(
    (point) => point.source === source && !point.missingParent,
  )
  const failed = findUnclearedFailures(points)
  // The manifest of a pgBackRest backup does not show that the backup still exists.
  const exists = (point: PointSummary) =>
    !listManifestRepositories(getSourceConfig(config, source)).includes(repository) ||
    inspections[repository]?.wal?.windows.some((window) => contains(window, point))
  return points.filter((point) => !failed.includes(point) && Date.parse(point.createdAt) <= now && exists(point))
}

/** Returns the last moment (epoch milliseconds) that the backups and the WAL in the surviving repositories reach. */
function findSurvivingEnd(
  config: Config,
  observation: SourceObservation,
  source: string,
  survives: (repository: string) => boolean,
): number {
  const listSurvivors = (name: string) =>
    listSourceRepositories(getSourceConfig(config, name))
      .filter(survives)
      .flatMap((repository) => listUsablePoints(config, observation, name, repository))
  const { walSource } = getTraits(getSourceConfig(config, source))
  const points = listSurvivors(source)
  const server = walSource === undefined ? undefined : { source: walSource, points: listSurvivors(walSource) }
  const bases = server?.points ?? points

  const replayEnds = Object.entries(observation.inspections).flatMap(([repository, { wal }]) => {
    if (!wal || !survives(repository)) return []
    const windows = wal.windows.filter((window) => bases.some((base) => contains(window, base)))
    const history = buildHistory({
      source,
      points,
      server,
      wal: { ...wal, windows },
      dropped: findDrop(config, source),
    })
    return bases.flatMap((base) => findReplayEnd(history, base) ?? [])
  })
  return Math.max(...points.map((point) => Date.parse(getDataTime(point))), ...replayEnds)
}

/** Backup tools and stores record whole seconds. */
const contains = ({ from, to }: RecoveryWindow, { createdAt, completedAt }: PointSummary): boolean =>
  Date.parse(completedAt) + 1000 >= Date.parse(from.time) && Date.parse(createdAt) <= Date.parse(to.time) + 1000

/** Formats an outcome as a phrase, such as `lost: main is in east`. */
export const formatSiteLoss = ({ state, detail }: SiteLoss): string =>
  `${{ restorable: 'can be restored', lost: 'LOST:', backupsLost: 'keeps its live data, but no backup:', unknown: 'UNKNOWN:' }[state]} ${detail}`

/** Converts the outcomes of a source to readiness checks, which never block a failover. */
const toChecks = (source: string, outcomes: readonly SiteLoss[] = []): ReadinessCheck[] =>
  outcomes.map((outcome) => ({
    id: 'site-loss',
    name: `${source} without ${outcome.site}`,
    ok: outcome.state === 'restorable' || outcome.state === 'backupsLost',
    blocking: false,
    detail: formatSiteLoss(outcome),
  }))

/** Reads the repositories of the sources, and returns one check for each source and site. */
export async function checkSiteLoss(options: CollectorOptions, sources: readonly string[]): Promise<ReadinessCheck[]> {
  const { config, services } = options
  if (listSiteNames(config).length === 0) return []
  const inspectWal = createWalInspector(options)
  const observe = async (source: string) => {
    const listing = await listRecoveryPoints(services, config, source).catch(() => undefined)
    const all = listSourceRepositories(getSourceConfig(config, source))
    const unusable = all.filter((name) => listing?.problems.some(({ key }) => key === name) ?? true)
    const byRepository: PointListing['byRepository'] = listing?.byRepository ?? new Map()
    return { byRepository, unusable, inspections: await inspectWal(source, { unusable }) }
  }
  const observed = new Map<string, ReturnType<typeof observe>>()
  const read = (source: string) => {
    const observation = observed.get(source) ?? observe(source)
    observed.set(source, observation)
    return observation
  }
  const check = async (source: string) => {
    const { walSource = source } = getTraits(getSourceConfig(config, source))
    const [own, server] = await Promise.all([read(source), read(walSource)])
    const byRepository = new Map(own.byRepository)
    for (const [name, points] of server === own ? [] : server.byRepository)
      byRepository.set(name, [...(byRepository.get(name) ?? []), ...points])
    const observation = { ...own, listing: { byRepository }, inspections: server.inspections, now: Date.now() }
    return toChecks(source, assessSiteLoss(config, source, observation))
  }
  return (await Promise.all(sources.map(check))).flat()
}

/**
 * Marks a failover group as not ready if one of its sources would be lost with a site, even if its last readiness check
 * passed.
 */
export function addSiteLoss(
  config: Config,
  group: GroupOverview,
  sources: { source: string; withoutSite?: SiteLoss[] }[],
): GroupOverview {
  const members = listGroupSources(config, group.group)
  const lost = sources.flatMap(({ source, withoutSite }) =>
    members.includes(source)
      ? toChecks(
          source,
          withoutSite?.filter(({ state }) => state === 'lost'),
        )
      : [],
  )
  if (!group.checked?.ready || lost.length === 0) return group
  const checked = { ...group.checked, ready: false, failing: lost.map(({ name, detail }) => ({ name, detail })) }
  return { ...group, checked, command: `holdfast standby check ${group.group}` }
}
