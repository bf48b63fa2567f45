/** Lists and reads recovery points across the repository of a source and its replicas, without Temporal. */
import type { Catalog, CatalogProvider } from '../repository/catalog/catalog.ts'
import type { CatalogProblem } from '../repository/catalog/signed-records.ts'
import type { PublishedManifest } from '../repository/catalog/manifests.ts'
import { listReplicaTargets, listSourceRepositories, selectRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { HoldfastError } from '../core/errors.ts'
import { diffManifests, type PointDifference } from '../core/points/manifest-diff.ts'
import { isFallbackPoint } from '../core/retention/replication-policy.ts'
import { newestFirst } from '../core/points/selection-rules.ts'
import { isRestoreDepth, type Omission, type PointSummary } from '../core/records/schemas.ts'
import { computeRepositoryUsage, type RepositoryUsage } from '../core/retention/quota.ts'
import { includeIfRetired } from '../config/discovery/retired-sources.ts'
import { readWithReplicaFallback } from '../config/select-readable-replica.ts'
import { tryRepositories } from '../repository/try-repositories.ts'
import { type ReplicaStatus, computeReplicaStatus } from './replica-health.ts'
import { markForks } from '../core/points/forked-history.ts'
import { dedupeWarnings, type Warning } from '../core/warnings.ts'

/** A recovery point with the repositories that hold it. */
export type LocatedPoint = PointSummary & {
  /**
   * The names of the repositories that hold the recovery point, with the source's own repository first. Set only for
   * sources with replicas.
   */
  repositories?: string[]
}

/** The result of {@link listRecoveryPoints}. */
export interface PointListing {
  points: LocatedPoint[]
  /** The recovery points in each repository, by its name. */
  byRepository: ReadonlyMap<string, readonly PointSummary[]>
  /** The problems found during the listing: invalid records, and unreachable repositories of replicated sources. */
  problems: CatalogProblem[]
  /** The state of each replica repository, by source. */
  replicas: Record<string, ReplicaStatus[]>
  /** The usage and limits of each reachable repository. Empty if only one source was listed. */
  repositories: RepositoryUsage[]
}

/**
 * Lists the recovery points of one source or of all sources. A replicated recovery point is listed once.
 *
 * Throws if a repository is unreadable. If that repository takes part in replication and another repository is
 * readable, the failure is reported in `problems` instead.
 */
export async function listRecoveryPoints(
  { catalog }: CatalogProvider,
  config: Config,
  source?: string,
): Promise<PointListing> {
  const settings = source === undefined ? undefined : config.sources[source]
  const repositories = settings ? listSourceRepositories(settings) : Object.keys(config.repositories)
  const listings = await Promise.all(
    repositories.map(async (repository) => {
      try {
        return { repository, ...(await (await catalog(repository)).scan(source)) }
      } catch (error) {
        if (!(error instanceof HoldfastError) || !isReplicated(config, repository)) throw error
        return {
          repository,
          points: [],
          problems: [{ key: repository, code: error.code, message: error.message }],
          error,
        }
      }
    }),
  )
  if (listings.every((listing) => 'error' in listing))
    for (const { error } of listings as { error: unknown }[]) throw error
  const found = new Map(listings.map(({ repository, points }) => [repository, points]))
  const reachable = source === undefined ? listings.filter((listing) => !('error' in listing)) : []
  return {
    points: markForks(mergeReplicas(found, config), [...found.values()].flat()),
    byRepository: found,
    problems: listings.flatMap(({ problems }) => problems),
    replicas: Object.fromEntries(
      Object.entries(config.sources).flatMap(([name, settings]) => {
        const replicas = listReplicaTargets(settings).map((target) =>
          computeReplicaStatus(target, name, settings, found),
        )
        return replicas.length > 0 && (source === undefined || source === name) ? [[name, replicas]] : []
      }),
    ),
    repositories: reachable.map(({ repository, points }) =>
      computeRepositoryUsage(repository, config.repositories[repository]?.limit ?? {}, points),
    ),
  }
}

/** Returns true if the repository belongs to a source that has replicas. */
const isReplicated = ({ sources }: Config, repository: string): boolean =>
  Object.values(sources).some(
    (source) => listReplicaTargets(source).length > 0 && listSourceRepositories(source).includes(repository),
  )

/** Prefers the copy that has a complete chain in its repository. */
const isPreferred = (copy: PointSummary, other: PointSummary, byDefault: boolean): boolean =>
  !copy.missingParent === !other.missingParent ? byDefault : !copy.missingParent

function mergeReplicas(found: ReadonlyMap<string, readonly PointSummary[]>, { sources }: Config): LocatedPoint[] {
  const points = new Map<string, LocatedPoint>()
  for (const [repository, repositoryPoints] of found)
    for (const point of repositoryPoints) {
      const name = `${point.source}/${point.id}`
      const source = sources[point.source]
      // A retired source may have been replicated.
      if (!source) points.set(name, points.get(name) ?? point)
      else if (listReplicaTargets(source).length === 0) points.set(`${repository}/${name}`, point)
      else {
        const before = points.get(name)
        const isOwn = repository === source.repository
        const holders = [...(before?.repositories ?? []), repository]
        points.set(name, {
          ...(before && isPreferred(before, point, !isOwn) ? before : point),
          repositories: isOwn ? [...new Set([repository, ...holders])] : holders,
        })
      }
    }
  const all = [...points.values()]
  return all.some(({ repositories }) => repositories) ? all.sort(compareBySourceAndAge) : all
}

/**
 * Omits the pgBackRest backups that replica repositories took in addition to those in the source's repository `own`.
 * They would count twice, and their verifications would hide a failure in `own`. The state of each replica covers them
 * instead.
 */
export function omitSecondBackups(points: readonly LocatedPoint[], own: string): readonly LocatedPoint[] {
  const isInOwn = ({ repositories = [own] }: LocatedPoint) => repositories.includes(own)
  return points.some(isInOwn)
    ? points.filter((point) => isInOwn(point) || !point.label || isFallbackPoint(point))
    : points
}

const compareBySourceAndAge = (a: PointSummary, b: PointSummary): number =>
  a.source === b.source ? -newestFirst(a, b) : a.source < b.source ? -1 : 1

export interface OpenedPoint extends PublishedManifest {
  catalog: Catalog
  /**
   * The name of the repository that the manifest was read from. Undefined if the source is neither configured nor
   * retired.
   */
  repository: string | undefined
  /** The other repositories that hold the recovery point. */
  others: string[]
}

/**
 * Reads the manifest of a recovery point from `repository`, or from the first repository of the source that can provide
 * it. If all fail, throws the first error.
 */
export async function openPoint(
  { catalog }: CatalogProvider,
  config: Config,
  { source, id, repository }: { source: string; id: string; repository?: string },
): Promise<OpenedPoint> {
  const settings = (await includeIfRetired({ catalog }, config, source)).sources[source]
  const all = settings ? listSourceRepositories(settings) : Object.keys(config.repositories).slice(0, 1)
  const { found, failures } = await tryRepositories(
    settings ? selectRepositories(settings, source, repository) : repository === undefined ? all : [repository],
    async (candidate) => {
      const opened = await catalog(candidate)
      const published = await opened.readManifest(source, id)
      const others = all.filter((name) => name !== candidate)
      const hasManifest = await Promise.all(
        others.map(async (name) => (await catalog(name)).hasManifest(source, id).catch(() => false)),
      )
      return {
        ...published,
        catalog: opened,
        repository: settings && candidate,
        others: others.filter((_, index) => hasManifest[index]),
      }
    },
    () => true,
  )
  if (found) return found
  throw failures[0]?.error
}

/**
 * Returns the items that a backup skipped, as listed in its manifest. Throws if no repository can provide the manifest.
 */
export async function readOmissions(
  repositories: CatalogProvider,
  config: Config,
  { source, id }: Pick<PointSummary, 'source' | 'id'>,
): Promise<Omission[]> {
  return (await openPoint(repositories, config, { source, id })).manifest.omissions ?? []
}

/** Returns the duration in seconds of the last successful test restore of a recovery point, including its checks. */
export async function readRestoreSeconds(
  { catalog }: CatalogProvider,
  config: Config,
  { source, id }: PointSummary,
): Promise<number | undefined> {
  const repository = config.sources[source]?.repository
  const verifications = repository === undefined ? [] : await (await catalog(repository)).listVerifications(source, id)
  return verifications.findLast(({ ok, depth, walReplay }) => ok && isRestoreDepth(depth) && !walReplay)?.seconds
}

/**
 * Compares the manifests of two recovery points. Reads only the repositories, and falls back to replicas with a
 * warning.
 */
export async function diffRecoveryPoints(
  services: CatalogProvider,
  config: Config,
  location: { source: string; repository?: string },
  [first, second]: readonly [string, string],
): Promise<PointDifference & { warnings: Warning[] }> {
  const withSource = await includeIfRetired(services, config, location.source)
  const read = (id: string) =>
    readWithReplicaFallback(services, withSource, location, ({ catalog }) => catalog.readManifest(location.source, id))
  const from = await read(first)
  const to = await read(second)
  return {
    ...diffManifests(from.found.manifest, to.found.manifest),
    warnings: dedupeWarnings([...from.warnings, ...to.warnings]),
  }
}
