/**
 * Prunes the WAL that no recovery point, recovery window or replica needs, in pgBackRest archives and in
 * `holdfast wal push` archives.
 */
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import {
  listArchiveOwners,
  listArchiveRepositories,
  listReplicasSharingArchive,
  listReplicatedArchives,
  listSourceRepositories,
  listStanzaCatalogs,
} from '../../src/config/lookup.ts'
import { findBackupInterval } from '../../src/config/merge-retention-settings.ts'
import type { ArchiveExpiry } from '../../src/contract/results.ts'
import { describeGap, findOpenGap } from '../../src/core/retention/backup-gap.ts'
import { parseDurationMs, parseDurationSeconds } from '../../src/core/format.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { describeVerificationFailure, findUnclearedFailures } from '../../src/core/points/verification-failures.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import { deleteUnrecordedWal, deleteWalFiles } from '../../src/repository/wal/prune.ts'
import { type ArchivedWalFile, listWalFiles } from '../../src/repository/wal/list.ts'
import { withProgress, getActivityHost } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, requireSameRepository, resolveRepositoryName, type Services } from '../runtime/services.ts'
import type { WalPrunePlan, WalPruneReport } from '../../src/core/wal/wal-retention.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { isAbandonedPoint } from '../../src/core/points/forked-history.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { selectSupersededPieces } from '../../src/repository/wal/pieces.ts'
import type { ReadableWalArchive } from '../../src/repository/wal/layout.ts'

/** Identifies a `holdfast wal push` archive of a source. */
interface WalArchiveLocation {
  source: string
  archive: string
  /**
   * The replica repository whose WAL is pruned. Only the recovery points in that repository then determine which
   * segments are kept.
   */
  repository?: string
}

/** Identifies the WAL archive to prune. `keep` is the minimum time to retain WAL, as a duration such as `7d`. */
type WalPruneInput = WalArchiveLocation & { keep: string }

/** IDs of the recovery points that retention deletes. In a dry run they still exist, and are treated as deleted. */
type PrunedIds = { prunedIds: string[] }

/**
 * Creates the activities that delete old WAL from archives. As a precaution, they delete nothing and return a
 * `skipReason` if a backup failed verification or is overdue, the source database is unreachable or WAL archiving is
 * broken.
 */
