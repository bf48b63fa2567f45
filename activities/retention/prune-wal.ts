/** Prunes the WAL that no recovery point, recovery window or replica needs, in pgBackRest archives and in `holdfast wal push` archives. */
import { mapConcurrently } from '../../src/process/concurrency.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import {
  listArchiveOwners,
  listArchiveRepositories,
  listReplicasSharingArchive,
  listReplicatedArchives,
  listSourceRepositories,
} from '../../src/config/lookup.ts'
import type { SourceConfig } from '../../src/config/schema.ts'
import type { ArchiveExpiry } from '../../src/contract/results.ts'
import { parseDurationSeconds } from '../../src/core/format.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import type { LogPrunePlan } from '../../src/core/log-segments.ts'
import { describeVerificationFailure, findUnclearedFailures } from '../../src/core/select-point.ts'
import type { Manifest } from '../../src/core/records.ts'
import type { LogRetentionPlan } from '../../src/drivers/capabilities.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { deleteUnrecordedWal, deleteWalFiles } from '../../src/repository/wal/prune.ts'
import { type ArchivedWalFile, listWalFiles } from '../../src/repository/wal/list.ts'
import { withProgress } from '../runtime/context.ts'
import { getSourceConfig, resolveRepositoryName, type Services } from '../runtime/services.ts'
import { usesPgbackrest } from '../../src/config/schema/sources.ts'

export interface ArchivePruneRequest {
  source: string
  /** Ids of the recovery points that retention deletes. In a dry run they still exist, and are treated as deleted. */
  leaving: string[]
  dryRun: boolean
}

/** Returns the source's point-in-time recovery window, a duration such as `7d`, if it has one. */
export const getPitrWindow = (source: SourceConfig): string | undefined => ('pitrWindow' in source ? source.pitrWindow : undefined)

/** Creates the activity that prunes a pgBackRest WAL archive. */
export function createArchivePruneActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Prunes nothing if a verification failed, the source is unreachable or WAL archiving is broken. The result then has the reason in
     * `left`.
     */
    async expireArchive({ source, leaving, dryRun }: ArchivePruneRequest): Promise<ArchiveExpiry> {
      return withProgress(async (context) => {
        const driver = await services.repositoryDriver(source, context.host)
        if (!driver.pointInTime?.pruneWal) return { segments: 0, bytes: 0 }
        const sharing = listSourcesSharingArchive(config.sources, source)
        const known = mergeInventories(await Promise.all(sharing.map((name) => readPointInventory(services, name))))
        const { points } = known
        const blocker = await findPruneBlocker(services, source, known, context)
        if (blocker !== undefined) return { segments: 0, bytes: 0, left: blocker, unhealthy: true }
        const isPruned = ({ manifest }: AssessedPoint) => manifest.source === source && leaving.includes(manifest.id)
        return driver.pointInTime.pruneWal({
          window: longestWindow(sharing.flatMap((name) => getPitrWindow(getSourceConfig(config, name)) ?? [])),
          points: points.filter((point) => !isPruned(point)),
          leaving: points.filter(isPruned).map(({ manifest }) => manifest),
          dryRun,
        })
      })
    },
  }
}

/** A recovery point and its health. `usable`: nothing speaks against restoring it. `failed`: it has an unresolved verification failure. */
export interface AssessedPoint {
  manifest: Manifest
  usable: boolean
  failed: boolean
}

/** Lists the sources with the same pgBackRest stanza. They share one archive, so the recovery points of all of them count. */
function listSourcesSharingArchive(sources: Record<string, SourceConfig>, name: string): string[] {
  const stanza = (source: SourceConfig | undefined) => (source && 'stanza' in source ? source.stanza : undefined)
  return Object.keys(sources).filter((other) => stanza(sources[other]) !== undefined && stanza(sources[other]) === stanza(sources[name]))
}

/** The recovery points that decide which WAL must be kept. */
export interface PointInventory {
  points: AssessedPoint[]
  /** Keys of manifests that cannot be trusted. Their WAL requirements are unknown. */
  untrusted: string[]
}

/** Concatenates the inventories of several sources or repositories. */
export const mergeInventories = (all: readonly PointInventory[]): PointInventory => ({
  points: all.flatMap(({ points }) => points),
  untrusted: all.flatMap(({ untrusted }) => untrusted),
})

