/** Collects the status overview from the repositories and from Temporal, for the CLI, the web UI, the API, metrics and notifications. */
import type { Client } from '@temporalio/client'
import { mapConcurrently } from '../process/concurrency.ts'
import { listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { hasErrorCode, messageOf } from '../core/errors.ts'
import type { RecoveryWindows } from '../core/pitr-plan.ts'
import { newestFirst } from '../core/select-point.ts'
import type { RunListing } from '../temporal/runs/describe.ts'
import { readCertificateExpiries } from './certificates.ts'
import { createDrillInspector } from './drills.ts'
import { assessHealth, type Overview } from './health.ts'
import { buildSourceFacts, type SourceFacts } from './overview.ts'
import { type CatalogProvider, listRecoveryPoints, readRestoreSeconds } from './list-points.ts'
import type { ObservedWindows } from './recovery-objectives.ts'
import { createTemporalInspector, emptyTemporalState } from './read-temporal.ts'
import { createKeyedCache } from './cache.ts'

/** The dependencies of {@link createOverviewCollector}. */
export interface CollectorOptions {
  config: Config
  services: CatalogProvider & WalDrivers
  /** Connects to Temporal, or throws TEMPORAL_UNREACHABLE. If this option is omitted, the overview uses only repository data. */
  client?(): Promise<Client>
}

/** How often the status confirms the ID of an S3 repository. Writes check the ID themselves. */
const ID_CHECK_INTERVAL_MS = 300_000

/**
 * Returns a function that collects a current overview on each call, and caches immutable data between calls. An unreachable repository or
 * Temporal server is reported in the overview instead of thrown.
 */
export function createOverviewCollector({ config, services, client }: CollectorOptions): () => Promise<Overview> {
  const restores = createKeyedCache<number | undefined>()
  const inspectTemporal = client ? createTemporalInspector(client, config) : async () => emptyTemporalState(config)
  const inspectWal = createWalInspector(services, config)
  const inspectDrills = createDrillInspector(services, config)

  /**
   * Returns the repositories whose ID does not match the configuration. If the check fails for another reason, the repository is added to
   * the map `unreachable`.
   */
  const findMismatched = async (unreachable: Map<string, string>) => {
    // A machine that only reads the repositories needs no IDs in its configuration.
    const checked = Object.entries(config.repositories).filter(([name, { id }]) => !unreachable.has(name) && (client || id !== undefined))
    const found = await mapConcurrently(checked, async ([repository]) => {
      try {
        await (await services.catalog(repository)).checkRepositoryId(ID_CHECK_INTERVAL_MS)
      } catch (error) {
        if (hasErrorCode(error, 'REPOSITORY_MISMATCH')) return [{ repository, message: error.message }]
        unreachable.set(repository, messageOf(error))
      }
      return []
    })
    return found.flat()
  }

  return async () => {
    const now = Date.now()
    const unreachable = new Map<string, string>()
    // Temporal is read first, so that the listing includes the changes of every run that the overview shows as ended.
    const [{ next, firstDrillStarts, ...temporalState }, walBySource, certificates] = await Promise.all([
      inspectTemporal(now),
      inspectWal(now),
      readCertificateExpiries(config),
    ])
    const tolerantServices = pollTolerantly(services, unreachable, (repository) => findChanges(config, repository, temporalState.runs))
    const listing = await listRecoveryPoints(tolerantServices, config)
    const mismatched = await findMismatched(unreachable)
    const bySource = Map.groupBy(listing.points, ({ source }) => source)
    // The list of the latest runs is limited, so an older failure may be missing from it.
    const runs = [...temporalState.runs, ...temporalState.failures]
    const sources = await mapConcurrently(Object.entries(config.sources), async ([source, settings]): Promise<SourceFacts> => {
      const { driver, freshness, objectives, repository } = settings
      const points = (bySource.get(source) ?? []).toSorted(newestFirst)
      const { wal, problem } = walBySource.get(source) ?? {}
      const verified = points.find((point) => point.verified)
      const cacheKey = `${verified?.id}/${verified?.verification?.at}`
      const restoreSeconds = verified && (await restores(source, cacheKey, () => readRestoreSeconds(tolerantServices, config, verified)))
      const repositories = listSourceRepositories(settings)
      const isOnlyInReplica = !unreachable.has(repository) && points[0]?.repositories?.includes(repository) === false
      return {
        ...buildSourceFacts(source, { driver, freshness, objectives, points, runs, next: next.get(source), wal, restoreSeconds, now }),
        repositories,
        replicas: listing.replicas[source]?.filter(({ repository }) => !unreachable.has(repository)),
        notInPrimary: isOnlyInReplica ? repository : undefined,
        ...(repositories.every((name) => unreachable.has(name)) ? { isUnknown: true } : { windowProblem: problem }),
      }
    })
    return assessHealth({
      at: new Date(now).toISOString(),
      sources,
      repositories: listing.repositories.filter(({ repository }) => !unreachable.has(repository)),
      unreachable: Object.fromEntries(unreachable),
      mismatched,
      ...temporalState,
      drills: await inspectDrills(now, { runs, firstStarts: firstDrillStarts }),
      certificates,
      problems: listing.problems,
      isRepositoryOnly: client ? undefined : true,
    })
  }
}

/** Provides the status collector with each source's driver, which reports the time ranges available for point-in-time recovery. */
export interface WalDrivers {
  /** Returns the operations of a source's driver that only read from the repository. */
  repositoryDriver(
    source: string,
  ): Promise<{ pointInTime?: { window?(): Promise<RecoveryWindows> }; restoreOptions?: readonly string[]; partsHint?: string }>
}

/** The recovery windows of a source, or the error that prevented reading them. Empty if the source archives no WAL. */
interface WalInspection {
  wal?: ObservedWindows
  problem?: string
}

/** The time for which the result of a WAL archive inspection is cached. Listing an archive takes seconds, and gaps rarely change. */
const WAL_CACHE_MS = 600_000

/** Returns a function that inspects the archived WAL of each source. Its argument is the current time in epoch milliseconds. */
export function createWalInspector({ repositoryDriver }: WalDrivers, config: Config): (now: number) => Promise<Map<string, WalInspection>> {
  const cached = createKeyedCache<WalInspection>()

  const inspect = async (source: string, inspectedAt: number): Promise<WalInspection> => {
    try {
      const windows = await (await repositoryDriver(source)).pointInTime?.window?.()
      return { wal: windows && { ...windows, inspectedAt } }
    } catch (error) {
      return { problem: messageOf(error) }
    }
  }

  return async (now) => {
    const period = String(Math.floor(now / WAL_CACHE_MS))
    const inspectCached = async (source: string) => [source, await cached(source, period, () => inspect(source, now))] as const
    return new Map(await mapConcurrently(Object.keys(config.sources), inspectCached))
  }
}

/** Workflow types that run often and never change a recovery point. */
const READ_ONLY_TYPES = ['walSwitch', 'backupWhenDue', 'evaluateReadiness', 'checkKeys']

/** Returns the ISO time at which a run last may have changed the recovery points of each source in a repository. */
function findChanges({ sources }: Config, repository: string, runs: readonly RunListing[]): Map<string, string> {
  const names = Object.entries(sources).flatMap(([name, source]) => (listSourceRepositories(source).includes(repository) ? [name] : []))
  const changedAt = new Map<string, string>()
  for (const { type, subject, startedAt, endedAt } of runs) {
    // The start of a verification or replication shows that its parent has published a recovery point.
    const at = endedAt ?? (type === 'verifyRestore' || type === 'replicate' ? startedAt : undefined)
    if (at === undefined || READ_ONLY_TYPES.includes(type)) continue
    for (const name of names) if ((subject ?? name) === name && at > (changedAt.get(name) ?? '')) changedAt.set(name, at)
  }
  return changedAt
}

/**
 * Wraps a catalog provider so that listings use `Catalog.poll`. An unreachable repository appears empty, so that the other repositories can
 * still be reported, and its error message is recorded in the map `unreachable`.
 */
function pollTolerantly(
  { catalog }: CatalogProvider,
  unreachable: Map<string, string>,
  getChanges: (repository: string) => Map<string, string>,
): CatalogProvider {
  return {
    async catalog(name) {
      const opened = catalog(name)
      const orEmpty = async <T>(read: (from: Awaited<typeof opened>) => Promise<T>, empty: T): Promise<T> => {
        try {
          return await read(await opened)
        } catch (error) {
          unreachable.set(name, messageOf(error))
          return empty
        }
      }
      return {
        ...(await opened.catch(() => undefined)),
        scan: () => orEmpty((from) => from.poll(getChanges(name)), { points: [], problems: [] }),
        listVerifications: (...args) => orEmpty((from) => from.listVerifications(...args), []),
      } as Awaited<typeof opened>
    },
  }
}
