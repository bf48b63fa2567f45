/**
 * Collects the status overview from the repositories and from Temporal, for the CLI, the web UI, the API, metrics and
 * notifications.
 */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { isUnscheduled, listSourceRepositories } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { listUnknownSourceReferences } from '../../config/discovery/server-sources.ts'
import { getMaxBackupAge } from '../../driver-kit/source-config.ts'
import { getTraits } from '../../drivers/registry.ts'
import { hasErrorCode, messageOf, HoldfastError } from '../../core/errors.ts'
import { findNewestVerified, newestFirst } from '../../core/points/selection-rules.ts'
import { listRetiredSources } from '../../config/discovery/retired-sources.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { markListedPoints } from '../../history/archived-timelines.ts'
import { createArchiveInspector } from './archives.ts'
import { readCertificateExpiries } from './certificates.ts'
import { inspectDisks } from './disks.ts'
import { createDrillInspector } from './drills.ts'
import { assessHealth, type Overview } from './health.ts'
import { findIncompleteChains } from './incomplete-chains.ts'
import { buildSourceFacts, type SourceFacts } from './overview.ts'
import {
  listRecoveryPoints,
  type LocatedPoint,
  type PointListing,
  omitSecondBackups,
  readRestoreSeconds,
} from '../../history/list-points.ts'
import { combineInspections, probeSourceHosts, type CollectorOptions } from '../../history/recovery-windows.ts'
import { addSiteLoss, assessSiteLoss } from './site-loss.ts'
import { addProjections } from './storage-costs.ts'
import { createTemporalInspector, emptyTemporalState } from './read-temporal.ts'
import { createMissingRecordFinder } from './missing-records.ts'
import { createUnlistedDatabaseFinder } from './unlisted-databases.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import { describeWarmStandby } from './warm-standbys.ts'
import { findMissingPrograms } from './missing-programs.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import { findLiveMismatches } from '../../history/live-clusters.ts'
import { addHistories } from './source-history.ts'
import type { HistoryInput } from '../../history/recovery-history.ts'
import { createDamageFinder } from './repository-damage.ts'

export type { CollectorOptions }

/** How often the status confirms the ID of an S3 repository. Writes check the ID themselves. */
const ID_CHECK_INTERVAL_MS = 900_000
const SLOW_LISTING_MS = 3_000

/**
 * Returns a function that collects a current overview on each call, and caches immutable data between calls. An
 * unreachable repository or Temporal server is reported in the overview instead of thrown.
 *
 * @param hostCacheMs - See `createWalInspector`.
 */
