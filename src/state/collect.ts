/**
 * Collects the overview from the repositories and from Temporal. The CLI, the web UI, the API, the metrics and the notifications all use
 * it.
 */
import type { Client } from '@temporalio/client'
import { mapConcurrently } from '../catalog/concurrent.ts'
import { repositoriesOf } from '../config/copies.ts'
import type { Config } from '../config/schema.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import type { PointSummary } from '../core/records.ts'
import { lookAtCertificates } from './certificates.ts'
import { assessHealth } from './health.ts'
import { createLookAtLogs, type LogDrivers } from './log-gaps.ts'
import { createMemory } from './memory.ts'
import { type Overview, overviewOf, type SourceFacts } from './overview.ts'
import { type Repositories, restoreSecondsOf, type SeenPlaces, surveyPlaces } from './points.ts'
import { isUnknown, tolerant } from './silent.ts'
import { createLookAtTemporal, noRuns } from './temporal.ts'

/** The dependencies of {@link createOverviewCollector}. */
export interface Collector {
  config: Config
  services: Repositories & LogDrivers
  /** Throws TEMPORAL_UNREACHABLE. If absent, only the repositories are read. */
  client?(): Promise<Client>
}

/**
 * Returns a function that collects a current overview on each call, and caches immutable data between calls. An unreachable repository or
 * Temporal server is reported in the overview instead of thrown.
 */
export function createCollect({ config, services, client }: Collector): () => Promise<Overview> {
  const restores = createMemory<number | undefined>()
  const seen: SeenPlaces = new Map()
  const lookAtTemporal = client ? createLookAtTemporal(client, config) : async () => noRuns(config)
  const lookAtLogs = createLookAtLogs(services, config)

  const restoreSeconds = async (open: Repositories, source: string, points: readonly PointSummary[]): Promise<number | undefined> => {
    const verified = points.find(({ good }) => good)
    if (!verified) return undefined
    return restores(source, `${verified.id}/${verified.proof?.at}`, () => restoreSecondsOf(open, config, verified))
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
    const answering = tolerant(services, silent)
    const [places, runs, logs, certificates] = await Promise.all([
      surveyPlaces(answering, config, undefined, seen),
      lookAtTemporal(now),
      lookAtLogs(now),
      lookAtCertificates(config),
    ])
    const mismatched = await findMismatched(silent)
    const bySource = Map.groupBy(places.points, ({ source }) => source)
    // The list of the latest runs is limited, so an older failure may be missing from it.
    const allRuns = [...runs.seen, ...runs.failures]
    const sources = await mapConcurrently(Object.entries(config.sources), async ([source, settings]): Promise<SourceFacts> => {
      const { driver, freshness, objectives } = settings
      const points = (bySource.get(source) ?? []).toSorted(newestFirst)
      const known = { driver, freshness, objectives, points, runs: allRuns, next: runs.next.get(source), log: logs.seen.get(source), now }
      const facts = overviewOf(source, { ...known, restoreSeconds: await restoreSeconds(answering, source, points) })
      const copies = places.copies[source]?.filter(({ repository }) => !silent.has(repository))
      const { repository } = settings
      const isOnlyInReplica = !silent.has(repository) && points[0]?.repositories?.includes(repository) === false
      const windowProblem = logs.problems.find(({ key }) => key === source)?.message
      return {
        ...facts,
        repositories: repositoriesOf(settings),
        ...(copies && { copies }),
        ...(isOnlyInReplica && { notInPrimary: repository }),
        ...(isUnknown(config, silent, source) ? { isUnknown: true } : windowProblem !== undefined && { windowProblem }),
      }
    })
    return assessHealth({
      at: new Date(now).toISOString(),
      sources,
      repositories: places.repositories.filter(({ repository }) => !silent.has(repository)),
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
      problems: places.problems,
      ...(runs.unreachable !== undefined && { temporal: runs.unreachable }),
      ...(!client && { isRepositoryOnly: true }),
    })
  }
}
