/** Activities that select the base backup of a point-in-time recovery, and find and discard restored instances. */
import { mapConcurrently } from '../../src/concurrency/parallel.ts'
import type { CatalogProblem } from '../../src/repository/catalog/signed-records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { usesPgbackrest } from '../../src/config/schema.ts'
import type { PitrTarget } from '../../src/contract/inputs.ts'
import { errors, FALLBACK_ERROR_CODES, HoldfastError } from '../../src/core/errors.ts'
import { newestFirst, listPointWarnings } from '../../src/core/select-point.ts'
import type { Manifest } from '../../src/core/records.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { listDataWorkers } from '../../src/temporal/task-queues.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { type PointOrigin, type RepositoryListing, searchRepositories } from '../../src/storage/select-readable-replica.ts'
import { instanceDir, listInstanceDirs } from './instance-dirs.ts'
import { listSourceHosts } from '../../src/config/sites.ts'
import { createRepositoryRanker } from './rank-repositories.ts'
import { getSourceConfig, type RepositoryDriver, type Services } from '../runtime/services.ts'
import type { WindowQuery } from '../../src/contract/recovery-windows.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import { createArchiverProbe } from '../../src/status/archiver-failures.ts'
import { addArchiverFailure, createPgbackrestInspector, createStoredPointLister } from '../../src/status/recovery-windows.ts'
import { checkNewerPoints } from '../../src/repository/catalog/newer-records.ts'
import { needsUpgrade } from '../../src/repository/catalog/signed-records.ts'

interface InstanceRef {
  source: string
  instance: string
}

/** Creates the activities for point-in-time recovery and for managing restored instances. */
export function createPitrActivities(services: Services) {
  const listDirs = ({ source, instance }: InstanceRef) => listInstanceDirs(instanceDir(services, source, instance))
  const inspectPgbackrest = createPgbackrestInspector()
  const probeArchiver = createArchiverProbe(services.config, services)
  return {
    /** Selects the base backup and its repository. */
    planRecovery: withContext((query: BaseBackupQuery, { host }) => findBaseBackup(services, query, host)),

    /**
     * Returns the ranges of archived WAL in which every moment can be restored, if `withWindows` is true. `liveServerHint` is set if a
     * restore to a new instance writes to the live server.
     */
    inspectRestoreOptions: withContext(async ({ source, withWindows }: { source: string; withWindows: boolean }, { host }) => {
      const { pointInTime, liveServerHint } = await services.repositoryDriver(source, host)
      const listPoints = createStoredPointLister(services, source, listSourceRepositories(getSourceConfig(services.config, source)))
      const archive = withWindows ? await pointInTime?.window?.(listPoints) : undefined
      return { liveServerHint, windows: archive?.windows.filter(({ isBackupOnly }) => !isBackupOnly) ?? [] }
    }),

    /** Returns the recovery windows in the pgBackRest repositories of a source and the state of its archiver, as this host sees them. */
    inspectWindows: withContext(async (query: WindowQuery, { host }) => {
      const { source, repositories, isArchiverOnly } = query
      const readWindows = async (repository: string) => {
        const { pointInTime } = await services.repositoryDriver(source, host, repository)
        return pointInTime?.window?.(createStoredPointLister(services, source, [repository]))
      }
      const [inspections, archiverFailure] = await Promise.all([
        isArchiverOnly ? Object.fromEntries(repositories.map((repository) => [repository, {}])) : inspectPgbackrest(query, readWindows),
        // A request without repositories only tests whether this host answers.
        repositories.length > 0 ? probeArchiver(source) : undefined,
      ])
      return addArchiverFailure(inspections, archiverFailure)
    }),

    /**
     * Lists the hosts on which restored copies (instances) of a source may exist. For a primary and standby pair, returns both hosts,
     * because a copy stays on its host after a failover. For a source without a host, returns the data workers.
     */
    async listInstanceHosts({ source }: { source: string }) {
      const hosts = listSourceHosts(services.config, source)
      return { hosts: hosts.length > 0 ? hosts : await listDataWorkers(services.client) }
    },

    /** Checks whether a restored instance exists on this host, regardless of which activity attempt created the instance. */
    findInstance: async (instance: InstanceRef) => ({ found: (await listDirs(instance)).length > 0 }),

    /** Stops and removes a restored instance, including any directories left by earlier activity attempts. */
    discardInstance: withContext(async (instance: InstanceRef, { host }) => {
      const driver = await services.repositoryDriver(instance.source, host)
      for (const dir of await listDirs(instance)) await driver.destroy({ dir })
    }),
  }
}