export function createOverviewCollector(
  { config, services, client }: CollectorOptions,
  hostCacheMs?: number,
): () => Promise<Overview> {
  const restores = createKeyedCache<number | undefined>()
  const inspectTemporal = client ? createTemporalInspector(client, config) : async () => emptyTemporalState(config)
  const inspectArchives = createArchiveInspector({ config, services, client }, hostCacheMs)
  const inspectDrills = createDrillInspector(services, config)
  const findMissing = createMissingRecordFinder(services, config)
  const findDamage = createDamageFinder(services, config)
  const findUnlisted = createUnlistedDatabaseFinder(config)

  return async () => {
    const now = Date.now()
    const unreachable = new Map<string, string>()
    // Starts now, so that the waits for a silent repository and for a silent Temporal server overlap.
    const idFailures = checkRepositoryIds({ config, services, client })
    const unlistedDatabases = client && findUnlisted()
    const mismatches = client && findLiveMismatches(config)
    // Temporal is read first, so that the listing includes the changes of every run that the overview shows as ended.
    const [{ next, firstDrillStarts, standbyRuns, workerPrograms, ...temporalState }, certificates] = await Promise.all(
      [inspectTemporal(now), readCertificateExpiries(config)],
    )
    const tolerantServices = pollTolerantly(services, unreachable, (repository) =>
      findChanges(config, repository, temporalState.runs),
    )
    // A silent repository suggests a lost region. The wait for that region's database hosts must not come on top.
    const probeTimer = setTimeout(() => probeSourceHosts({ config, services, client }), SLOW_LISTING_MS)
    const [listing, failedIds] = await Promise.all([listRecoveryPoints(tolerantServices, config), idFailures]).finally(
      () => clearTimeout(probeTimer),
    )
    const checkRecords = async (repository: string) => {
      try {
        return client && !unreachable.has(repository) ? await findMissing(client, repository) : []
      } catch (error) {
        if (hasErrorCode(error, 'TEMPORAL_UNREACHABLE')) temporalState.temporal = error.message
        else if (hasErrorCode(error, 'UPGRADE_REQUIRED'))
          listing.problems.push({ key: error.object ?? '', code: error.code, message: error.message })
        else unreachable.set(repository, messageOf(error))
        return []
      }
    }
    const hasTemporal = client && temporalState.temporal === undefined
    const missingRecords = hasTemporal && (await mapConcurrently(Object.keys(config.repositories), checkRecords)).flat()
    const damage = await findDamage(listing.byRepository, temporalState.runs, unreachable)
    const mismatched = sortIdFailures(failedIds, unreachable)
    const unusable = [...unreachable.keys(), ...mismatched.flatMap(nameIfUnreadable)]
    const copies = Map.groupBy([...listing.byRepository.values()].flat(), ({ source }) => source)
    // The list of the latest runs is limited, so an older failure may be missing from it.
    const runs = [...temporalState.runs, ...temporalState.failures]
    const inputs = new Map<string, HistoryInput>()
    const inspected = await inspectArchives(listing, { ...temporalState, now, unusable })
    const separate = await mapConcurrently(
      Object.entries(config.sources),
      async ([source, settings]): Promise<SourceFacts> => {
        const { driver, objectives, repository } = settings
        const freshness = getMaxBackupAge(settings)
        const { inspections = {}, withReplicas } = inspected.get(source) ?? {}
        const ofServer = inspected.get(getTraits(settings).walSource ?? source)?.inspections ?? {}
        const points = omitSecondBackups(markListedPoints(listing, source, ofServer), repository).toSorted(newestFirst)
        const { wal, problem, archiverFailure, serverProblems } = combineInspections(inspections)
        const verified = findNewestVerified(points)
        const cacheKey = `${verified?.id}/${verified?.verification?.at}`
        const restoreSeconds =
          verified && (await restores(source, cacheKey, () => readRestoreSeconds(tolerantServices, config, verified)))
        inputs.set(source, {
          source,
          points,
          wal: withReplicas ?? wal,
          problem: wal ? undefined : problem,
          pointSeconds: restoreSeconds,
        })
        const repositories = listSourceRepositories(settings)
        const input = { driver, freshness, objectives, settings, points, runs }
        return {
          ...buildSourceFacts(source, { ...input, next: next.get(source), wal, restoreSeconds, now }),
          // Without the WAL, the age of the recovery point would be mistaken for a missed objective.
          ...(problem !== undefined && !wal && { lossSeconds: undefined, defaultLossSeconds: undefined }),
          ...(await describeWarmStandby(config, settings, standbyRuns.get(source), points, now, copies.get(source))),
          withoutSite: assessSiteLoss(config, source, { listing, inspections: ofServer, unusable, now }),
          archiverFailure,
          serverProblems,
          repositories,
          dropped: describeDrop(config, source),
          ...(isUnscheduled(config, source) && { isUnscheduled: true }),
          ...describeCopies(listing, source, { repositories, newest: points[0], unreachable }),
          ...(repositories.every((name) => unreachable.has(name)) ? { isUnknown: true } : { windowProblem: problem }),
        }
      },
    )
    const sources = await addHistories(config, separate, { inputs, now, mismatches: await mismatches })
    return assessHealth({
      at: new Date(now).toISOString(),
      sources: sources.filter(({ dropped, points, isUnknown }) => !dropped?.isAccepted || points > 0 || isUnknown),
      unlistedDatabases: await unlistedDatabases,
      ...inspectServerSources(config),
      retiredSources: omitIfEmpty(listRetiredSources(config, listing.points)),
      repositories: addProjections(config, listing).filter(({ repository }) => !unreachable.has(repository)),
      unreachable: Object.fromEntries(unreachable),
      mismatched,
      damage,
      missingRecords: missingRecords || undefined,
      missingPrograms: omitIfEmpty(findMissingPrograms(config, listing.points, workerPrograms)),
      ...temporalState,
      groups: temporalState.groups.map((group) => addSiteLoss(config, group, sources)),
      drills: await inspectDrills(now, { runs, firstStarts: firstDrillStarts }),
      certificates,
      disks: client && (await inspectDisks(config)).filter(({ state }) => state !== 'ok'),
      problems: listing.problems,
      isRepositoryOnly: client ? undefined : true,
    })
  }
}