/** Reads the recovery points of a source from its own repository, or from the replica `repository`. */
export async function readPointInventory(services: Services, source: string, repository?: string): Promise<PointInventory> {
  const catalog = await services.catalog(resolveRepositoryName(services.config, source, repository))
  // An empty mount point lists no recovery points. All WAL, which may be in another repository, would then seem unneeded.
  await catalog.checkRepositoryId()
  const { points, problems } = await catalog.survey(source)
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const found: AssessedPoint[] = []
  for (const point of points) {
    const { manifest } = await catalog.readManifest(source, point.id)
    found.push({ manifest, usable: describeVerificationFailure(point, points) === undefined, failed: failed.includes(point.id) })
  }
  return { points: found, untrusted: problems.map(({ key }) => key).filter((key) => parsePointKey(key)?.kind === 'manifest') }
}

/** Returns the reason why WAL must not be pruned now, or undefined. During a fault, a recovery may need more WAL than planned. */
async function findPruneBlocker(
  services: Services,
  source: string,
  { points, untrusted }: PointInventory,
  context: DriverContext,
): Promise<string | undefined> {
  if (untrusted.length > 0) return `Holdfast cannot tell what ${untrusted[0]} needs, because its manifest cannot be trusted`
  const failed = points.filter((point) => point.failed).map(({ manifest }) => manifest.id)
  if (failed.length > 0) return `the verification of ${failed.join(', ')} failed`
  try {
    const { checks } = await (await services.driver(source)).preflight(context)
    return checks.find(({ required, ok }) => required && !ok)?.detail
  } catch (error) {
    return `Holdfast cannot tell whether WAL is archived: ${messageOf(error)}`
  }
}

const longestWindow = (windows: readonly string[]): string =>
  windows.reduce((one, other) => (parseDurationSeconds(other) > parseDurationSeconds(one) ? other : one))

/**
 * `keep` is a duration such as `7d`. With `repository`, the replica of the archive is pruned according to the recovery points in that
 * repository.
 */
export interface WalPruneRequest extends WalArchiveLocation {
  keep: string
}

/** Creates the activities that prune a `holdfast wal push` archive. */
export function createWalPruneActivities(services: Services) {
  return {
    /**
     * Plans the pruning and deletes nothing. If a verification failed or the source is unreachable, the plan is empty and `left` has the
     * reason.
     */
    async planLog({ leaving, ...request }: WalPruneRequest & { leaving: string[] }): Promise<LogPrunePlan> {
      return withProgress(async (context) => {
        const { archive, keep, source } = request
        const nothing = { archive, keep, segments: 0, bytes: 0 }
        const known = await readArchiveDependents(services, request, leaving)
        const blocker = await findPruneBlocker(services, source, known, context)
        if (blocker !== undefined) return { ...nothing, left: blocker, unhealthy: true }
        const criteria = { points: known.staying, before: retentionCutoff(keep), host: context.host }
        const examined = await analyzeWalArchive(services, request, criteria)
        if (examined.left !== undefined) return { ...nothing, left: examined.left }
        const prunable = await excludeUnreplicated(services, request, examined, context.host).catch(describeReplicaError)
        if (typeof prunable === 'string') return { ...nothing, left: prunable, unhealthy: true }
        const { go, held, needed } = prunable
        const bytes = selectSegmentFiles(go, held).reduce((sum, { storedBytes }) => sum + storedBytes, 0)
        const [first, last] = [go[0], go.at(-1)]
        return { ...nothing, segments: go.length, bytes, ...(first && last && { first, last }), ...(needed && { needed }) }
      })
    },

    /**
     * Deletes the planned segments up to and including `last`, oldest first. Idempotent, and never deletes segments after `last`.
     *
     * @returns In `locked`, the segment at which an object lock stopped the deletion.
     * @throws POINT_PROTECTED if `last` has become needed since the plan was made.
     */
    async removeLog({ last, ...request }: WalPruneRequest & { last: string }): Promise<{ locked?: string }> {
      return withProgress(async (context) => {
        const { host } = context
        const [{ staying: points }, before] = [await readArchiveDependents(services, request), retentionCutoff(request.keep)]
        const examined = await analyzeWalArchive(services, request, { points, before, host })
        const { go, held, unrecorded, store } = await excludeUnreplicated(services, request, examined, host)
        await deleteUnrecordedWal({ store }, unrecorded, before)
        const planned = selectSegmentFiles(go.slice(0, go.indexOf(last) + 1), held)
        // An empty plan is fine if an earlier attempt deleted `last`. If `last` still exists, it has become needed.
        if (planned.length === 0 && held.some(({ name }) => name === last)) throw segmentNeededError(request, last)
        const onRemoved = (parts: number) => context.onProgress({ phase: `remove ${request.archive}`, parts })
        const locked = await deleteWalFiles({ archive: request.archive, store }, planned, onRemoved)
        return locked === undefined ? {} : { locked }
      })
    },
  }
}