export function createWalPruneActivities(services: Services) {
  const { config } = services
  return {
    /** Tells a backup engine such as pgBackRest to prune its own WAL archive. */
    async expireArchive(
      request: PrunedIds & { source: string; repository?: string; ownRepository?: string; dryRun: boolean },
    ): Promise<ArchiveExpiry> {
      return withProgress(async (context) => {
        const { source, repository, prunedIds, dryRun } = request
        requireSameRepository(config, request)
        const driver = await services.repositoryDriver(source, context.host, repository)
        if (!driver.pointInTime?.pruneWal) return { segments: 0, bytes: 0 }
        const sharing = listStanzaCatalogs(config, source, repository)
        const inventory = await mergeInventories(
          sharing.map((other) => readPointInventory(services, other.source, other.repository)),
        )
        const skipReason = await findPruneBlocker(services, request, inventory, context)
        if (skipReason !== undefined) return { segments: 0, bytes: 0, skipReason, unhealthy: true }
        const isPruned = ({ manifest }: AssessedPoint) => manifest.source === source && prunedIds.includes(manifest.id)
        return driver.pointInTime.pruneWal({
          window: longestWindow(
            sharing.flatMap((other) => getTraits(getSourceConfig(config, other.source)).pitrWindow ?? []),
          ),
          points: inventory.points.filter((point) => !isPruned(point)),
          pruned: inventory.points.filter(isPruned).map(({ manifest }) => manifest),
          dryRun,
        })
      })
    },

    /** Plans the pruning of a `holdfast wal push` archive, and deletes nothing. */
    async planWalPruning({ prunedIds, ...request }: WalPruneInput & PrunedIds): Promise<WalPruneReport> {
      return withProgress(async (context) => {
        const { archive, keep } = request
        const empty = { archive, keep, segments: 0, bytes: 0 }
        const inventory = await readArchiveDependents(services, request, prunedIds)
        const blocker = await findPruneBlocker(services, request, inventory, context)
        if (blocker !== undefined) return { ...empty, skipReason: blocker, unhealthy: true }
        // Every replication plans a pruning. The deletion lists the whole archive, and decides again.
        const analysis = await analyzeWalArchive(
          services,
          { ...request, canUseCache: true },
          inventory.remaining,
          retentionCutoff(keep),
        )
        if (analysis.skipReason !== undefined) return { ...empty, skipReason: analysis.skipReason }
        try {
          const { prunable, needed } = await excludeUnreplicated(services, request, analysis)
          const bytes = selectFiles(prunable, analysis.files).reduce((sum, { storedBytes }) => sum + storedBytes, 0)
          return { archive, keep, segments: prunable.length, bytes, first: prunable[0], last: prunable.at(-1), needed }
        } catch (error) {
          if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
          // A replica that cannot be read may still lack the segments.
          return {
            ...empty,
            skipReason: `Holdfast cannot tell whether the WAL is replicated: ${error.message}`,
            unhealthy: true,
          }
        }
      })
    },

    /**
     * Deletes the prunable WAL segments, oldest first, up to and including the segment `last`. Idempotent.
     *
     * @returns In `locked`, the name of the segment whose object lock stopped the deletion, if any.
     * @throws POINT_PROTECTED if a recovery point needs `last`, which can happen if the pruning plan is out of date.
     */
    async deleteWal({
      last,
      ...request
    }: WalPruneInput & { ownRepository?: string; last: string }): Promise<{ locked?: string }> {
      return withProgress(async (context) => {
        const { source, archive, repository } = request
        requireSameRepository(config, request)
        const { remaining } = await readArchiveDependents(services, request)
        const before = retentionCutoff(request.keep)
        const analysis = await analyzeWalArchive(services, request, remaining, before)
        const { prunable } = await excludeUnreplicated(services, request, analysis)
        const { store, files, unrecorded } = analysis
        await deleteUnrecordedWal({ store }, unrecorded, before)
        const planned = selectFiles(prunable.slice(0, prunable.indexOf(last) + 1), files)
        // An empty plan is fine if an earlier attempt deleted `last`. If `last` still exists, it has become needed.
        if (planned.length === 0 && files.some(({ name }) => name === last))
          throw errors.pointProtected(
            `Cannot prune ${archive}: a recovery point now needs ${last}; nothing was removed`,
            {
              object: archive,
              next: `holdfast prune ${source}${repository === undefined ? '' : ` --repository ${repository}`} --dry-run`,
            },
          )
        const verifier = createVerifier(services.config.signing.publicKeys)
        return {
          locked: await deleteWalFiles({ archive, store, verifier }, planned, (parts) =>
            context.onProgress({ phase: `remove ${archive}`, parts }),
          ),
        }
      })
    },
  }
}

/** A recovery point and its verification status. */
export interface AssessedPoint {
  manifest: Manifest
  /** True if neither the recovery point nor a backup that it depends on has failed verification. */
  usable: boolean
  /** True if the recovery point has an unresolved verification failure. */
  failed: boolean
  /**
   * True if the recovery point is on an abandoned timeline, so that it cannot be the base for a recovery of the current
   * history.
   */
  isAbandoned?: boolean
}

/** The recovery points that depend on a WAL archive, and therefore determine which segments must be kept. */
interface PointInventory {
  points: AssessedPoint[]
  /**
   * Object keys of the manifests that cannot be trusted, for example because of an invalid signature. The WAL that they
   * need is unknown.
   */
  untrusted: string[]
}

async function mergeInventories(pending: readonly Promise<PointInventory>[]): Promise<PointInventory> {
  const all = await Promise.all(pending)
  return { points: all.flatMap(({ points }) => points), untrusted: all.flatMap(({ untrusted }) => untrusted) }
}

/** Reads the recovery points of a source from its own repository, or from the replica `repository`. */
export async function readPointInventory(
  services: Services,
  source: string,
  repository?: string,
): Promise<PointInventory> {
  const catalog = await services.catalog(resolveRepositoryName(services.config, source, repository))
  // An empty mount point lists no recovery points. All WAL, which may be in another repository, would then seem
  // unneeded.
  await catalog.checkRepositoryId()
  const { points, problems } = await catalog.scan(source)
  const failed = findUnclearedFailures(points)
  const assessed = await mapConcurrently(points, async (point) => ({
    manifest: (await catalog.readManifest(source, point.id)).manifest,
    usable: describeVerificationFailure(point, points) === undefined,
    failed: failed.includes(point),
    isAbandoned: isAbandonedPoint(point),
  }))
  return {
    points: assessed,
    untrusted: problems.map(({ key }) => key).filter((key) => parsePointKey(key)?.kind === 'manifest'),
  }
}

