/** Collects the known damage of each repository: the marks of its recovery points, and the result of its last check. */
import type { Config } from '../../config/schema.ts'
import { type DamagedObject, isBeyondRepair } from '../../contract/repository-check.ts'
import { findUnclearedFailures, isDamaged } from '../../core/points/verification-failures.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import { getCapabilities } from '../../repository/stores/registry.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import { messageOf } from '../../core/errors.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { PointListing } from '../../history/list-points.ts'

/** The damage in a repository that affects a recovery. */
export interface RepositoryDamage {
  repository: string
  /** The affected recovery points, as `<source>/<id>`. */
  points: string[]
  /** The keys of damaged records and WAL files. */
  keys: string[]
  /** True if the last check was a repair, and a second one would not help. */
  isBeyondRepair?: true
}

const HOUR_MS = 3_600_000

/**
 * Returns a function that lists the damaged repositories, if any. It reads object storage after each check, and
 * otherwise once an hour. It adds the error of a store to `unreachable`.
 */
export function createDamageFinder({ catalog }: CatalogProvider, config: Config) {
  const cached = createKeyedCache<DamagedObject[]>()
  const startedAt = Date.now()
  const inspect = async (
    repository: string,
    listed: readonly PointSummary[],
    runs: readonly RunListing[],
  ): Promise<RepositoryDamage[]> => {
    const read = async () => {
      const { damaged = [] } = (await (await catalog(repository)).findLastCheck()) ?? {}
      return damaged.flatMap(({ damage }) => damage).filter(({ isNeeded }) => isNeeded)
    }
    const checks = runs.flatMap(({ type, endedAt }) => (type === 'checkRepository' ? (endedAt ?? []) : []))
    const isMetered = getCapabilities(config.repositories[repository]).isObjectStorage
    const hours = Math.floor((Date.now() - startedAt) / HOUR_MS)
    const needed = await (isMetered ? cached(repository, `${checks} ${hours}`, read) : read())
    const found = needed.filter(({ isMarked }) => !isMarked)

    // A later verification of another recovery point ends the alarm about a failure, but the damage remains.
    const marked = [...Map.groupBy(listed, ({ source }) => source).values()].flatMap((points) => {
      const alarming = findUnclearedFailures(points)
      return points.filter((point) => isDamaged(point) && !alarming.includes(point))
    })

    const points = [...marked.map(({ source, id }) => `${source}/${id}`), ...found.flatMap((damage) => damage.points)]
    const keys = found.map(({ key }) => key)
    if (points.length + keys.length === 0) return []

    // A verification may have found further damage since that repair.
    const refused = new Set(needed.flatMap((damage) => damage.points))
    const isFinal = needed.length > 0 && needed.every(isBeyondRepair) && points.every((point) => refused.has(point))
    return [{ repository, points: [...new Set(points)].sort(), keys, isBeyondRepair: isFinal || undefined }]
  }

  return async (
    listings: PointListing['byRepository'],
    runs: readonly RunListing[],
    unreachable: Map<string, string>,
  ) => {
    const reachable = [...listings].filter(([repository]) => !unreachable.has(repository))
    const found = await mapConcurrently(reachable, ([repository, points]) =>
      inspect(repository, points, runs).catch((error: unknown) => {
        unreachable.set(repository, messageOf(error))
        return []
      }),
    )
    return found.flat().length > 0 ? found.flat() : undefined
  }
}