const omitIfEmpty = <T>(items: T[]): T[] | undefined => (items.length > 0 ? items : undefined)

/** Compares the repositories of a source. `repositories` begins with its own. */
function describeCopies(
  listing: PointListing,
  source: string,
  {
    repositories,
    newest,
    unreachable,
  }: { repositories: string[]; newest?: LocatedPoint; unreachable: Map<string, string> },
): Pick<SourceFacts, 'replicas' | 'incompleteChains' | 'notInPrimary'> {
  const [own = ''] = repositories
  return {
    replicas: listing.replicas[source]?.filter(({ repository }) => !unreachable.has(repository)),
    incompleteChains: omitIfEmpty(findIncompleteChains(listing.byRepository, source, repositories)),
    notInPrimary: !unreachable.has(own) && newest?.repositories?.includes(own) === false ? own : undefined,
  }
}

/** Returns the error of each repository whose ID cannot be read or does not match the configuration. */
async function checkRepositoryIds({ config, services, client }: CollectorOptions) {
  // A machine that only reads the repositories needs no IDs in its configuration.
  const checked = Object.entries(config.repositories).filter(([, { id }]) => client || id !== undefined)
  const failures = await mapConcurrently(checked, async ([repository]) => {
    try {
      await (await services.catalog(repository)).checkRepositoryId(ID_CHECK_INTERVAL_MS)
      return []
    } catch (error) {
      return [{ repository, message: messageOf(error), code: error instanceof HoldfastError ? error.code : undefined }]
    }
  })
  return failures.flat()
}

/** A repository that admits only newer writers can still be read. */
const nameIfUnreadable = ({ repository, needsUpgrade }: { repository: string; needsUpgrade?: true }) =>
  needsUpgrade ? [] : repository

/** Returns the repositories that answer but refuse writes, and adds the other failures to `unreachable`. */
function sortIdFailures(failedIds: Awaited<ReturnType<typeof checkRepositoryIds>>, unreachable: Map<string, string>) {
  const mismatched: Overview['mismatched'] = []
  for (const { repository, message, code } of failedIds) {
    if (unreachable.has(repository)) continue
    if (code === 'REPOSITORY_MISMATCH') mismatched.push({ repository, message })
    else if (code === 'UPGRADE_REQUIRED') mismatched.push({ repository, message, needsUpgrade: true })
    else unreachable.set(repository, message)
  }
  return mismatched
}

function describeDrop({ discovered }: Config, source: string): SourceFacts['dropped'] {
  const entry = discovered?.get(source)
  return entry?.droppedAt
    ? { database: entry.database, at: entry.droppedAt, isAccepted: entry.dropAccepted !== undefined }
    : undefined
}

function inspectServerSources(config: Config): Pick<Overview, 'unknownDatabases' | 'unknownSources'> {
  if (!config.serverSources) return {}
  const unknown = [...config.serverSources].flatMap(
    ([name, { inventory, problem = 'no worker has listed them yet' }]) => (inventory ? [] : [[name, problem]]),
  )
  return {
    unknownDatabases: Object.fromEntries(unknown),
    unknownSources: unknown.length > 0 ? [] : listUnknownSourceReferences(config),
  }
}

/** Workflow types that run often and never change a recovery point. */
const READ_ONLY_TYPES = ['walSwitch', 'backupWhenDue', 'evaluateReadiness', 'checkKeys']

/** Returns the ISO time at which a run last may have changed the recovery points of each source in a repository. */
function findChanges({ sources }: Config, repository: string, runs: readonly RunListing[]): Map<string, string> {
  const names = Object.entries(sources).flatMap(([name, source]) =>
    listSourceRepositories(source).includes(repository) ? [name] : [],
  )
  const changedAt = new Map<string, string>()
  for (const { type, subject, startedAt, endedAt } of runs) {
    // The start of a verification or replication shows that its parent has published a recovery point.
    const at = endedAt ?? (type === 'verifyRestore' || type === 'replicate' ? startedAt : undefined)
    if (at === undefined || READ_ONLY_TYPES.includes(type)) continue
    for (const name of names)
      if ((subject ?? name) === name && at > (changedAt.get(name) ?? '')) changedAt.set(name, at)
  }
  return changedAt
}

/**
 * Wraps a catalog provider so that listings use `Catalog.poll`. An unreachable repository appears empty, so that the
 * other repositories can still be reported, and its error message is recorded in the map `unreachable`.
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
