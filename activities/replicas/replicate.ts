/** Activities that replicate recovery points and their WAL to other repositories. */
import type { ReplicatedPoint } from '../../src/repository/catalog/replicate.ts'
import { ORPHAN_AGE_MS } from '../../src/repository/catalog/orphans.ts'
import { tolerateDeniedCleanup } from '../../src/repository/stores/store.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import {
  listArchiveRepositories,
  listReplicaTargets,
  listReplicatedArchives,
  type ReplicaSettings,
} from '../../src/config/lookup.ts'
import { resolveRetentionRules } from '../../src/config/merge-retention-settings.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import {
  isFallbackPoint,
  selectPointsToReplicate,
  selectPointsToReturn,
  type ReplicationSelection,
} from '../../src/core/retention/replication-policy.ts'
import { errors, HoldfastError } from '../../src/core/errors.ts'
import { replicateWal } from '../../src/repository/wal/replicate.ts'
import {
  analyzeWalArchive,
  type AssessedPoint,
  readFormerSourcePoints,
  readPointInventory,
  type WalArchiveAnalysis,
} from '../retention/prune-wal.ts'
import { getObjectDamage, recordDamage } from '../verify/record-result.ts'
import { type AttemptContext, withProgress } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, openSourceRepository, type Services } from '../runtime/services.ts'
import { findMountError } from '../runtime/unmounted-repository.ts'
import { partitionByReadability, type PendingRetrieval } from '../restore/retrieve-archived.ts'
import { needsUpgrade } from '../../src/repository/catalog/signed-records.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { selectSupersededPieces } from '../../src/repository/wal/pieces.ts'
import { deleteSupersededPieces } from '../../src/repository/wal/prune.ts'

interface ReplicationRoute {
  source: string
  to: string
}

type PlanReplicationResult = ReplicationSelection & {
  /** Ids of existing replicas that have not been verified. */
  unverified: string[]
  /** Recovery points that must first be retrieved from an archive storage class. */
  toRetrieve?: PendingRetrieval[]
  /** IDs of the fallback recovery points to copy in the opposite direction, to the source's own repository. */
  toReturn?: string[]
  /** The error message of a record in the source's own repository that needs a newer version, if there is one. */
  newerRecord?: string
}

/**
 * Maximum number of recovery points to replicate in one run, because each adds events to the workflow history. The next
 * run handles the rest.
 */
const MAX_POINTS_PER_RUN = 500

/**
 * A repository that receives copies of a source's backups (`to`), and how thoroughly the copies are verified
 * (`verify`). `wal` is true if the repository also receives the source's WAL.
 */
type ReplicaTargetInfo = Pick<ReplicaSettings, 'to' | 'verify'> & { wal?: true }

type PointReplication = ReplicationRoute & { id: string; isRepair?: boolean; isReturn?: boolean }

function getReplicaTarget({ config }: Services, { source, to }: ReplicationRoute): ReplicaSettings {
  const targets = listReplicaTargets(getSourceConfig(config, source))
  const replica = targets.find((target) => target.to === to)
  if (replica) return replica
  const names = targets.map((target) => target.to).join(', ')
  throw errors.inputInvalid(
    `Cannot replicate ${source} to "${to}": ${names ? `its replica repositories are ${names}` : 'it has no replica repositories'}`,
    { object: to, next: names ? `choose one of ${names}` : `add replicas to sources.${source} in holdfast.yaml` },
  )
}

async function replicatePoint(
  services: Services,
  { source, to, id, isRepair, isReturn }: PointReplication,
): Promise<ReplicatedPoint> {
  return withProgress(async ({ signal, onProgress, requireCurrent, workflowId, runId }) => {
    const own = getSourceConfig(services.config, source).repository
    const [origin, destination] = isReturn ? [to, own] : [own, to]
    const options = {
      signal,
      onProgress,
      requireCurrent,
      isRepair,
      bandwidth: services.limits(destination).bandwidth,
    }
    const catalog = await services.catalog(origin)
    try {
      return await catalog.replicatePoint(tolerateDeniedCleanup(await services.store(destination)), source, id, options)
    } catch (error) {
      await recordDamage(catalog, getObjectDamage(error), { source, depth: 'read', workflowId, runId })
      throw error
    }
  })
}

