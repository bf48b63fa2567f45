/** Activities that plan retention, delete recovery points and host snapshots, and manage holds. */
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { hasManualHold } from '../../src/repository/catalog/annotations.ts'
import {
  hasOriginalBackups,
  listArchiveRetention,
  listManifestRepositories,
  listReplicatedArchives,
} from '../../src/config/lookup.ts'
import { resolvePruningRules } from '../../src/config/merge-retention-settings.ts'
import type { Config } from '../../src/config/schema.ts'
import type { RetentionReport, SnapshotExpiry } from '../../src/contract/results.ts'
import { DELETION_BATCH_SIZE, RETENTION_SAMPLE_SIZE, sampleReport } from '../../src/contract/retention-report.ts'
import { indexPoints } from '../../src/core/points/point-index.ts'
import { compareKeys } from '../../src/repository/stores/store.ts'
import { describeGap, listDatedBackups } from '../../src/core/retention/backup-gap.ts'
import { errors } from '../../src/core/errors.ts'
import { findNewestPoint, isFutureDated, newestFirst } from '../../src/core/points/selection-rules.ts'
import { findUnclearedFailures } from '../../src/core/points/verification-failures.ts'
import type { Hold, PointSummary } from '../../src/core/records/schemas.ts'
import { isFallbackPoint } from '../../src/core/retention/replication-policy.ts'
import { tryRepositories } from '../../src/repository/try-repositories.ts'
import { createPointLister } from '../../src/restore/source-repositories.ts'
import { hasSeparateArchives } from '../../src/history/archived-timelines.ts'
import { requireOwnership, requireOwnPoints } from '../../src/temporal/repository-ownership.ts'
import { listPointsToReturn } from '../replicas/replicate.ts'
import { planRetention } from '../../src/core/retention/retention-policy.ts'
import {
  acceptShrinkCommand,
  describeShrink,
  findSecondShrink,
  findShrinkHold,
  findUnacceptedShrink,
  parseShrinkThreshold,
} from '../../src/core/retention/shrink.ts'
import { planTransitions } from '../../src/core/retention/storage-classes.ts'
import { listTableShrinks } from '../../src/core/retention/table-shrinks.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { createWalPruneActivities, readPointInventory } from './prune-wal.ts'
import { withProgress } from '../runtime/heartbeat-context.ts'
import { createStorageClassActivities, getTransitions } from './move-storage-class.ts'
import {
  getSourceConfig,
  type RepositoryDriver,
  requireSameRepository,
  resolveRepositoryName,
  type Services,
  getSourceRepositories,
} from '../runtime/services.ts'
import type { Preview } from '../../src/contract/decisions.ts'
import { formatBytes, formatTimeSpan, plural, printable } from '../../src/core/format.ts'
import { type DeletionOutcome, pointHeldError, pointNeededError } from '../../src/repository/catalog/delete.ts'
import { describeTableChange, listHoldingChanges } from '../../src/core/retention/table-changes.ts'

interface PlanRequest {
  source: string
  repository?: string
  dryRun?: boolean
  /** The last recovery point of the previous batch. The plan then has only the next batch of deletions. */
  after?: Pick<PointSummary, 'id' | 'createdAt'>
}
type DeletionRequest = { source: string; id: string; repository?: string }
/** The source's own repository at the time of a check. The deletion is refused if that has changed. */
type OwnRepository = Pick<RetentionReport, 'ownRepository'>
type HoldRequest = Pick<Hold, 'source' | 'id' | 'held' | 'actor' | 'reason' | 'at'> & {
  repository?: string
  acceptShrink?: boolean
}

/** How long a plan waits for another repository, which may know of a newer timeline. */
const FORK_EVIDENCE_SECONDS = 15

/** The activities that only the owner of the repositories may run. */
const OWNER_ACTIVITIES = [
  'deletePoints',
  'removeLeftovers',
  'expireSnapshots',
  'movePoints',
  'expireArchive',
  'deleteWal',
] as const

/**
 * Creates the activities for retention, deletion and holds, including WAL pruning and storage class moves. Activities
 * that delete or move data throw TAKEN_OVER if another control plane has taken over.
 */
export function createRetentionActivities(services: Services) {
  const activities = { ...createUncheckedActivities(services), ...createPlanFollowingActivities(services) }
  const checked = OWNER_ACTIVITIES.map((name) => [
    name,
    (input: never) => requireOwnership(services).then((): unknown => activities[name](input)),
  ])
  return { ...activities, ...Object.fromEntries(checked) } as typeof activities
}