/** The activities for point-in-time recovery and for managing restored instances. */
export type PitrActivities = ReturnType<typeof createPitrActivities>

/** The base backup and the timeline from which a point-in-time recovery starts. */
interface SelectedBaseBackup {
  id: string
  timeline: number
  /** False if the live server could not switch its WAL segment. Only WAL that was archived earlier is then available. */
  walSwitched: boolean
  warnings: Warning[]
}

interface BaseBackupQuery {
  source: string
  target: PitrTarget
  /** The only repository to search. If set, replicas are not used as a fallback. */
  repository?: string | undefined
  /** If false, the live server is not contacted. */
  switchWal?: boolean
}

/** Error codes after which the search for a base backup continues in the next repository that has copies of the backups. */
const FALLBACK_CODES: readonly string[] = [...FALLBACK_ERROR_CODES, 'TARGET_OUT_OF_RANGE']

/** Errors with which a driver reports that it cannot read the WAL. */
const WAL_UNAVAILABLE_CODES: readonly string[] = ['STORE_UNREACHABLE', 'STORE_DENIED', 'SOURCE_UNREACHABLE', 'NOT_FOUND']

/**
 * Thrown if the WAL for a point-in-time recovery cannot be read from any repository. This error ends the search for a base backup, because
 * a base backup from another repository would need the same WAL.
 */
class WalUnavailableError extends HoldfastError {}

type RecoveryPlanner = NonNullable<RepositoryDriver['pointInTime']>['plan']

/**
 * Selects the base backup for a point-in-time recovery. Searches the repositories of the source in the order of
 * `createRepositoryRanker`.
 *
 * @throws INPUT_INVALID if the driver has no point-in-time recovery.
 * @throws TARGET_OUT_OF_RANGE if no recovery point leads to the target.
 */
export async function findBaseBackup(
  services: Services,
  query: BaseBackupQuery,
  host: string | undefined,
): Promise<SelectedBaseBackup & PointOrigin> {
  const { source, repository } = query
  const openPlanner = async (replica?: string): Promise<RecoveryPlanner> => {
    const { kind, pointInTime } = await services.repositoryDriver(source, host, replica)
    if (pointInTime?.plan) return pointInTime.plan
    throw errors.inputInvalid(`Cannot recover ${source} to a point in time: its driver ${kind} has no WAL archive`, {
      object: source,
      next: 'restore a recovery point instead: holdfast restore; the drivers postgres-physical, raft-cluster and postgres-logical with events support point-in-time recovery',
    })
  }
  // Refuses an unsuitable driver before a server or repository is contacted.
  await openPlanner()
  // Replay can only confirm that it reached the target if the WAL after the target is archived too.
  const walSwitched = query.switchWal !== false && (await trySwitchWal(services, source))
  const rank = createRepositoryRanker(services, { source, host, replaysWal: true })
  const unread: string[] = []
  const found = await searchRepositories(services, {
    source,
    repository,
    rank: (name) =>
      rank(name).catch((error: unknown) => {
        unread.push(name)
        throw error
      }),
    select: async (listing) => findBaseBackupIn(services, await openPlanner(listing.repository), query, listing, walSwitched),
    canFallBack: (error) => !(error instanceof WalUnavailableError) && FALLBACK_CODES.includes(error.code),
    // No warning is needed if an old recovery point exists only in a replica repository.
    describeFallback: (own, replica, { code, message }) =>
      code === 'TARGET_OUT_OF_RANGE'
        ? undefined
        : `Cannot read the recovery point from ${own} (${message}): the replica in ${replica} is used`,
  })
  // Unlike a copy, each pgBackRest repository can have WAL that the others lack.
  if (unread.length === 0 || !usesPgbackrest(getSourceConfig(services.config, source))) return found
  const warning = `Cannot read ${unread.join(' or ')}, which may have later WAL or a newer timeline. This recovery follows timeline ${found.timeline}`
  return { ...found, fallbackWarning: [found.fallbackWarning ?? [], warning].flat().join('. ') }
}