/** Creates the activities of the replication workflow. */
export function createReplicationActivities(services: Services) {
  const { config } = services
  const openSourceCatalog = (source: string) => services.catalog(getSourceConfig(config, source).repository)
  return {
    /**
     * Lists the replica repositories of a source. If `to` is set, lists only that repository.
     *
     * @throws INPUT_INVALID if the source has no such repository.
     */
    async listReplicaTargets({
      source,
      to,
    }: {
      source: string
      to?: string
    }): Promise<{ targets: ReplicaTargetInfo[] }> {
      if (getTraits(getSourceConfig(config, source)).engineRepositories)
        throw errors.inputInvalid(`Cannot replicate ${source}: pgBackRest cannot copy a backup to another repository`, {
          object: source,
          next: `take a backup in each of its repositories: holdfast backup ${source}`,
        })
      const targets =
        to === undefined
          ? listReplicaTargets(getSourceConfig(config, source))
          : [getReplicaTarget(services, { source, to })]
      if (targets.length === 0) getReplicaTarget(services, { source, to: '' })
      const hasWal = (to: string) => listReplicatedArchives(config, getSourceConfig(config, source), to).length > 0
      return {
        targets: targets.map((target) => ({
          to: target.to,
          verify: target.verify,
          ...(hasWal(target.to) && { wal: true }),
        })),
      }
    },

    /**
     * Lists the recovery points to copy and the copies to verify. With `retrieve`, includes recovery points in cold
     * storage.
     */
    async planReplication({
      source,
      to,
      retrieve = false,
    }: ReplicationRoute & { retrieve?: boolean }): Promise<PlanReplicationResult> {
      return withProgress(async ({ signal }) => {
        const { kinds, newest } = getReplicaTarget(services, { source, to })
        const rules = resolveRetentionRules(getSourceConfig(config, source), to)
        const { store, catalog } = await openSourceRepository(services, source)
        await (await services.catalog(to)).checkRepositoryId()
        const { points, problems } = await catalog.scan(source)
        const unmounted = points.length === 0 && (await findMountError(services, { source }))
        if (unmounted) throw unmounted
        const replicas = await (await services.catalog(to)).listPoints(source)
        const now = new Date()
        const choose = (retrieved?: ReadonlySet<string>) =>
          selectPointsToReplicate(
            points,
            replicas,
            { kinds, newest, rules, maxPoints: MAX_POINTS_PER_RUN, retrieved },
            now,
          )
        const { selection, toRetrieve } = retrieve
          ? await partitionByReadability({ source, store, catalog, points, signal }, choose)
          : { selection: choose(), toRetrieve: [] }
        const states = await catalog.compareReplicas(await services.store(to), source)
        const unverified = states.flatMap(({ id, hasOwnVerification }) =>
          hasOwnVerification || selection.points.some((point) => point.id === id) ? [] : [id],
        )
        const toReturn = (await listPointsToReturn(services, source, replicas)).slice(0, MAX_POINTS_PER_RUN)
        return {
          ...selection,
          toReturn,
          newerRecord: problems.find(needsUpgrade)?.message,
          unverified: unverified.slice(0, MAX_POINTS_PER_RUN),
          ...(toRetrieve.length > 0 && { toRetrieve }),
        }
      })
    },

    /**
     * Copies the records that were added to recovery points after their replication, such as holds (deletion
     * protection), to `to`.
     */
    async replicateAnnotations({ source, to }: ReplicationRoute): Promise<{ problems: string[] }> {
      return withProgress(async () => {
        const problems = await (await openSourceCatalog(source)).replicateAnnotations(await services.store(to), source)
        return { problems: limitProblems(problems, source) }
      })
    },

    /**
     * Copies a recovery point to the replica repository `to`. With `isReturn`, copies it from there to the source's own
     * repository.
     */
    replicatePoint: (request: PointReplication) => replicatePoint(services, request),

    /** Copies the WAL segments that the replica repository `to` lacks and needs for its recovery points. */
    async replicateWalArchives({ source, to }: ReplicationRoute): Promise<WalArchiveReplicationReport[]> {
      return withProgress(async (context) => {
        const reports: WalArchiveReplicationReport[] = []
        const { points } = await readPointInventory(services, source, to)
        for (const archive of listReplicatedArchives(config, getSourceConfig(config, source), to)) {
          const former = await readFormerSourcePoints(services, { source, archive }, to)
          reports.push(
            await replicateWalArchive(services, { source, to, archive }, [...points, ...former.points], context),
          )
        }
        return reports
      })
    },

    /**
     * Deletes the objects of interrupted replications that never wrote a manifest. Only one run at a time replicates to
     * a repository.
     */
    async removeIncompleteReplicas({ source, to }: ReplicationRoute): Promise<{ removed: number }> {
      return withProgress(async () => {
        const catalog = await services.catalog(to)
        const { deleted } = await catalog.sweepOrphans(source, {
          olderThan: new Date(Date.now() - ORPHAN_AGE_MS),
          inUse: [],
        })
        return { removed: deleted.length }
      })
    },
  }
}
/** The activities of the replication workflow. */
export type ReplicationActivities = ReturnType<typeof createReplicationActivities>

