/** Activities that replicate recovery points and their WAL to other repositories. */
import type { Copied } from '../src/catalog/copy.ts'
import { type CopyTarget, copiesOf } from '../src/config/copies.ts'
import { copiedLogs } from '../src/config/logs.ts'
import { retentionRules } from '../src/config/retention-rules.ts'
import { chooseCopies, type CopyChoice } from '../src/core/copies.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { withProgress } from './context.ts'
import { createLogCopies } from './log-copies.ts'
import { openSource, type Services, sourceOf } from './services.ts'
import { chooseThawed, type Frozen } from './thawed-copies.ts'

interface Way {
  source: string
  to: string
}

type PlannedCopies = CopyChoice & {
  /** Ids of existing replicas that have not been verified. */
  unproved: string[]
  /** Recovery points that must first be retrieved from an archive storage class. */
  frozen?: Frozen[]
}

/** Limit per run, because each recovery point adds events to the workflow history. The next run continues. */
const MOST = 500
/** Age after which an unfinished replica counts as an orphan. Only one run at a time replicates a source to a repository. */
const FORGOTTEN_MS = 24 * 3600 * 1000

/** `log` is set if the source's WAL is replicated to this repository too. */
type Target = Pick<CopyTarget, 'to' | 'verify'> & { log?: true }

/** Creates the activities of the replication workflow. */
export function createCopyActivities(services: Services) {
  const { config } = services
  const targetOf = ({ source, to }: Way): CopyTarget => {
    const targets = copiesOf(sourceOf(config, source))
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
  const from = (source: string) => services.catalog(sourceOf(config, source).repository)
  return {
    ...createLogCopies(services),

    /**
     * Returns the replica repository `to`, or by default all replica repositories of the source.
     *
     * @throws INPUT_INVALID if the source has no such repository.
     */
    async copyTargets({ source, to }: { source: string; to?: string }): Promise<{ targets: Target[] }> {
      const targets = to === undefined ? copiesOf(sourceOf(config, source)) : [targetOf({ source, to })]
      if (targets.length === 0) targetOf({ source, to: '' })
      const hasLog = (to: string) => copiedLogs(config, sourceOf(config, source), to).length > 0
      return { targets: targets.map((target) => ({ to: target.to, verify: target.verify, ...(hasLog(target.to) && { log: true }) })) }
    },

    /** Lists the recovery points to replicate and the replicas to verify. With `thaw`, also lists the recovery points to retrieve first. */
    async planCopies({ source, to, thaw = false }: Way & { thaw?: boolean }): Promise<PlannedCopies> {
      return withProgress(async ({ signal }) => {
        const { kinds, newest } = targetOf({ source, to })
        const rules = retentionRules(sourceOf(config, source), to)
        const { store, catalog } = await openSource(services, source)
        await (await services.catalog(to)).checkRepositoryId()
        const [here, there] = [await catalog.listPoints(source), await (await services.catalog(to)).listPoints(source)]
        const now = new Date()
        const choose = (thawed?: ReadonlySet<string>) => chooseCopies(here, there, { kinds, newest, rules, most: MOST, thawed }, now)
        const { choice, frozen } = thaw
          ? await chooseThawed({ source, store, catalog, here, signal }, choose)
          : { choice: choose(), frozen: [] }
        const states = await catalog.compareCopies(await services.store(to), source)
        const unproved = states.flatMap(({ id, looked }) => (looked || choice.points.some((point) => point.id === id) ? [] : [id]))
        return { ...choice, unproved: unproved.slice(0, MOST), ...(frozen.length > 0 && { frozen }) }
      })
    },

    /** Replicates the annotations that were added after a recovery point was replicated, and the recovery sets that include it. */
    async bringNotes({ source, to }: Way): Promise<{ problems: string[] }> {
      return withProgress(async () => ({ problems: await (await from(source)).bringNotes(await services.store(to), source) }))
    },

    async copyPoint({ source, to, id, again = false }: Way & { id: string; again?: boolean }): Promise<Copied> {
      return withProgress(async (context) => {
        const { signal } = context
        const onProgress = context.onProgress.bind(context)
        const { bandwidth } = services.limits(to)
        const stillWanted = () => context.requireCurrent()
        return (await from(source)).copyPoint(await services.store(to), source, id, { signal, onProgress, bandwidth, again, stillWanted })
      })
    },

    /** Deletes the objects of interrupted replications that never wrote a manifest. */
    async sweepCopies({ source, to }: Way): Promise<{ removed: number }> {
      return withProgress(async () => {
        const catalog = await services.catalog(to)
        const { deleted } = await catalog.sweepOrphans(source, { olderThan: new Date(Date.now() - FORGOTTEN_MS), inUse: [] })
        return { removed: deleted.length }
      })
    },
  }
}
/** The activities of the replication workflow. */
export type CopyActivities = ReturnType<typeof createCopyActivities>
