/** Plans and runs the restores of an installation that was rebuilt from a recovery kit. */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { getConfigEntry, getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { HoldfastError, amendError, messageOf } from '../../core/errors.ts'
import type { Progress } from '../../core/progress.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { sortByDependencies } from '../../core/points/sets.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { listCredentials } from '../../repository/stores/open.ts'
import { chooseRecoverySet } from '../choose-set.ts'
import { type OfflineRepositories, openOfflineRepositories } from '../offline/repositories.ts'
import { chooseOfflinePoint } from '../offline/restore.ts'
import { listServerSources } from './find-databases.ts'
import { loadWithDatabases, warnOfUnknownDatabases } from './recover-databases.ts'
import {
  type PlannedSource,
  type RecoveredInstallation,
  type RecoveryOptions,
  type SourceOutcome,
  connectToTarget,
  isLoaded,
  recoverSource,
} from './recover-source.ts'
import { getTraits } from '../../drivers/registry.ts'
import {
  describeUnsearchedServers,
  listWalSources,
  type PlannedServer,
  prepareSearches,
  type RecoveryPlan,
  recordFoundDatabases,
} from './search-servers.ts'
import { type RecoveryState, readRecoveryState } from './recovery-state.ts'
import { createWalPlanner, withRecoveredDatabases } from './recover-from-wal.ts'
import { followsItsDatabases, keepWalSource, listStreamedDatabases, recoverWalSource } from './recover-wal-source.ts'

/**
 * Returns the operations of one run of `recover`. Call `close` afterwards.
 *
 * @param time - The moment to recover (ISO 8601). By default, the latest moment that the repositories have.
 */
export async function openRecovery(installation: RecoveredInstallation, time?: string) {
  const { services, recovered } = installation
  const state = await readRecoveryState(recovered)
  let listings = new Map<string, PointSummary[]>()
  const opened: OfflineRepositories[] = []

  function openRepositories(config: Config, source: string): OfflineRepositories {
    const keys = { identityFile: config.encryption.identityFile ?? '', publicKeys: config.signing.publicKeys }
    const repositories = openOfflineRepositories({ source, config, asOf: config.asOf, ...keys })
    opened.push(repositories)
    // A lost repository already has its warning, and must not delay each source. The shared catalogs have cached their
    // records.
    return {
      ...repositories,
      catalog: services.catalog,
      names: repositories.names.filter((name) => listings.has(name)),
    }
  }

  /** Chooses the recovery point of a source. `id` names it. */
  async function planPoint(config: Config, name: string, after: string[] = [], id?: string): Promise<PlannedSource> {
    const repositories = openRepositories(config, name)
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
  }

  return {
    /**
     * Chooses a recovery point or a replay for each source that has `awaitingRecovery`.
     *
     * @param requested - The IDs that the user has named, by source. They take precedence over the members of `set`.
     * @throws NOT_FOUND if no repository has a usable backup of `set`.
     */
    async plan(
      requested: ReadonlyMap<string, string>,
      set: string | undefined,
    ): Promise<RecoveryPlan & { warnings: Warning[] }> {
      const { config } = installation
      const scan = await scanRepositories(installation)
      listings = scan.listings
      const open = (source: string) => openRepositories(config, source)
      const record =
        set === undefined
          ? undefined
          : await chooseRecoverySet({ ...services, config }, open, { set }).catch(adviseWithoutSet)

      const waiting = listInRestoreOrder(config).filter(({ name }) => getSourceConfig(config, name).awaitingRecovery)
      const plan = await mapConcurrently(waiting, ({ name, after }) => {
        const id = requested.get(name) ?? record?.members.find(({ source }) => source === name)?.id
        return planPoint(config, name, after, id)
      })

      const servers = await planReplays(installation, plan, state, time)
      return { plan, servers, warnings: [...scan.warnings, ...(record?.warnings ?? [])] }
    },

    /** See {@link restoreSources}. */
    restore: (plan: RecoveryPlan, options: RecoveryOptions) =>
      restoreSources({ installation, state, time, planPoint }, plan, options),

    close() {
      for (const repositories of opened) repositories.close()
    },
  }
}

/** Sets the route of each database in `plan` that has WAL, and returns the replays of their servers. */
async function planReplays(
  { config, services }: RecoveredInstallation,
  plan: PlannedSource[],
  state: RecoveryState,
  time: string | undefined,
): Promise<PlannedServer[]> {
  // One after another, so that the databases of a server share the listing of its WAL. The WAL can also lead to a
  // database that has no dump from before the moment.
  const { planServer, planSource } = createWalPlanner({ config, services }, time, state.startedAt)
  for (const step of plan) {
    const { walSource } = getTraits(getSourceConfig(config, step.name))
    if (step.id !== undefined || (step.holders.length === 0 && walSource === undefined)) continue
    const route = await planSource(step.name).catch((error: unknown) => ({ error, replay: undefined }))
    Object.assign(step, route.replay && { error: undefined }, route)
  }

  const servers: PlannedServer[] = []
  for (const walSource of listWalSources(config)) {
    const isUnsearched = listServerSources(config, walSource).some((name) => !state.found[name])
    if (!isUnsearched && !plan.some(({ replay }) => replay?.base.source === walSource)) continue
    const route = await planServer(walSource).catch((error: unknown) => ({
      warnings: toWarnings('wal-missing', messageOf(error)),
    }))
    servers.push({ ...route, walSource, isUnsearched })
  }
  return servers
}

interface RecoveryRun {
  installation: RecoveredInstallation
  state: RecoveryState
  time: string | undefined
  planPoint(config: Config, source: string): Promise<PlannedSource>
}

/**
 * Restores the sources of a plan one after another, and the further databases that its replays find. `waiting` names
 * the sources that still have `awaitingRecovery` afterwards.
 *
 * @throws The errors of `withRecoveredDatabases`, before any source is restored.
 */
async function restoreSources(
  { installation, state, time, planPoint }: RecoveryRun,
  { plan, servers }: RecoveryPlan,
  options: RecoveryOptions,
) {
  const { services, recovered } = installation
  const { signal, onProgress } = options
  const planned = plan.filter(({ name }) => isLoaded(options.targets.get(name)))

  // A replay can take hours, and is of no use if its result cannot be loaded.
  for (const step of planned.filter(({ replay }) => replay))
    await connectToTarget(options.targets.get(step.name)).catch((error: unknown) =>
      Object.assign(step, { error, replay: undefined }),
    )

  const { searches, results } = await prepareSearches(installation.config, { plan, servers }, options, planPoint)
  const { targets, commands } = results
  const context = { config: installation.config, services, signal, onProgress, isLastCommit: time === undefined }
  const sources: SourceOutcome[] = []
  const { config, streams, warnings } = await withRecoveredDatabases(
    context,
    { planned, searches },
    async (databases) => {
      const config = await recordFoundDatabases(recovered, state, results)

      // A stream comes last, because it depends on where its databases are.
      const { streams = [], steps = [] } = Object.groupBy(new Set([...plan, ...databases.sources]), ({ name, id }) => {
        const isKeptStream = targets.get(name) === 'keep' && listStreamedDatabases(config, name).length > 0
        const isFollowing = id === undefined && !targets.has(name) && followsItsDatabases(config, name)
        return isKeptStream || isFollowing ? 'streams' : 'steps'
      })
      for (const step of steps) {
        signal.throwIfAborted()
        const { name, after } = step
        const own = {
          ...{ config, targets, target: targets.get(name), fromWal: databases.recovered.get(name) },
          error: databases.failures.get(name) ?? step.error,
          blocker: sources.find(({ source, isBlocking }) => isBlocking && after.includes(source))?.source,
          onProgress: ({ phase }: Progress) => onProgress({ phase: `${name}: ${phase}` }),
        }
        sources.push(await recoverSource({ ...installation, ...step, ...options, ...own }))
      }
      return { config, streams, warnings: databases.warnings }
    },
  )
  const restored = sources.flatMap(({ source, state }) => (state === 'restored' ? source : []))
  const job = { ...installation, ...options, config, restored, commands }
  for (const { name } of streams)
    sources.push(await (targets.get(name) === 'keep' ? keepWalSource : recoverWalSource)(job, name))

  // An earlier run may have kept a stream, before this one moved its databases.
  for (const [name, { awaitingRecovery }] of Object.entries(config.sources))
    if (!awaitingRecovery && listStreamedDatabases(config, name).some((database) => restored.includes(database)))
      sources.push(await keepWalSource(job, name))

  const after = await loadWithDatabases(recovered, config)
  const all = Object.entries({ ...after.sources, ...listWrittenSources(after) })
  const waiting = all.flatMap(([name, { awaitingRecovery }]) => (awaitingRecovery ? name : []))
  const lostWrites = servers.flatMap(({ walSource, notes = [] }) => (commands.has(walSource) ? notes : []))
  const notes = [...lostWrites, ...results.notes, ...describeUnsearchedServers(servers, results)]
  return { sources, waiting, notes, warnings: [...warnings, ...warnOfUnknownDatabases(after)] }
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