/**
 * Lists the IDs of the fallback recovery points among `replicas` that the source's own repository lacks and would
 * retain. Throws if that repository is unreadable.
 */
export async function listPointsToReturn(
  services: Services,
  source: string,
  replicas: readonly PointSummary[],
): Promise<string[]> {
  if (!replicas.some(isFallbackPoint)) return []
  const configured = getSourceConfig(services.config, source)
  const catalog = await services.catalog(configured.repository)
  await catalog.checkRepositoryId()
  return selectPointsToReturn(
    replicas,
    await catalog.listPoints(source),
    resolveRetentionRules(configured, configured.repository),
    new Date(),
  )
}

/** The result of copying one WAL archive to a replica repository. */
interface WalArchiveReplicationReport {
  archive: string
  segments: number
  bytes: number
  /** Segments that the replica still lacks, with the reasons. */
  problems?: string[]
}

/** Copies one WAL archive to a replica repository. Reads damaged or missing segments from other replicas instead. */
async function replicateWalArchive(
  services: Services,
  { source, to, archive }: ReplicationRoute & { archive: string },
  points: AssessedPoint[],
  { signal, onProgress }: AttemptContext,
): Promise<WalArchiveReplicationReport> {
  // No `before` is passed, so even recent segments are skipped if no recovery point needs them.
  const analyze = (repository: string, canUseCache = true) =>
    analyzeWalArchive(services, { source, archive, repository, canUseCache }, points)
  const verifier = createVerifier(services.config.signing.publicKeys)
  const options = { signal, onProgress, bandwidth: services.limits(to).bandwidth }
  const damaged = new Map<string, string>()
  const report: WalArchiveReplicationReport = { archive, segments: 0, bytes: 0 }
  let destination = await analyze(to)
  const [own, ...others] = listArchiveRepositories(services.config, archive).filter((repository) => repository !== to)
  for (const repository of own === undefined || destination.skipReason !== undefined ? [] : [own, ...others]) {
    const origin = repository === own ? await analyze(repository) : await analyze(repository).catch(ignoreReplicaError)
    if (!origin) continue
    const missing = listMissingSegments(origin, destination)
    const sent = await replicateWal({ archive, store: origin.store, verifier }, destination.store, missing, options)
    report.segments += sent.segments
    report.bytes += sent.bytes
    for (const { name, message } of sent.unusable) damaged.set(name, damaged.get(name) ?? message)
    if (sent.segments > 0) destination = await analyze(to)
    // Only a complete listing shows a segment that has filled an old gap.
    const listedCount = missing.length - listMissingSegments(origin, destination).length
    if (listedCount < sent.segments) destination = await analyze(to, false)
    for (const { name } of destination.files) damaged.delete(name)
    if (damaged.size === 0 && !destination.missing) break
  }
  await deleteSupersededPieces({ archive, store: destination.store, verifier }, destination.files)
  const problems = describeWalProblems(archive, destination, damaged)
  return { ...report, ...(problems.length > 0 && { problems }) }
}

function listMissingSegments(origin: WalArchiveAnalysis, destination: WalArchiveAnalysis): string[] {
  const covered = [...destination.files, ...selectSupersededPieces([...origin.files, ...destination.files])]
  const unneeded = new Set([...origin.prunable, ...covered.map(({ name }) => name)])
  return origin.files.map(({ name }) => name).filter((name) => !unneeded.has(name))
}

/**
 * A `catch` handler for reads from other replicas, which are only a fallback. Ignores Holdfast errors, except for
 * cancellation.
 */
function ignoreReplicaError(error: unknown): undefined {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
}

/**
 * Maximum number of problems of one kind that a report lists. This bounds the size of the workflow history and the
 * audit record.
 */
const MAX_PROBLEMS_LISTED = 20

function describeWalProblems(
  archive: string,
  { missing }: WalArchiveAnalysis,
  unusable: ReadonlyMap<string, string>,
): string[] {
  const damaged = [...unusable].map(([name, message]) => `Cannot replicate ${name} of ${archive}: ${message}`)
  const gaps = missing?.gaps.map(
    ({ from, to }) =>
      `entries ${from} to ${to} of ${archive} are missing: later targets cannot be recovered from ${missing.after}`,
  )
  return [damaged, gaps ?? []].flatMap((all) => limitProblems(all, archive))
}

const limitProblems = (all: readonly string[], subject: string): string[] => [
  ...all.slice(0, MAX_PROBLEMS_LISTED),
  ...(all.length > MAX_PROBLEMS_LISTED ? [`and ${all.length - MAX_PROBLEMS_LISTED} more problems in ${subject}`] : []),
]