/** `hasMore` says that the list in a request is only a sample of the plan. */
type SampledRequest<Activity extends (request: never) => unknown> = Parameters<Activity>[0] & { hasMore?: boolean }

/**
 * Creates the activities that need a whole list of the plan. If that list is too long to pass through Temporal, they
 * plan again.
 */
function createPlanFollowingActivities(services: Services) {
  const { movePoints } = createStorageClassActivities(services)
  const { planWalPruning, expireArchive, ...others } = createWalPruneActivities(services)
  const planAgain = ({ source, repository }: PlanRequest) =>
    withProgress(() => buildRetentionPlan(services, source, repository))
  const addPrunedIds = async <Request extends PlanRequest & { hasMore?: boolean }>(
    request: Request,
  ): Promise<Request> =>
    request.hasMore ? { ...request, prunedIds: (await planAgain(request)).delete.map(({ id }) => id) } : request
  return {
    ...others,
    movePoints: async (request: SampledRequest<typeof movePoints>) =>
      movePoints(request.hasMore ? { ...request, transitions: (await planAgain(request)).transitions ?? [] } : request),
    planWalPruning: async (request: SampledRequest<typeof planWalPruning>) =>
      planWalPruning(await addPrunedIds(request)),
    expireArchive: async (request: SampledRequest<typeof expireArchive>) => expireArchive(await addPrunedIds(request)),
  }
}

async function previewDeletion(services: Services, request: DeletionRequest): Promise<Preview & OwnRepository> {
  const { config } = services
  const { source, id } = request
  const repository = await locatePoint(services, request)
  const points = await (await services.catalog(resolveRepositoryName(config, source, repository))).listPoints(source)
  const { createdAt, storedBytes, verified, description } = requireDeletable(source, id, points)
  const age = formatTimeSpan(createdAt)
  const others = points.filter((point) => point.id !== id)
  return {
    action: `Delete the recovery point ${id} of ${source} from the repository ${resolveRepositoryName(config, source, repository)}`,
    loss: [
      `This ${verified ? 'verified' : 'unverified'} backup of ${formatBytes(storedBytes)}, taken ${age} ago. This cannot be undone.`,
    ],
    notes: [
      ...(description ? [`Its description: ${printable(description)}`] : []),
      `The repository keeps ${plural(others.length, 'other recovery point')} of ${source} (${others.filter((point) => point.verified).length} verified).`,
    ],
    fingerprint: id,
    ownRepository: resolveRepositoryName(config, source),
  }
}