/**
 * Tells the live server to archive its current WAL segment. Returns false if the server is unreachable or the driver cannot switch
 * segments.
 */
export async function trySwitchWal(services: Services, source: string): Promise<boolean> {
  // An earlier state of the archive never gets the segment.
  if (services.config.asOf) return false
  try {
    return (await (await services.driver(source)).pointInTime?.switchWal?.()) !== undefined
  } catch {
    return false
  }
}

async function findBaseBackupIn(
  services: Services,
  plan: RecoveryPlanner,
  query: BaseBackupQuery,
  listing: RepositoryListing,
  walSwitched: boolean,
): Promise<SelectedBaseBackup> {
  const { source } = query
  const { repository, problems, onlyId } = listing
  const points = onlyId === undefined ? listing.points : listing.points.filter(({ id }) => id === onlyId)
  if (points.length === 0) checkNewerPoints(problems, undefined)
  const catalog = await services.catalog(repository)
  const manifests = await mapConcurrently(points, async ({ id }) => (await catalog.readManifest(source, id)).manifest)
  const choice = await runPlanner(plan, query, repository, manifests)
  const manifest = manifests.find(({ id, reference }) => id === choice.pointId || reference?.label === choice.label)
  const point = points.find(({ id }) => id === manifest?.id)
  if (!point)
    throw errors.targetOutOfRange(`Cannot recover to this target: the required backup ${choice.label} has no recovery point`, {
      object: choice.label,
    })
  return {
    id: point.id,
    timeline: choice.timeline,
    walSwitched,
    warnings: [
      ...listPointWarnings(point, listing.points),
      ...warnIfUntrusted(problems, repository),
      ...checkNewerPoints(problems, point.id),
    ],
  }
}

/**
 * Asks the driver to choose the base backup and timeline for a recovery target. Throws before the restore starts if the WAL is unavailable.
 * That can happen if a recovery point was replicated without its WAL and the original repository is lost.
 */
async function runPlanner(plan: RecoveryPlanner, query: BaseBackupQuery, repository: string, manifests: Manifest[]) {
  try {
    return await plan(query.target, manifests)
  } catch (error) {
    const stored = manifests.filter(({ reference }) => reference === undefined)
    if (error instanceof HoldfastError && WAL_UNAVAILABLE_CODES.includes(error.code) && stored.length > 0)
      throw toWalUnavailableError(error, query, repository, stored)
    throw error
  }
}

function toWalUnavailableError(error: HoldfastError, { source, target }: BaseBackupQuery, repository: string, manifests: Manifest[]) {
  const until = target.time === undefined ? Number.POSITIVE_INFINITY : Date.parse(target.time)
  const sorted = manifests.toSorted(newestFirst)
  const nearest = sorted.find(({ createdAt }) => Date.parse(createdAt) <= until) ?? (sorted[0] as Manifest)
  return new WalUnavailableError(error.code, `Cannot read the WAL of ${source} from any repository: ${error.message}`, {
    object: error.object,
    next: `restore the state at ${nearest.createdAt}: holdfast restore ${source} ${nearest.id} --repository ${repository}; or wait until the WAL can be read again`,
    retryable: error.retryable,
    cause: error,
  })
}

/** Returns a warning if untrusted manifests were ignored, because one of them may have been a better base backup. */
function warnIfUntrusted(problems: readonly CatalogProblem[], repository: string): Warning[] {
  const manifests = problems.filter((problem) => parsePointKey(problem.key)?.kind === 'manifest' && !needsUpgrade(problem))
  const [first] = manifests
  const message =
    first && `${manifests.length} recovery points in ${repository} were ignored, because they cannot be trusted: ${first.message}`
  return toWarnings('repository-unreadable', message)
}