/** Turns the error of a replica repository into a reason not to prune: that replica may still lack the segments. */
function describeReplicaError(error: unknown): string {
  if (error instanceof HoldfastError && error.code !== 'CANCELLED')
    return `Holdfast cannot tell whether its copies have it: ${error.message}`
  throw error
}

function selectSegmentFiles(names: readonly string[], held: readonly ArchivedWalFile[]): ArchivedWalFile[] {
  const byName = new Map(held.map((file) => [file.name, file]))
  return names.flatMap((name) => byName.get(name) ?? [])
}

const retentionCutoff = (keep: string): Date => new Date(Date.now() - parseDurationSeconds(keep) * 1000)

function segmentNeededError({ source, archive, repository }: WalPruneRequest, last: string): HoldfastError {
  return errors.pointProtected(`Cannot prune ${archive}: a recovery point now needs ${last}; nothing was removed`, {
    object: archive,
    next: `holdfast prune ${source}${repository === undefined ? '' : ` --repository ${repository}`} --dry-run`,
  })
}

/**
 * Shortens the list of prunable segments so that it ends before the first segment that a replica needs and lacks. Pruning that segment
 * would leave a permanent gap in the replica. Errors of replica repositories are passed on.
 */
async function excludeUnreplicated<T extends WalArchiveAnalysis>(
  services: Services,
  place: WalArchiveLocation,
  examined: T,
  host?: string,
): Promise<T> {
  let remaining = examined
  if (place.repository !== undefined) return remaining
  const [, ...replicas] = listArchiveRepositories(services.config, place.archive)
  for (const to of replicas) if (remaining.go.length > 0) remaining = await excludeUnreplicatedTo(to, services, place, remaining, host)
  return remaining
}

async function excludeUnreplicatedTo<T extends WalArchiveAnalysis>(
  to: string,
  services: Services,
  { source, archive }: WalArchiveLocation,
  examined: T,
  host: string | undefined,
): Promise<T> {
  const { config } = services
  const { go, held, needed } = examined
  const owners = listArchiveOwners(config, archive).filter((name) =>
    listReplicatedArchives(config, getSourceConfig(config, name), to).includes(archive),
  )
  const known = [...owners.map((name) => readPointInventory(services, name, to)), readFormerSourcePoints(services, { source, archive }, to)]
  const { points, untrusted } = mergeInventories(await Promise.all(known))
  const wanted = (await createWalPrunePlanner(services, { source, archive }, { points, host }))(held)
  if (untrusted.length === 0 && wanted.left !== undefined) return examined
  const replicated = (await listWalFiles({ archive, store: await services.store(to) })).held.map(({ name }) => name)
  const settled = new Set([...replicated, ...(untrusted.length > 0 ? [] : wanted.go)])
  const first = go.findIndex((name) => !settled.has(name))
  if (first < 0) return examined
  const by = `${untrusted[0] ?? wanted.needed?.by} in ${to}, which lacks them,`
  return { ...examined, go: go.slice(0, first), needed: { segments: go.length - first + (needed?.segments ?? 0), by } }
}

/**
 * Reads all recovery points that depend on a WAL archive or on its replica.
 *
 * @param leaving - Ids that a dry run treats as deleted. This applies only to this source in the repository being pruned, and not to
 *   replicas of those recovery points.
 * @returns The inventory, and in `staying` the recovery points that remain.
 */
async function readArchiveDependents(
  services: Services,
  place: WalArchiveLocation,
  leaving: readonly string[] = [],
): Promise<PointInventory & { staying: AssessedPoint[] }> {
  const { config } = services
  const { source, archive, repository } = place
  const prunedRepository = resolveRepositoryName(config, source, repository)
  const owned = listArchiveOwners(config, archive).flatMap((name) => {
    const owner = getSourceConfig(config, name)
    const places = repository === undefined ? [owner.repository, ...listReplicasSharingArchive(config, owner, archive)] : [repository]
    return places.filter((where) => listSourceRepositories(owner).includes(where)).map((where) => ({ name, where }))
  })
  const own = owned.map(async ({ name, where }) => {
    const known = await readPointInventory(services, name, where)
    const isPruned = ({ manifest }: AssessedPoint) => name === source && where === prunedRepository && leaving.includes(manifest.id)
    return { ...known, staying: known.points.filter((point) => !isPruned(point)) }
  })
  const former = [...new Set(owned.map(({ where }) => where))].map(async (where) => {
    const known = await readFormerSourcePoints(services, place, where)
    return { ...known, staying: known.points }
  })
  const known = await Promise.all([...own, ...former])
  return { ...mergeInventories(known), staying: known.flatMap(({ staying }) => staying) }
}