function createUncheckedActivities(services: Services) {
  const { config } = services
  const openCatalog = (source: string, replica?: string) =>
    services.catalog(resolveRepositoryName(config, source, replica))
  return {
    async listSources(): Promise<string[]> {
      return Object.keys(config.sources)
    },

    planRetention: (request: PlanRequest) => planBatch(services, request),

    acceptGap: async ({ source, repository, actor }: { source: string; repository?: string; actor: string }) =>
      acceptGap(await openCatalog(source, repository), source, actor),

    /**
     * Checks that a recovery point may be deleted. Returns the label of its backup in the engine's own repository
     * (pgBackRest), if any.
     *
     * @throws NOT_FOUND if it does not exist.
     * @throws POINT_PROTECTED if it is on hold, another recovery point depends on it, or it is the last verified one.
     */
    async checkDeletable(
      request: DeletionRequest,
    ): Promise<{ label?: string; repository?: string; pruneHost?: string } & OwnRepository> {
      const { source, id } = request
      const repository = await locatePoint(services, request)
      const catalog = await openCatalog(source, repository)
      const points = await catalog.listPoints(source)
      await Promise.all([catalog.requireComplete(source), requireOwnPoints(services, points)])
      const { label } = requireDeletable(source, id, points)
      return {
        label,
        repository,
        ownRepository: resolveRepositoryName(config, source),
        pruneHost: getPruneHost(config, source),
      }
    },

    /** Describes the deletion of a recovery point. Throws the same errors as `checkDeletable`. */
    previewDeletion: (request: DeletionRequest) => previewDeletion(services, request),

    /**
     * Deletes the recovery points in a retention plan, except base backups that point-in-time recovery needs.
     * Idempotent. The result lists the recovery points that were kept because of an object lock, a hold or a dependent
     * backup.
     */
    async deletePoints(planned: RetentionReport): Promise<RetentionReport> {
      return withProgress(async (context) => {
        const { source, repository } = planned
        requireSameRepository(config, planned)
        const catalog = await openCatalog(source, repository)
        const driver = await services.repositoryDriver(source, context.host, repository)
        const report = await keepRequiredBaseBackups(services, planned, driver)
        const outcomes = new Map<string, DeletionOutcome>()
        const needed: { id: string; dependents: string[] }[] = []
        const onProgress = (id: string) =>
          context.onProgress({ phase: `delete ${id}`, parts: report.delete.findIndex((point) => point.id === id) })

        // An engine with its own repository deletes one backup at a time, and each deletion can free another.
        const hasLabels = report.delete.some(({ label }) => label !== undefined)
        for (const batch of hasLabels ? report.delete.map((point) => [point]) : [report.delete]) {
          const { id = '', label } = batch[0] ?? {}
          // Checked before the manifest is deleted. If the engine later refused the deletion, its backup would be left
          // without a recovery point.
          const dependents =
            label === undefined ? [] : ((await driver.externalRepository?.dependents(context, label)) ?? [])
          if (dependents.length > 0) {
            needed.push({ id, dependents })
            continue
          }
          const ids = batch.map((point) => point.id)
          for (const [deletedId, outcome] of await catalog.deletePoints(source, ids, onProgress))
            outcomes.set(deletedId, outcome)
          // Uses the label from the plan, because the manifest no longer exists if this step is retried.
          if (label !== undefined && isDeleted(outcomes.get(id)))
            await driver.externalRepository?.delete(context, label)
        }
        const { locked, held } = await listSkipped(catalog, source, outcomes)
        return { ...report, locked, held, withDependents: unlessEmpty(needed) }
      })
    },

    /** Deletes the leftovers of backups and replications whose key cannot delete. */
    async removeLeftovers({ source, repository }: { source: string; repository?: string }): Promise<void> {
      return withProgress(async () => (await openCatalog(source, repository)).removeLeftovers(source))
    },

    /**
     * Deletes old snapshots on the source's hosts. A snapshot is deleted only if it is older than the duration `keep`
     * and a verified recovery point contains its data.
     */
    async expireSnapshots({
      source,
      keep,
      dryRun,
    }: {
      source: string
      keep: string
      dryRun: boolean
    }): Promise<SnapshotExpiry> {
      return withProgress(async (context) => {
        const catalog = await openCatalog(source)
        const points = (await catalog.listPoints(source)).filter(({ verified }) => verified)
        const verified = await Promise.all(
          points.map(async ({ id }) => (await catalog.readManifest(source, id)).manifest),
        )
        const driver = await services.driver(source)
        return (await driver.snapshots?.prune?.(context, { keep, verified, dryRun })) ?? { removed: 0, unverified: 0 }
      })
    },

    /**
     * Places or releases a hold, which protects a recovery point from deletion. Idempotent for the same timestamp `at`.
     * If `acceptShrink` is set, the request instead confirms that a sudden drop in the source's size was intended.
     */
    async holdPoint({ repository, acceptShrink: isAcceptance, ...hold }: HoldRequest): Promise<void> {
      const { source, id } = hold
      const catalog = await openCatalog(source, await locatePoint(services, { source, id, repository }))
      if (isAcceptance)
        return acceptShrink(catalog, hold, parseShrinkThreshold(getSourceConfig(config, source).shrinkThreshold))
      await catalog.readManifest(source, id)
      if (!hold.held) {
        const holds = await catalog.listHolds(source, id)
        const isRetry = holds.some(({ at }) => at === hold.at)
        if (!isRetry && !hasManualHold(holds))
          refuseIfShrinkHold('release', source, id, await catalog.listPoints(source))
      }
      await catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...hold })
    },
  }
}

/**
 * Returns the replica repository in which a recovery point is held or deleted, or undefined for the source's own
 * repository. Unless the request names a repository, only a pgBackRest backup is looked up in the replica repositories,
 * because it exists nowhere else.
 */
async function locatePoint(
  services: Services,
  { source, id, repository }: DeletionRequest,
): Promise<string | undefined> {
  if (repository !== undefined) return repository
  const replicas = listManifestRepositories(getSourceConfig(services.config, source)).slice(1)
  const hasPoint = async (name: string) =>
    (await (await services.catalog(name)).hasManifest(source, id)) ? name : undefined
  return (await tryRepositories(replicas, hasPoint)).found
}