/**
 * Reads the recovery points of sources that may have used a WAL archive before being renamed, removed or reconfigured.
 * Pruning must keep the WAL for these recovery points.
 */
export async function readFormerSourcePoints(
  services: Services,
  { source, archive }: WalArchiveLocation,
  repository: string,
) {
  const { config } = services
  const owners = listArchiveOwners(config, archive)
  const { driver } = getSourceConfig(config, source)
  const mayBeFormerSource = (name: string) =>
    !owners.includes(name) && (config.sources[name]?.driver ?? driver) === driver
  const catalog = await services.catalog(repository)
  const { points, problems } = await catalog.scan()
  const former = points.filter((point) => point.driver === driver && mayBeFormerSource(point.source))
  const manifests = await mapConcurrently(former, (point) => catalog.findManifest(point.source, point.id))
  return {
    // These recovery points are never verified again, so a failed verification would block pruning forever. Ignore such
    // failures.
    points: manifests.flatMap((manifest) => (manifest ? [{ manifest, usable: true, failed: false }] : [])),
    untrusted: problems.flatMap(({ key }) => {
      const parsed = parsePointKey(key)
      return parsed?.kind === 'manifest' && mayBeFormerSource(parsed.source) ? [key] : []
    }),
  }
}

/**
 * Reads the recovery points that depend on a WAL archive.
 *
 * @param prunedIds - IDs of the source's recovery points that retention deletes from the repository in `location`.
 * @returns `points`, which lists all dependent recovery points, and `remaining`, which omits the deleted ones. A copy
 *   of a deleted recovery point in another repository stays in `remaining`.
 */
async function readArchiveDependents(
  services: Services,
  location: WalArchiveLocation,
  prunedIds: readonly string[] = [],
) {
  const { config } = services
  const { source, archive, repository } = location
  const prunedRepository = resolveRepositoryName(config, source, repository)
  const users = listArchiveOwners(config, archive).flatMap((name) => {
    const owner = getSourceConfig(config, name)
    const candidates =
      repository === undefined
        ? [owner.repository, ...listReplicasSharingArchive(config, owner, archive)]
        : [repository]
    return candidates.filter((repo) => listSourceRepositories(owner).includes(repo)).map((repo) => ({ name, repo }))
  })
  const pruned = new Set<AssessedPoint>()
  const current = users.map(async ({ name, repo }) => {
    const inventory = await readPointInventory(services, name, repo)
    if (name === source && repo === prunedRepository)
      for (const point of inventory.points) if (prunedIds.includes(point.manifest.id)) pruned.add(point)
    return inventory
  })
  const former = [...new Set(users.map(({ repo }) => repo))].map((repo) =>
    readFormerSourcePoints(services, location, repo),
  )
  const inventory = await mergeInventories([...current, ...former])
  return { ...inventory, remaining: inventory.points.filter((point) => !pruned.has(point)) }
}

/**
 * Returns the reason why WAL must not be pruned now, or undefined. During a fault, a recovery may need more WAL than
 * planned.
 */
async function findPruneBlocker(
  services: Services,
  { source, repository }: Omit<WalArchiveLocation, 'archive'>,
  { points, untrusted }: PointInventory,
  context: DriverContext,
) {
  if (untrusted.length > 0)
    return `Holdfast cannot tell which WAL ${untrusted[0]} needs, because that manifest cannot be trusted or needs a newer version`
  const failed = points.filter((point) => point.failed).map(({ manifest }) => manifest.id)
  if (failed.length > 0) return `the verification of ${failed.join(', ')} failed`
  // Checked on this worker, because its clock decides which WAL has expired.
  const catalog = await services.catalog(resolveRepositoryName(services.config, source, repository))
  const interval = findBackupInterval(getSourceConfig(services.config, source), repository)
  const gap = findOpenGap(await catalog.listPoints(source), Date.now(), interval)
  if (gap) return describeGap(source, gap, repository)
  try {
    const { checks } = await (await services.driver(source, undefined, undefined, repository)).preflight(context)
    return checks.find(({ required, ok }) => required && !ok)?.detail
  } catch (error) {
    return `Holdfast cannot tell whether WAL is archived: ${messageOf(error)}`
  }
}

