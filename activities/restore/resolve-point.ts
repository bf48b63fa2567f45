/** Resolves `latest`, `random` or an id to a recovery point and the repository to read it from. */
import { once } from 'node:events'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { readLiveTable } from '../../src/postgres/live-tables.ts'
import { proposeTablePoint } from '../../src/storage/table-history.ts'
import type { CatalogProblem } from '../../src/repository/catalog/signed-records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { describeMissingRecords } from '../../src/contract/expected-records.ts'
import {
  type PointSelection,
  chooseNamedPoint,
  choosePoint,
  choosePointAt,
  describeUnverifiedChoice,
  requireDefaultPoint,
} from '../../src/core/select-point.ts'
import type { PointSummary } from '../../src/core/records.ts'
import { chooseForRestore } from '../../src/core/shrink.ts'
import { findArchiveClass } from '../../src/core/storage-classes.ts'
import { createPointLister, createRepositoryRanker } from './rank-repositories.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'
import { type PointOrigin, searchRepositories, withRepositoryTimeout } from '../../src/storage/select-readable-replica.ts'
import { isAbandonedPoint } from '../../src/core/forked-history.ts'
import { checkNewerPoints } from '../../src/repository/catalog/newer-records.ts'

/** The selected recovery point, warnings about it, and its repository. */
export type ResolvedPoint = PointSelection & PointOrigin & { note?: string }

/** Describes the recovery point to select. */
export interface PointQuery {
  source: string
  /** The recovery point to select: `latest`, `random` or an id. */
  recoveryPoint: string
  /** If true, `latest` is the default recovery point of a restore. See `chooseForRestore`. */
  usable?: boolean
  /** The only repository to search. If set, replicas are not used as a fallback. */
  repository?: string
  /** If true, `latest` and `random` skip recovery points in an archive storage class, unless no other exists. */
  readable?: boolean
  /** True if the restore replays the WAL after the recovery point. */
  replaysWal?: boolean
  /** Selects among the recovery points at or before this time (ISO 8601). */
  notAfter?: string
  /** The tables of a table restore. `latest` is then the last recovery point from before they shrank or vanished, if they did. */
  tables?: string[]
  /** The database host, if the activity runs there. The choice then considers the state of the pgBackRest repositories. */
  host?: string
}

/** Creates the activities that select a recovery point and a fallback repository. */
export function createPointSelectionActivities(services: Services) {
  const { config } = services
  return {
    async resolvePoint(query: PointQuery): Promise<ResolvedPoint> {
      const { source, host, recoveryPoint, usable = false, repository, readable = false, replaysWal = false, notAfter } = query
      const lister = createPointLister(services, source, host)
      return searchRepositories(services, {
        source,
        repository,
        rank: isPointAlias(recoveryPoint)
          ? createRepositoryRanker(services, { source, host, replaysWal, avoidsDamage: usable }, lister)
          : undefined,
        async select({ points: listed, problems, repository: searched, onlyId: requested = recoveryPoint }) {
          // A request that names the recovery point or the repository must not wait for other repositories.
          const points = isPointAlias(recoveryPoint) && repository === undefined ? await lister.markAcrossRepositories(listed) : listed
          if (!points.some(({ id }) => id === requested)) refuseUnusable(problems, requested)
          if (points.length === 0) checkNewerPoints(problems, undefined)
          const candidates = readable && isPointAlias(requested) ? preferReadable(points) : points
          if (!usable) return choosePoint(candidates, source, requested)

          // The WAL after a backup contains a copy-back.
          const catalog = await services.catalog(searched)
          const choice = await chooseRestorePoint(services, catalog, candidates, { ...query, recoveryPoint: requested })
          if (replaysWal) choice.warnings = choice.warnings.filter(({ id }) => id !== 'lacks-repair')
          if (requested === 'latest') choice.warnings.unshift(...checkNewerPoints(problems, choice.id))
          if (requested !== 'latest' || notAfter !== undefined) return choice

          const missing = await catalog.findMissingRecords(source, (key) => key > choice.id)
          const canUndelete = services.config.repositories[searched]?.type === 's3'
          if (missing.length > 0) choice.warnings.unshift(describeMissingRecords(searched, choice.id, missing, canUndelete))
          return choice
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

/** The time for which the choice waits for the live database, which may be down. */
const LIVE_TIMEOUT_MS = 6_000

/** Selects the recovery point of a restore among those of one repository. `note` says why, if that is not obvious. */
async function chooseRestorePoint(
  services: Services,
  catalog: Catalog,
  points: PointSummary[],
  { source, recoveryPoint, notAfter, tables }: PointQuery,
): Promise<PointSelection & { note?: string }> {
  if (notAfter !== undefined && points.length > 0) return choosePointAt(points, notAfter, recoveryPoint)
  if (recoveryPoint !== 'latest') return chooseNamedPoint(points, source, recoveryPoint)
  requireDefaultPoint(points)

  // The newest backup may already contain the mistake that a table restore is to repair.
  const readLive = async (table: string) => {
    const signal = AbortSignal.timeout(LIVE_TIMEOUT_MS)
    const read = async () => readLiveTable(await services.liveConnection(source), table, signal)
    return Promise.race([read(), once(signal, 'abort').then(() => undefined)]).catch(() => undefined)
  }
  const proposal = tables && (await proposeTablePoint(points, tables, ({ id }) => catalog.findManifest(source, id), readLive))
  if (proposal?.id) return { ...choosePoint(points, source, proposal.id), note: proposal.note }

  const choice = chooseForRestore(points, Date.now()) ?? choosePoint(points, source, recoveryPoint)
  return { ...choice, note: proposal?.note ?? describeUnverifiedChoice(choice.id, points) }
}

const isPointAlias = (requested: string) => requested === 'latest' || requested === 'random'

/** Excludes recovery points in an archive storage class, unless that would exclude all of them. */
function preferReadable(points: PointSummary[]): PointSummary[] {
  const readable = points.filter((point) => findArchiveClass(point, points) === undefined)
  return readable.some((point) => !isAbandonedPoint(point)) ? readable : points
}

/**
 * Throws SIGNATURE_INVALID, INTEGRITY or UPGRADE_REQUIRED if `problems` includes a record of the recovery point `id`. Listings skip such
 * records, so without this check the user would get a misleading "not found" error.
 */
function refuseUnusable(problems: readonly CatalogProblem[], id: string): void {
  const problem = problems.find(({ key }) => parsePointKey(key)?.id === id)
  if (problem) throw new HoldfastError(problem.code, problem.message, { object: id })
}

/**
 * Builds the warning that a recovery point is read from a replica repository instead of the source's own repository. Returns undefined if
 * the user requested a specific ID that only the replica has, because that case needs no warning.
 */
function describeFallback(own: string, replica: string, { code, object, message }: HoldfastError, requested: string): string | undefined {
  const isMissing = code === 'NOT_FOUND' && object === requested
  if (isMissing && !isPointAlias(requested)) return undefined
  return `${isMissing ? `${own} has no recovery point of this source` : `Cannot read the recovery point from ${own} (${message})`}: the replica in ${replica} is used`
}