const isDeleted = (outcome: DeletionOutcome | undefined): boolean =>
  outcome !== undefined && !('code' in outcome) && outcome.locked.length === 0

/**
 * Sorts the recovery points that were not deleted by the cause. The base of a locked recovery point counts as locked.
 */
async function listSkipped(catalog: Catalog, source: string, outcomes: ReadonlyMap<string, DeletionOutcome>) {
  const skipped = [...outcomes].filter(([, outcome]) => !isDeleted(outcome))
  const isRefused = skipped.map(([, outcome]) => 'code' in outcome)
  const points = indexPoints(
    isRefused.includes(true) && isRefused.includes(false) ? await catalog.listPoints(source) : [],
  )
  const basesOfLocked = new Set<string>()
  const result = { locked: [] as string[], held: [] as string[] }
  for (const [index, [id]] of skipped.entries()) {
    const isLocked = !isRefused[index] || basesOfLocked.has(id)
    result[isLocked ? 'locked' : 'held'].push(id)
    if (isLocked) for (const parent of points.get(id)?.parents ?? []) basesOfLocked.add(parent)
  }
  return result
}

/** Only the database host can delete the backups of pgBackRest. */
const getPruneHost = (config: Config, source: string) =>
  getTraits(getSourceConfig(config, source)).engineRepositories ? undefined : config.pruneHost

function requireDeletable(source: string, id: string, points: readonly PointSummary[]): PointSummary {
  const point = points.find((candidate) => candidate.id === id)
  if (!point)
    throw errors.notFound(`${source} has no recovery point "${id}"`, {
      object: id,
      next: `holdfast point list ${source}`,
    })
  const dependents = points.filter(({ parents }) => parents.includes(id)).map((dependent) => dependent.id)
  if (dependents.length > 0) throw pointNeededError(id, dependents)
  refuseIfShrinkHold('delete', source, id, points)
  if (point.held) throw pointHeldError(source, id)
  if (point.verified && points.filter(({ verified }) => verified).length === 1)
    throw errors.pointProtected(`Cannot delete ${id}: it is the last verified recovery point of ${source}`, {
      object: id,
      next: `take and verify another one first: holdfast backup ${source} --verify full`,
    })
  return point
}

function refuseIfShrinkHold(action: string, source: string, id: string, points: readonly PointSummary[]): void {
  const shrink = findUnacceptedShrink(points)
  const table = listTableShrinks(points).find(({ heldId }) => heldId === id)
  const subject = findShrinkHold(points)?.id === id ? source : table?.table
  const change = listHoldingChanges(points).find(({ heldId }) => heldId === id)
  const cause = subject
    ? `${subject} shrank, and the shrink`
    : change && `${describeTableChange(change)}, and the change`
  if (cause === undefined) return
  throw errors.pointProtected(`Cannot ${action} ${id}: it is on hold because ${cause} is not accepted yet`, {
    object: id,
    next: acceptShrinkCommand(source, shrink ?? table ?? listTableShrinks(points)[0] ?? { heldId: id }),
  })
}

/**
 * Removes from a deletion plan the base backups that the point-in-time recovery window needs. Only the driver can
 * identify those backups, because the choice depends on timelines and on gaps in the WAL archive.
 */
async function keepRequiredBaseBackups(
  services: Services,
  report: RetentionReport,
  { pointInTime }: RepositoryDriver,
): Promise<RetentionReport> {
  const findBases = pointInTime?.findBases
  const { source, repository, pitrWindow: window } = report
  if (window === undefined || !findBases) return report
  const { points } = await readPointInventory(services, source, repository)
  const bases = await findBases({ window, points })
  // Engines with their own repository identify backups by label instead of id.
  const isBase = ({ id, label = id }: { id: string; label?: string }) => bases.includes(label)
  const kept = report.delete
    .filter(isBase)
    .map(({ id }) => ({ id, reasons: [`needed for the ${window} point-in-time recovery window`] }))
  return { ...report, keep: [...report.keep, ...kept], delete: report.delete.filter((point) => !isBase(point)) }
}

/**
 * Returns the plan of a source with one batch of deletions, or with a sample of them for a dry run. After Temporal has
 * lost its state, the plan of a real run changes nothing.
 */