/**
 * Reads the recovery points of sources that may have used the archive earlier: renamed, removed or reconfigured sources. Their manifests
 * still protect WAL. Their failed verifications do not block pruning, because they are never verified again.
 */
export async function readFormerSourcePoints(
  services: Services,
  { source, archive }: WalArchiveLocation,
  repository: string,
): Promise<PointInventory> {
  const { config } = services
  const owners = listArchiveOwners(config, archive)
  const { driver } = getSourceConfig(config, source)
  const mayBeFormerSource = (name: string) =>
    !owners.includes(name) && !usesPgbackrest(config.sources[name]) && (config.sources[name]?.driver ?? driver) === driver
  const catalog = await services.catalog(repository)
  const { points, problems } = await catalog.survey()
  const manifests = await mapConcurrently(
    points.filter((point) => point.driver === driver && point.label === undefined && mayBeFormerSource(point.source)),
    (point) => catalog.findManifest(point.source, point.id),
  )
  return {
    points: manifests.flatMap((manifest) => (manifest ? [{ manifest, usable: true, failed: false }] : [])),
    untrusted: problems.flatMap(({ key }) => {
      const place = parsePointKey(key)
      return place?.kind === 'manifest' && mayBeFormerSource(place.source) ? [key] : []
    }),
  }
}

/** Identifies a `holdfast wal push` archive of a source. */
export interface WalArchiveLocation {
  source: string
  archive: string
  /** A replica repository. Defaults to the archive's own repository. */
  repository?: string
}

/** The contents of a WAL archive, and the driver's decision on which segments can be pruned. */
export interface WalArchiveAnalysis extends LogRetentionPlan {
  store: Store
  held: ArchivedWalFile[]
  /** Files of pushes that are still running or were killed. */
  unrecorded: ArchivedWalFile[]
}

interface WalPruneCriteria {
  points: readonly { manifest: Manifest; usable: boolean }[]
  /** Only segments archived before this time can be pruned. Without it, age does not protect a segment. */
  before?: Date
  host: string | undefined
}

/** The latest time that a `Date` can represent. */
const END_OF_TIME = new Date(8.64e15)

/** Lists a WAL archive and determines the prunable segments: older than `before` and not needed by `points`. Deletes nothing. */
export async function analyzeWalArchive(
  services: Services,
  place: WalArchiveLocation,
  criteria: WalPruneCriteria,
): Promise<WalArchiveAnalysis> {
  const { source, archive } = place
  const repository = place.repository ?? services.config.archives[archive]?.repository
  if (!repository) throw unknownArchiveError(source, archive)
  const planPruning = await createWalPrunePlanner(services, place, criteria)
  const store = await services.store(repository)
  const { held, unrecorded } = await listWalFiles({ archive, store })
  return { store, held, unrecorded, ...planPruning(held) }
}

/** Returns a function that applies the driver's pruning rules to any list of segments. */
async function createWalPrunePlanner(
  services: Services,
  { source, archive }: WalArchiveLocation,
  { points, before = END_OF_TIME, host }: WalPruneCriteria,
): Promise<(held: readonly ArchivedWalFile[]) => LogRetentionPlan> {
  const planLog = (await services.repositoryDriver(source, host)).pointInTime?.planWalPruning
  if (!planLog) throw unknownArchiveError(source, archive)
  const manifests = points.map(({ manifest }) => manifest)
  const unusable = points.filter(({ usable }) => !usable).map(({ manifest }) => manifest.id)
  return (held) => planLog({ archive, held, points: manifests, unusable, before })
}

function unknownArchiveError(source: string, archive: string): HoldfastError {
  return errors.notFound(`the configuration of this worker has no log archive "${archive}" for ${source}`, {
    object: archive,
    next: 'give all workers the same holdfast.yaml, then restart them',
  })
}
