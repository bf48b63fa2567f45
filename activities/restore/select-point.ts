/** Resolves `latest`, `random` or an id to a recovery point and the repository to read it from. */
import type { CatalogProblem } from '../../src/repository/catalog/signed-records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import { errors, HoldfastError } from '../../src/core/errors.ts'
import { type PointSelection, newestFirst, findNewestPoint, listPointWarnings } from '../../src/core/select-point.ts'
import type { PointSummary } from '../../src/core/records.ts'
import { chooseForRestore } from '../../src/core/shrink.ts'
import { findArchiveClass } from '../../src/core/storage-classes.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'
import { type PointOrigin, searchRepositories, withRepositoryTimeout } from '../../src/repository/replicas.ts'

/** The selected recovery point, warnings about it, and its repository. */
export type ResolvedPoint = PointSelection & PointOrigin

interface PointQuery {
  source: string
  /** `latest`, `random` or an id. */
  recoveryPoint: string
  /** If true, `latest` skips recovery points whose verification failed, unless no other exists. */
  usable?: boolean
  /** Uses only this repository, without a fallback. */
  repository?: string
  /** If true, `latest` and `random` skip recovery points in an archive storage class, unless no other exists. */
  readable?: boolean
}

/** Creates the activities that select a recovery point and a fallback repository. */
export function createPointSelectionActivities(services: Services) {
  const { config } = services
  return {
    async resolvePoint({ source, recoveryPoint, usable = false, repository, readable = false }: PointQuery): Promise<ResolvedPoint> {
      return searchRepositories(services, {
        source,
        repository,
        select({ points, problems, onlyId: wanted = recoveryPoint }) {
          if (!points.some(({ id }) => id === wanted)) refuseUntrusted(problems, wanted)
          const candidates = readable && isPointAlias(wanted) ? preferReadable(points) : points
          return (usable && wanted === 'latest' && chooseForRestore(candidates, Date.now())) || choosePoint(candidates, source, wanted)
        },
        describeFallback: (own, replica, failure) => describeFallback(own, replica, failure, recoveryPoint),
      })
    },

    /**
     * Returns the next repository that has the recovery point and is not in `tried`. In `tried`, `''` stands for the source's own
     * repository.
     */
    async findNextReplica({ source, id, tried }: { source: string; id: string; tried: string[] }): Promise<{ repository?: string }> {
      const own = getSourceConfig(config, source).repository
      const untried = listSourceRepositories(getSourceConfig(config, source)).filter(
        (name) => !tried.includes(name) && !(name === own && tried.includes('')),
      )
      for (const repository of untried) {
        const has = async () => (await services.catalog(repository)).hasManifest(source, id)
        // Skips an unreachable replica. The workflow reports the original error.
        if (await withRepositoryTimeout(has(), repository).catch(() => false)) return { repository }
      }
      return {}
    },
  }
}

const isPointAlias = (wanted: string) => wanted === 'latest' || wanted === 'random'

/** Excludes recovery points in an archive storage class, unless that would exclude all of them. */
function preferReadable(points: PointSummary[]): PointSummary[] {
  const found = points.filter((point) => findArchiveClass(point, points) === undefined)
  return found.length > 0 ? found : points
}

/** Reports a recovery point with an altered record as damaged instead of missing. */
function refuseUntrusted(problems: readonly CatalogProblem[], id: string): void {
  const problem = problems.find(({ key }) => parsePointKey(key)?.id === id)
  if (problem)
    throw new HoldfastError(problem.code === 'SIGNATURE_INVALID' ? 'SIGNATURE_INVALID' : 'INTEGRITY', problem.message, { object: id })
}

/**
 * Returns the warning for a read from a replica. None is needed if a recovery point that was requested by id exists only in the replica.
 */
function describeFallback(own: string, place: string, { code, object, message }: HoldfastError, wanted: string): string | undefined {
  const none = code === 'NOT_FOUND' && object === wanted
  if (none && !isPointAlias(wanted)) return undefined
  return `${none ? `${own} has no recovery point of it` : `Cannot read the recovery point from ${own} (${message})`}: the copy in ${place} is used`
}

/**
 * Selects a recovery point by `latest`, `random` or id.
 *
 * @throws NOT_FOUND if none matches.
 */
export function choosePoint(points: PointSummary[], source: string, wanted: string, random = Math.random): PointSelection {
  const sorted = [...points].sort(newestFirst)
  const chosen =
    wanted === 'latest'
      ? findNewestPoint(points)
      : wanted === 'random'
        ? sorted[Math.floor(random() * sorted.length)]
        : sorted.find((point) => point.id === wanted)
  if (chosen) return { id: chosen.id, warnings: listPointWarnings(chosen, points) }
  throw errors.notFound(
    sorted.length === 0 ? `${source} has no recovery point` : `${source} has no recovery point "${wanted}"; its newest is ${sorted[0]?.id}`,
    { object: wanted, next: sorted.length === 0 ? `holdfast backup ${source}` : `holdfast point list ${source}` },
  )
}