async function planBatch(
  services: Services,
  { source, repository, dryRun, after }: PlanRequest,
): Promise<RetentionReport> {
  const { points, ...plan } = await buildRetentionPlan(services, source, repository)
  const unchanged = { source, repository: plan.repository, keep: [], delete: [], locked: [], held: [] }
  if (await services.mayHaveLostPauses?.()) {
    const suspended = `Nothing of ${source} is pruned, because Temporal has lost its state and any pauses. To resume: holdfast apply`
    const keep = [
      ...plan.delete.map(({ id }) => ({ id, reasons: ['retention waits for holdfast apply'] })),
      ...plan.keep,
    ]
    return sampleReport(
      dryRun ? { ...plan, suspended } : { ...unchanged, keep: keep.sort((a, b) => compareKeys(b.id, a.id)), suspended },
    )
  }
  if (dryRun) return sampleReport(plan)

  // A locked recovery point stays in every plan, so each batch begins after the previous one.
  const getPosition = (id: string) => ({ id, createdAt: indexPoints(points).get(id)?.createdAt ?? '' })
  const due = plan.delete.filter(({ id }) => !after || (id !== after.id && newestFirst(after, getPosition(id)) < 0))
  const batch = due.slice(0, DELETION_BATCH_SIZE)
  const count = due.length - batch.length
  const postponed = count > 0 ? { count, after: getPosition(batch.at(-1)?.id ?? '') } : undefined
  const context = after ? { ...unchanged, ownRepository: plan.ownRepository, pitrWindow: plan.pitrWindow } : plan
  return sampleReport({ ...context, delete: batch, postponed }, RETENTION_SAMPLE_SIZE, DELETION_BATCH_SIZE)
}

/** Returns the complete plan of a source, and the recovery points that it is based on. */
async function buildRetentionPlan(services: Services, source: string, replica: string | undefined) {
  const repository = resolveRepositoryName(services.config, source, replica)
  const catalog = await services.catalog(repository)
  await catalog.checkRepositoryId()
  const listed = await catalog.listPoints(source)
  await catalog.requireComplete(source)
  const isSeparate = hasSeparateArchives(services.config.sources[source])
  const points = isSeparate
    ? await createPointLister(getSourceRepositories(services, source), FORK_EVIDENCE_SECONDS).markAcrossRepositories(
        listed,
      )
    : listed
  await requireOwnPoints(services, points)
  const isReplica = repository !== resolveRepositoryName(services.config, source)
  const fallbackIds = isReplica
    ? points.flatMap((point) => (isFallbackPoint(point) && !point.label ? point.id : []))
    : []
  // An unreadable own repository may lack every fallback recovery point.
  const awaitingReturn =
    fallbackIds.length > 0 ? await listPointsToReturn(services, source, points).catch(() => fallbackIds) : []
  return { ...toRetentionReport(services.config, source, repository, points, awaitingReturn), points }
}

/** Returns false if a retention run would neither change nor report anything in the source's own repository. */
export function isRetentionDue(config: Config, source: string, points: readonly PointSummary[]): boolean {
  const plan = toRetentionReport(config, source, getSourceConfig(config, source).repository, points)
  const tasks = [
    plan.failed,
    plan.suspended,
    plan.transitions,
    plan.walRetention,
    plan.pitrWindow,
    plan.keepSnapshots,
    plan.pruneHost,
  ]
  return plan.delete.length > 0 || tasks.some((task) => task !== undefined)
}

function toRetentionReport(
  config: Config,
  source: string,
  repository: string,
  points: readonly PointSummary[],
  awaitingReturn?: string[],
): RetentionReport {
  const configured = getSourceConfig(config, source)
  const isReplica = repository !== configured.repository
  const hasOriginals = hasOriginalBackups(configured, repository)
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const healthy = failed.length === 0
  const now = new Date()
  const { gap, rules: pruningRules } = resolvePruningRules(configured, repository, points, now)
  const rules = { ...pruningRules, awaitingReturn }
  const plan = planRetention(points, rules, now, { healthy })
  const isSuspended =
    gap && planRetention(points, { ...rules, isAgeSuspended: false }, now, { healthy }).keep.length < plan.keep.length
  const keptPoints = plan.keep.flatMap(({ id }) => indexPoints(points).get(id) ?? [])
  const { transitions, skippedTransitions } = planTransitions(keptPoints, getTransitions(config, repository), now, {
    healthy,
  })
  const labels = new Map(points.map(({ id, label }) => [id, label]))
  const archives = listArchiveRetention(config, configured).filter(
    ({ archive }) => !isReplica || listReplicatedArchives(config, configured, repository).includes(archive),
  )
  const report = {
    source,
    pruneHost: getPruneHost(config, source),
    keep: plan.keep,
    delete: plan.delete.map(({ id, reason }) => ({ id, reason, label: labels.get(id) })),
    locked: [],
    held: [],
    failed: unlessEmpty(failed),
    suspended: isSuspended ? describeGap(source, gap, isReplica ? repository : undefined) : undefined,
    transitions: unlessEmpty(transitions),
    skippedTransitions: unlessEmpty(skippedTransitions),
    walRetention: unlessEmpty(archives),
  }
  if (isReplica)
    return { ...report, repository, pitrWindow: hasOriginals ? getTraits(configured).pitrWindow : undefined }
  // Host snapshots are pruned only together with the source's own repository.
  const keepSnapshots = 'keepSnapshots' in configured ? configured.keepSnapshots : undefined
  return { ...report, ownRepository: repository, pitrWindow: getTraits(configured).pitrWindow, keepSnapshots }
}

