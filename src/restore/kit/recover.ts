/** Plans and runs the restores of an installation that was rebuilt from a recovery kit. */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { getConfigEntry, getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { HoldfastError, amendError, messageOf } from '../../core/errors.ts'
import type { Progress } from '../../core/progress.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { sortByDependencies } from '../../core/points/sets.ts'
import type { Warning } from '../../core/warnings.ts'
import { listCredentials } from '../../repository/stores/open.ts'
import { chooseRecoverySet } from '../choose-set.ts'
import { type OfflineRepositories, openOfflineRepositories } from '../offline/repositories.ts'
import { chooseOfflinePoint } from '../offline/restore.ts'
import { loadWithDatabases } from './recover-databases.ts'
import {
  type PlannedSource,
  type RecoveredInstallation,
  type RecoveryOptions,
  type SourceOutcome,
  connectToTarget,
  recoverSource,
} from './recover-source.ts'
import { getTraits } from '../../drivers/registry.ts'
import { createWalPlanner, withRecoveredDatabases } from './recover-from-wal.ts'
import { followsItsDatabases, keepWalSource, listStreamedDatabases, recoverWalSource } from './recover-wal-source.ts'

/**
 * Returns the operations of one run of `recover`. Call `close` afterwards.
 *
 * @param time - The moment to recover (ISO 8601). By default, the latest moment that the repositories have.
 */
export function openRecovery(installation: RecoveredInstallation, time?: string) {
  const { config, services, recovered } = installation
  const opened: OfflineRepositories[] = []
  return {
    /**
     * Chooses a recovery point for each source that has `awaitingRecovery`, in the order of restore.
     *
     * @param requested - The IDs that the user has named, by source. They take precedence over the members of `set`.
     * @throws NOT_FOUND if no repository has a usable backup of `set`.
     */
    async plan(requested: ReadonlyMap<string, string>, set: string | undefined) {
      const { listings, warnings } = await scanRepositories(installation)
      const open = (source: string) => {
        const keys = { identityFile: config.encryption.identityFile ?? '', publicKeys: config.signing.publicKeys }
        const repositories = openOfflineRepositories({ source, config, asOf: config.asOf, ...keys })
        opened.push(repositories)
        // A lost repository already has its warning, and must not delay each source. The shared catalogs have cached
        // their records.
        return {
          ...repositories,
          catalog: services.catalog,
          names: repositories.names.filter((name) => listings.has(name)),
        }
      }

      const record =
        set === undefined
          ? undefined
          : await chooseRecoverySet({ ...services, config }, open, { set }).catch(adviseWithoutSet)
      warnings.push(...(record?.warnings ?? []))

      const waiting = listInRestoreOrder(config).filter(({ name }) => getSourceConfig(config, name).awaitingRecovery)
      const plan = await mapConcurrently(waiting, async ({ name, after }): Promise<PlannedSource> => {
        const repositories = open(name)
        const id = requested.get(name) ?? record?.members.find(({ source }) => source === name)?.id
        const findCopy = (repository: string, pointId = id) =>
          listings.get(repository)?.find((point) => point.source === name && point.id === (pointId ?? point.id))
        const followsDatabases = id === undefined && followsItsDatabases(config, name)
        const planned = { name, after, id, repositories, holders: [], followsDatabases }
        if (!repositories.names.some((repository) => findCopy(repository))) return planned
        try {
          const { engineRepositories } = getTraits(getSourceConfig(config, name))
          const latest = engineRepositories && ({ endOfLog: true } as const)
          const target = id === undefined ? (time === undefined ? latest : { time }) : undefined
          const choice = await chooseOfflinePoint(repositories, { recoveryPoint: id, target })
          const holders = repositories.names.filter((repository) => findCopy(repository, choice.id))
          return { ...planned, choice, holders, point: findCopy(choice.repository ?? repositories.own, choice.id) }
        } catch (error) {
          return { ...planned, error }
        }
      })

      // One after another, so that the databases of a server share the listing of its WAL.
      const planWal = createWalPlanner({ config, services }, time)
      for (const step of plan.filter(({ id, holders }) => id === undefined && holders.length > 0))
        Object.assign(step, await planWal(step.name).catch((error: unknown) => ({ error })))
      return { plan, warnings }
    },

    /**
     * Restores the sources of a plan one after another. `waiting` names the sources that still have `awaitingRecovery`
     * afterwards.
     *
     * @throws The errors of `withRecoveredDatabases`, before any source is restored.
     */
    async restore(plan: readonly PlannedSource[], options: RecoveryOptions) {
      const getTarget = ({ name }: PlannedSource) => options.targets.get(name)
      // A stream comes last, because it depends on where its databases are.
      const { streams = [], steps = [] } = Object.groupBy(plan, (step) => {
        const isKeptStream = getTarget(step) === 'keep' && listStreamedDatabases(config, step.name).length > 0
        return isKeptStream || (step.followsDatabases && getTarget(step) === undefined) ? 'streams' : 'steps'
      })
      const loaded = steps.filter((step) => ![undefined, 'keep', 'skip'].includes(getTarget(step)))
      const context = { config, services, signal: options.signal, onProgress: options.onProgress }

      // A replay can take hours, and is of no use if its result cannot be loaded.
      for (const step of loaded.filter(({ replay }) => replay))
        await connectToTarget(getTarget(step)).catch((error: unknown) =>
          Object.assign(step, { error, replay: undefined }),
        )

      const sources: SourceOutcome[] = []
      await withRecoveredDatabases({ ...context, isLastCommit: time === undefined }, loaded, async (fromWal) => {
        for (const step of steps) {
          options.signal.throwIfAborted()
          const blocker = sources.find(({ source, isBlocking }) => isBlocking && step.after.includes(source))?.source
          const onProgress = ({ phase }: Progress) => options.onProgress({ phase: `${step.name}: ${phase}` })
          const own = { blocker, target: getTarget(step), fromWal: fromWal.get(step.name), onProgress }
          sources.push(await recoverSource({ ...installation, ...step, ...options, ...own }))
        }
      })
      const restored = sources.flatMap(({ source, state }) => (state === 'restored' ? source : []))
      const job = { ...installation, ...options, restored }
      for (const step of streams)
        sources.push(await (getTarget(step) === 'keep' ? keepWalSource : recoverWalSource)(job, step.name))

      // An earlier run may have kept a stream, before this one moved its databases.
      for (const [name, { awaitingRecovery }] of Object.entries(config.sources))
        if (!awaitingRecovery && listStreamedDatabases(config, name).some((database) => restored.includes(database)))
          sources.push(await keepWalSource(job, name))

      const after = await loadWithDatabases(recovered, config)
      const all = Object.entries({ ...after.sources, ...listWrittenSources(after) })
      return { sources, waiting: all.flatMap(([name, { awaitingRecovery }]) => (awaitingRecovery ? name : [])) }
    },

    close() {
      for (const repositories of opened) repositories.close()
    },
  }
}

function adviseWithoutSet(error: unknown): never {
  const next = 'leave --set out, to restore the newest recovery point of each source'
  throw error instanceof HoldfastError ? amendError(error, { next }) : error
}

/** Returns the recovery points of each readable repository by its name, and a warning for each problem. */
async function scanRepositories({ config, services }: RecoveredInstallation) {
  const listings = new Map<string, PointSummary[]>()
  const warnings: Warning[] = []
  const warn = (message: string) => warnings.push({ id: 'repository-unreadable', message })
  const read = async (repository: string) => {
    try {
      const catalog = await services.catalog(repository)
      const { points, problems } = await catalog.scan()
      for (const { message } of problems) warn(`${repository}: ${message}`)
      await catalog.checkRepositoryId().catch((error: unknown) => {
        if (points.length === 0) throw error
        warn(messageOf(error))
      })
      listings.set(repository, points)
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error
      const moved = `If it has moved, or you have a copy, add --repository ${repository}=FOLDER. `
      const advice =
        error.code === 'STORE_DENIED' &&
        listCredentials(getConfigEntry('repository', config.repositories, repository)).length > 0
          ? 'If they were replaced, write the valid ones there, and repeat this command'
          : `${moved}If it is lost, see docs/total-loss.md`
      warn(`cannot read the repository ${repository}: ${error.message}. ${advice}`)
    }
  }
  await Promise.all(Object.keys(config.repositories).map(read))
  return { listings, warnings }
}

/** Orders the sources by the dependencies of all sets. If two sets contradict each other, the first one wins. */
function listInRestoreOrder({ sources, sets }: Config) {
  let ordered = Object.keys(sources).map((name) => ({ name, after: [] as string[] }))
  for (const set of Object.values(sets)) {
    const members = set.sources.map((member) => (typeof member === 'string' ? { name: member, after: [] } : member))
    const listEarlier = (name: string) => {
      const at = members.findIndex((member) => member.name === name)
      return [
        ...(members[at]?.after ?? []),
        ...(set.order === 'listed' && at > 0 ? members.slice(at - 1, at).map(({ name }) => name) : []),
      ]
    }
    try {
      ordered = sortByDependencies(
        ordered.map(({ name, after }) => ({ name, after: [...after, ...listEarlier(name)] })),
      )
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error
    }
  }
  return ordered
}
