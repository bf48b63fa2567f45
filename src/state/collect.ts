/**
 * Collects the overview from the repositories and from Temporal. The CLI, the web UI, the API, the metrics and the notifications all use
 * it.
 */
import type { Client } from '@temporalio/client'
import { mapConcurrently } from '../catalog/concurrent.ts'
import { listSourceRepositories } from '../config/copies.ts'
import type { Config } from '../config/schema.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import type { PointSummary } from '../core/records.ts'
import { readCertificateExpiries } from './certificates.ts'
import { assessHealth } from './health.ts'
import { createWalInspector, type LogDrivers } from './log-gaps.ts'
import { createKeyedCache } from './memory.ts'
import { type Overview, buildSourceFacts, type SourceFacts } from './overview.ts'
import { type CatalogProvider, readRestoreSeconds, type ListingCaches, listRecoveryPoints } from './points.ts'
import { isSourceUnknown, tolerateUnreachable } from './silent.ts'
import { createTemporalInspector, emptyTemporalState } from './temporal.ts'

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
    const verified = points.find(({ good }) => good)
    if (!verified) return undefined
    return restores(source, `${verified.id}/${verified.proof?.at}`, () => readRestoreSeconds(open, config, verified))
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
      const copies = listing.copies[source]?.filter(({ repository }) => !silent.has(repository))
      const { repository } = settings
      const isOnlyInReplica = !silent.has(repository) && points[0]?.repositories?.includes(repository) === false
      const windowProblem = logs.problems.find(({ key }) => key === source)?.message
      return {
        ...facts,
        repositories: listSourceRepositories(settings),
        ...(copies && { copies }),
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