const unlessEmpty = <T>(items: T[]): T[] | undefined => (items.length > 0 ? items : undefined)

/** The activities for retention, deletion and holds. */
export type RetentionActivities = ReturnType<typeof createRetentionActivities>

/**
 * Records that an operator accepted a shrink (a sudden drop in the size of a source) as intended. A shrink protects an
 * earlier recovery point, `request.id`, from deletion. Accepting the shrink ends that protection. Idempotent for the
 * same `request.at`.
 *
 * @param threshold - The source's `shrinkThreshold` as a fraction, or undefined if shrink detection is off.
 * @throws NOT_FOUND if no unaccepted shrink protects the recovery point.
 * @throws CONFIRM_MISMATCH if the source has shrunk a second time, and the request names only the first shrink.
 */
async function acceptShrink(
  catalog: Catalog,
  request: Pick<Hold, 'source' | 'id' | 'actor' | 'reason' | 'at'>,
  threshold: number | undefined,
): Promise<void> {
  const { source, id, at } = request
  const all = await catalog.listPoints(source)
  // An acceptance that is dated in the future would cover every loss until then.
  const points = all.filter((point) => !isFutureDated(point, Date.parse(at)))
  const shrink = findUnacceptedShrink(all)
  const newest = findNewestPoint(points)
  const second = threshold === undefined ? undefined : findSecondShrink(points, threshold)
  // An acceptance covers all losses, so it must name the backup of the most serious kind of loss.
  const tables = listTableShrinks(all)
  const heldIds = shrink
    ? [shrink.heldId, findShrinkHold(all)?.id, second?.heldId]
    : (tables.length > 0 ? tables : listHoldingChanges(all)).map(({ heldId }) => heldId)
  if (newest && heldIds.includes(id)) {
    if (second && second.heldId !== id)
      throw errors.confirmMismatch(
        `Cannot accept the shrink of ${source}: there was a second loss. ${describeShrink(second)}`,
        {
          object: id,
          next: `if it was an accident: holdfast restore ${source} ${second.heldId}. To accept both: ${acceptShrinkCommand(source, second)}`,
        },
      )
    // Store the acceptance with the newest recovery point, which retention keeps until the next backup has copied the
    // acceptance.
    await catalog.addHold({
      format: 'holdfast/v1',
      type: 'hold',
      ...request,
      id: newest.id,
      held: false,
      acceptsShrink: id,
    })
    return
  }
  for (const point of points.filter(({ shrinkAcceptedUpTo, createdAt }) => shrinkAcceptedUpTo === createdAt))
    if ((await catalog.listHolds(source, point.id)).some((hold) => hold.acceptsShrink === id && hold.at === at)) return
  const open = shrink ?? tables[0]
  throw errors.notFound(`Cannot accept a shrink of ${source}: no unaccepted shrink holds ${id}`, {
    object: id,
    next: open ? acceptShrinkCommand(source, open) : 'holdfast status',
  })
}

/** Records that an operator has confirmed the clock, which closes a gap in the backups. */
async function acceptGap(catalog: Catalog, source: string, actor: string): Promise<void> {
  const [newest] = listDatedBackups(await catalog.listPoints(source), Date.now())
  const hold = { source, held: false, actor, reason: 'the clock is right', at: new Date().toISOString() }
  if (newest) await catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...hold, id: newest.id, acceptsGap: true })
}