const longestWindow = (windows: readonly string[]): string =>
  windows.reduce((longest, window) => (parseDurationSeconds(window) > parseDurationSeconds(longest) ? window : longest))

const retentionCutoff = (keep: string): Date => new Date(Date.now() - parseDurationMs(keep))

function selectFiles(names: readonly string[], files: readonly ArchivedWalFile[]): ArchivedWalFile[] {
  const byName = new Map(files.map((file) => [file.name, file]))
  return names.flatMap((name) => byName.get(name) ?? [])
}

/**
 * Removes unreplicated WAL from a pruning plan. The plan then ends before the first segment that a replica still needs
 * to receive, because pruning that segment would leave a permanent gap in the replica. Throws if a replica repository
 * cannot be read.
 */
async function excludeUnreplicated(
  services: Services,
  location: WalArchiveLocation,
  analysis: WalArchiveAnalysis,
): Promise<WalPrunePlan> {
  if (location.repository !== undefined) return analysis
  const { config } = services
  const { archive } = location
  let { prunable, needed } = analysis
  for (const to of listArchiveRepositories(config, archive).slice(1)) {
    if (prunable.length === 0) break
    const isReplicated = (name: string) =>
      listReplicatedArchives(config, getSourceConfig(config, name), to).includes(archive)
    const owners = listArchiveOwners(config, archive).filter(isReplicated)
    const current = owners.map((name) => readPointInventory(services, name, to))
    const { points, untrusted } = await mergeInventories([...current, readFormerSourcePoints(services, location, to)])
    const replicaPlan = (await createPlanner(services, location, points))(analysis.files)
    if (untrusted.length === 0 && replicaPlan.skipReason !== undefined) continue
    const { files } = await listWalFiles({ archive, store: await services.store(to) })
    const replicated = [...files, ...selectSupersededPieces(analysis.files)].map(({ name }) => name)
    const dispensable = new Set([...replicated, ...(untrusted.length > 0 ? [] : replicaPlan.prunable)])
    const firstNeeded = prunable.findIndex((name) => !dispensable.has(name))
    if (firstNeeded < 0) continue
    const by = `${untrusted[0] ?? replicaPlan.needed?.by} in ${to}, which lacks them,`
    needed = { segments: prunable.length - firstNeeded + (needed?.segments ?? 0), by }
    prunable = prunable.slice(0, firstNeeded)
  }
  return { prunable, needed }
}

/** The contents of a WAL archive, and the driver's decision on which segments can be pruned. */
export type WalArchiveAnalysis = Awaited<ReturnType<typeof analyzeWalArchive>>

/**
 * Lists a WAL archive, and determines which segments none of the given recovery points needs. Deletes nothing.
 *
 * @param before - Only segments archived before this time are prunable. If omitted, age does not protect a segment.
 */
export async function analyzeWalArchive(
  services: Services,
  location: WalArchiveLocation & Pick<ReadableWalArchive, 'canUseCache'>,
  points: AssessedPoint[],
  before?: Date,
) {
  const repository = location.repository ?? services.config.archives[location.archive]?.repository
  if (!repository) throw unknownArchiveError(location)
  const planPruning = await createPlanner(services, location, points, before)
  const store = await services.store(repository)
  const { files, unrecorded } = await listWalFiles({ ...location, store })
  return { store, files, unrecorded, ...planPruning(files) }
}

/** The latest time that a `Date` can represent. */
const END_OF_TIME = new Date(8.64e15)

/**
 * Returns a function that takes a list of archived WAL files and decides which can be deleted without affecting
 * `points`.
 */
async function createPlanner(
  services: Services,
  location: WalArchiveLocation,
  points: AssessedPoint[],
  before = END_OF_TIME,
) {
  const plan = (await services.repositoryDriver(location.source, getActivityHost())).pointInTime?.planWalPruning
  if (!plan) throw unknownArchiveError(location)
  const manifests = points.map(({ manifest }) => manifest)
  const unusable = points.filter(({ usable, isAbandoned }) => !usable || isAbandoned).map(({ manifest }) => manifest.id)
  return (files: readonly ArchivedWalFile[]) =>
    plan({ archive: location.archive, files, points: manifests, unusable, before })
}

function unknownArchiveError({ source, archive }: WalArchiveLocation): HoldfastError {
  return errors.notFound(`the configuration of this worker has no WAL archive "${archive}" for ${source}`, {
    object: archive,
    next: 'give all workers the same holdfast.yaml, then restart them',
  })
}
