/**
 * Collects the overview from the repositories and from Temporal. The CLI, the web UI, the API, the metrics and the notifications all use
 * it.
 */
import type { Client } from '@temporalio/client'
import { mapConcurrently } from '../process/concurrency.ts'
import { listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import type { RecoveryWindows } from '../core/pitr-plan.ts'
import { newestFirst } from '../core/select-point.ts'
import type { PointSummary } from '../core/records.ts'
import { readCertificateExpiries } from './certificates.ts'
import { assessHealth, type Overview } from './health.ts'
import { buildSourceFacts, type SourceFacts } from './overview.ts'
import { type CatalogProvider, type ListingCaches, listRecoveryPoints, readRestoreSeconds } from './points.ts'
import type { ObservedWindows } from './source-status.ts'
import { createTemporalInspector, emptyTemporalState } from './temporal.ts'
import { createKeyedCache } from './cache.ts'

/** The dependencies of {@link createOverviewCollector}. */
export interface CollectorOptions {
  config: Config
  services: CatalogProvider & LogDrivers
  /** Throws TEMPORAL_UNREACHABLE. If absent, only the repositories are read. */
  client?(): Promise<Client>
}

/**
 * Returns a function that collects a current overview on each call, and caches immutable data between calls. An unreachable repository or
 * Temporal server is reported in the overview instead of thrown.
 */
export function createOverviewCollector({ config, services, client }: CollectorOptions): () => Promise<Overview> {
  const restores = createKeyedCache<number | undefined>()
  const listingCache: ListingCaches = new Map()
  const inspectTemporal = client ? createTemporalInspector(client, config) : async () => emptyTemporalState(config)
  const inspectLogs = createWalInspector(services, config)

  const restoreSeconds = async (open: CatalogProvider, source: string, points: readonly PointSummary[]): Promise<number | undefined> => {
    const verified = points.find(({ verified }) => verified)
    if (!verified) return undefined
    return restores(source, `${verified.id}/${verified.verification?.at}`, () => readRestoreSeconds(open, config, verified))
  }

  /** Returns the repositories with a wrong ID. Adds a repository that fails for another reason to `silent`. */
  const findMismatched = async (silent: Map<string, string>) => {
    // A machine that only reads the repositories needs no IDs in its configuration.
    const checked = Object.entries(config.repositories).filter(([name, { id }]) => !silent.has(name) && (client || id !== undefined))
    const found = await mapConcurrently(checked, async ([repository]) => {
      try {
        await (await services.catalog(repository)).checkRepositoryId()
      } catch (error) {
        if (error instanceof HoldfastError && error.code === 'REPOSITORY_MISMATCH') return [{ repository, message: error.message }]
        silent.set(repository, messageOf(error))
      }
      return []
    })
    return found.flat()
  }

  return async () => {
    const now = Date.now()
    const silent = new Map<string, string>()
    const tolerantServices = tolerateUnreachable(services, silent)
    const [listing, runs, logs, certificates] = await Promise.all([
      listRecoveryPoints(tolerantServices, config, undefined, listingCache),
      inspectTemporal(now),
      inspectLogs(now),
      readCertificateExpiries(config),
    ])
    const mismatched = await findMismatched(silent)
    const bySource = Map.groupBy(listing.points, ({ source }) => source)
    // The list of the latest runs is limited, so an older failure may be missing from it.
    const allRuns = [...runs.seen, ...runs.failures]
    const sources = await mapConcurrently(Object.entries(config.sources), async ([source, settings]): Promise<SourceFacts> => {
      const { driver, freshness, objectives } = settings
      const points = (bySource.get(source) ?? []).toSorted(newestFirst)
      const known = { driver, freshness, objectives, points, runs: allRuns, next: runs.next.get(source), log: logs.seen.get(source), now }
      const facts = buildSourceFacts(source, { ...known, restoreSeconds: await restoreSeconds(tolerantServices, source, points) })
      const replicas = listing.replicas[source]?.filter(({ repository }) => !silent.has(repository))
      const { repository } = settings
      const isOnlyInReplica = !silent.has(repository) && points[0]?.repositories?.includes(repository) === false
      const windowProblem = logs.problems.find(({ key }) => key === source)?.message
      return {
        ...facts,
        repositories: listSourceRepositories(settings),
        ...(replicas && { replicas }),
        ...(isOnlyInReplica && { notInPrimary: repository }),
        ...(isSourceUnknown(config, silent, source) ? { isUnknown: true } : windowProblem !== undefined && { windowProblem }),
      }
    })
    return assessHealth({
      at: new Date(now).toISOString(),
      sources,
      repositories: listing.repositories.filter(({ repository }) => !silent.has(repository)),
      silent: Object.fromEntries(silent),
      mismatched,
      groups: runs.groups,
      waiting: runs.waiting,
      runs: runs.seen,
      failures: runs.failures,
      schedules: runs.schedules,
      queues: runs.queues,
      ...(runs.keys && { keys: runs.keys }),
      certificates,
      problems: listing.problems,
      ...(runs.unreachable !== undefined && { temporal: runs.unreachable }),
      ...(!client && { isRepositoryOnly: true }),
    })
  }
}

/** Provides the drivers that report the recovery windows of archived WAL. */
export interface LogDrivers {
  /** Returns the part of a driver that only reads the repository. */
  repositoryDriver(
    source: string,
  ): Promise<{ pointInTime?: { window?(): Promise<RecoveryWindows> }; restoreOptions?: readonly string[]; partsHint?: string }>
}

export interface WalInspection {
  /** The recovery windows by source. Omits sources that archive no WAL or could not be inspected. */
  seen: Map<string, ObservedWindows>
  problems: { key: string; message: string }[]
}

/** Listing an archive takes seconds and gaps rarely change, so results are cached for this long. */
const WAL_CACHE_MS = 600_000

export function createWalInspector({ repositoryDriver }: LogDrivers, config: Config): (now: number) => Promise<WalInspection> {
  const cached = createKeyedCache<{ seen?: ObservedWindows; problem?: string }>()

  const inspect = async (source: string, lookedAt: number) => {
    try {
      const found = await (await repositoryDriver(source)).pointInTime?.window?.()
      return found ? { seen: { ...found, lookedAt } } : {}
    } catch (error) {
      return { problem: messageOf(error) }
    }
  }

  return async (now) => {
    const names = Object.keys(config.sources)
    const all = await mapConcurrently(names, (source) => cached(source, String(Math.floor(now / WAL_CACHE_MS)), () => inspect(source, now)))
    return {
      seen: new Map(all.flatMap(({ seen }, at) => (seen === undefined ? [] : [[names[at] ?? '', seen]]))),
      problems: all.flatMap(({ problem }, at) => (problem === undefined ? [] : [{ key: names[at] ?? '', message: problem }])),
    }
  }
}

/** The error message of each unreachable repository, by name. */
export type UnreachableRepositories = ReadonlyMap<string, string>

/** Returns true if all repositories of the source are unreachable. */
const isSourceUnknown = (config: Config, silent: UnreachableRepositories, source: string): boolean => {
  const own = config.sources[source]
  return own !== undefined && listSourceRepositories(own).every((name) => silent.has(name))
}

/**
 * Wraps the repositories so that an unreachable repository appears empty and is recorded in `silent`. The other repositories can then still
 * be reported.
 */
function tolerateUnreachable(
  { catalog, repositoryDriver }: CatalogProvider & LogDrivers,
  silent: Map<string, string>,
): CatalogProvider & LogDrivers {
  return {
    repositoryDriver,
    async catalog(name) {
      const opened = catalog(name)
      const orEmpty = async <T>(read: (from: Awaited<typeof opened>) => Promise<T>, empty: T): Promise<T> => {
        try {
          return await read(await opened)
        } catch (error) {
          silent.set(name, messageOf(error))
          return empty
        }
      }
      return {
        ...(await opened.catch(() => undefined)),
        survey: (...asked) => orEmpty((from) => from.survey(...asked), { points: [], problems: [] }),
        listVerifications: (...asked) => orEmpty((from) => from.listVerifications(...asked), []),
      } as Awaited<typeof opened>
    },
  }
}
