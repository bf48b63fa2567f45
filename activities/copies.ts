/** Activities that replicate recovery points and their WAL to other repositories. */
import type { ReplicatedPoint } from '../src/catalog/copy.ts'
import { type ReplicaSettings, listReplicaTargets } from '../src/config/copies.ts'
import { listReplicatedArchives } from '../src/config/logs.ts'
import { resolveRetentionRules } from '../src/config/retention-rules.ts'
import { selectPointsToReplicate, type ReplicationSelection } from '../src/core/copies.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { withProgress } from './context.ts'
import { createWalReplicationActivities } from './log-copies.ts'
import { openSourceRepository, type Services, getSourceConfig } from './services.ts'
import { partitionByReadability, type PendingRetrieval } from './thawed-copies.ts'

interface ReplicationRoute {
  source: string
  to: string
}

type PlanCopiesResult = ReplicationSelection & {
  /** Ids of existing replicas that have not been verified. */
  unproved: string[]
  /** Recovery points that must first be retrieved from an archive storage class. */
  frozen?: PendingRetrieval[]
}

/** Limit per run, because each recovery point adds events to the workflow history. The next run continues. */
const MAX_POINTS_PER_RUN = 500
/** Age after which an unfinished replica counts as an orphan. Only one run at a time replicates a source to a repository. */
const ORPHAN_AGE_MS = 24 * 3600 * 1000

/** `log` is set if the source's WAL is replicated to this repository too. */
type ReplicaTargetInfo = Pick<ReplicaSettings, 'to' | 'verify'> & { log?: true }

/** Creates the activities of the replication workflow. */
export function createReplicationActivities(services: Services) {
  const { config } = services
  const getReplicaTarget = ({ source, to }: ReplicationRoute): ReplicaSettings => {
    const targets = listReplicaTargets(getSourceConfig(config, source))
    const found = targets.find((target) => target.to === to)
    if (found) return found
    const names = targets.map((target) => target.to).join(', ')
    throw new HoldfastError(
      'INPUT_INVALID',
      `Cannot copy ${source} to "${to}": its configuration ${names ? `names the repositories ${names}` : 'names no repository for copies'}`,
      {
        object: to,
        next: names ? `choose one of ${names}` : `add copies to sources.${source} in holdfast.yaml`,
      },
    )
  }
  const openSourceCatalog = (source: string) => services.catalog(getSourceConfig(config, source).repository)
  return {
    ...createWalReplicationActivities(services),

    /**
     * Returns the replica repository `to`, or by default all replica repositories of the source.
     *
     * @throws INPUT_INVALID if the source has no such repository.
     */
    async copyTargets({ source, to }: { source: string; to?: string }): Promise<{ targets: ReplicaTargetInfo[] }> {
      const targets = to === undefined ? listReplicaTargets(getSourceConfig(config, source)) : [getReplicaTarget({ source, to })]
      if (targets.length === 0) getReplicaTarget({ source, to: '' })
      const hasLog = (to: string) => listReplicatedArchives(config, getSourceConfig(config, source), to).length > 0
      return { targets: targets.map((target) => ({ to: target.to, verify: target.verify, ...(hasLog(target.to) && { log: true }) })) }
    },

    /** Lists the recovery points to replicate and the replicas to verify. With `thaw`, also lists the recovery points to retrieve first. */
    async planCopies({ source, to, thaw = false }: ReplicationRoute & { thaw?: boolean }): Promise<PlanCopiesResult> {
      return withProgress(async ({ signal }) => {
        const { kinds, newest } = getReplicaTarget({ source, to })
        const rules = resolveRetentionRules(getSourceConfig(config, source), to)
        const { store, catalog } = await openSourceRepository(services, source)
        await (await services.catalog(to)).checkRepositoryId()
        const [here, replicas] = [await catalog.listPoints(source), await (await services.catalog(to)).listPoints(source)]
        const now = new Date()
        const choose = (thawed?: ReadonlySet<string>) =>
          selectPointsToReplicate(here, replicas, { kinds, newest, rules, most: MAX_POINTS_PER_RUN, thawed }, now)
        const { choice, frozen } = thaw
          ? await partitionByReadability({ source, store, catalog, here, signal }, choose)
          : { choice: choose(), frozen: [] }
        const states = await catalog.compareCopies(await services.store(to), source)
        const unproved = states.flatMap(({ id, looked }) => (looked || choice.points.some((point) => point.id === id) ? [] : [id]))
        return { ...choice, unproved: unproved.slice(0, MAX_POINTS_PER_RUN), ...(frozen.length > 0 && { frozen }) }
      })
    },

    /** Replicates the annotations that were added after a recovery point was replicated, and the recovery sets that include it. */
    async bringNotes({ source, to }: ReplicationRoute): Promise<{ problems: string[] }> {
      return withProgress(async () => ({ problems: await (await openSourceCatalog(source)).bringNotes(await services.store(to), source) }))
    },

    async copyPoint({ source, to, id, again = false }: ReplicationRoute & { id: string; again?: boolean }): Promise<ReplicatedPoint> {
      return withProgress(async (context) => {
        const { signal } = context
        const onProgress = context.onProgress.bind(context)
        const { bandwidth } = services.limits(to)
        const stillWanted = () => context.requireCurrent()
        return (await openSourceCatalog(source)).copyPoint(await services.store(to), source, id, {
          signal,
          onProgress,
          bandwidth,
          again,
          stillWanted,
        })
      })
    },

    /** Deletes the objects of interrupted replications that never wrote a manifest. */
    async sweepCopies({ source, to }: ReplicationRoute): Promise<{ removed: number }> {
      return withProgress(async () => {
        const catalog = await services.catalog(to)
        const { deleted } = await catalog.sweepOrphans(source, { olderThan: new Date(Date.now() - ORPHAN_AGE_MS), inUse: [] })
        return { removed: deleted.length }
      })
    },
  }
}
/** The activities of the replication workflow. */
export type ReplicationActivities = ReturnType<typeof createReplicationActivities>
