/** Decides which servers `recover` searches for databases without a source, and records the results. */
import { viewConfigAsOf } from '../../config/as-of.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import type { RoutePlan } from '../../contract/wal-recovery.ts'
import { getTraits } from '../../drivers/registry.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { findDatabases } from './find-databases.ts'
import { awaitDatabases, getSettingsPath, loadWithDatabases } from './recover-databases.ts'
import type { DatabaseSearch } from './recover-from-wal.ts'
import { connectToTarget, isLoaded, type PlannedSource, type RecoveryOptions } from './recover-source.ts'
import { type RecoveryState, saveRecoveryState } from './recovery-state.ts'
import type { RecoveredConfig } from './unpack.ts'

/** The replay of a whole server, in which `recover` can look for databases that have no source yet. */
export interface PlannedServer extends RoutePlan {
  walSource: string
  /** True if it has a server source that no earlier run has searched. */
  isUnsearched: boolean
  notes?: string[]
}

/** The sources that wait for their recovery, in the order of restore, and their servers. */
export interface RecoveryPlan {
  plan: PlannedSource[]
  servers: PlannedServer[]
}

/** The results of the searches so far. */
interface SearchResults {
  /** The configuration and the targets, with the databases of `found`. */
  config: Config
  targets: Map<string, string>
  found: RecoveryState['found']
  /** For each searched server, the command that restores all of it to the same state. */
  commands: Map<string, string>
  notes: string[]
}

/** Returns the sources that have the WAL of a database or of a server source. */
export function listWalSources(config: Config): string[] {
  const all = Object.values({ ...config.sources, ...listWrittenSources(config) })
  return [...new Set(all.flatMap((settings) => getTraits(settings).walSource ?? []))]
}

/** Returns false if the user keeps a server or has asked for its dumps, and so must not wait for a replay. */
function isReplayWanted(walSource: string, databases: readonly PlannedSource[], targets: RecoveryOptions['targets']) {
  if (databases.some(({ name, replay }) => replay && isLoaded(targets.get(name)))) return true
  const isKept = [walSource, ...databases.map(({ name }) => name)].some((name) => targets.get(name) === 'keep')
  return !isKept && !databases.some(({ id, error }) => id !== undefined || error)
}

/**
 * Returns the searches of the servers, and the object in which they collect their results.
 *
 * @param planPoint - Chooses the dump of a database that was found. It has one if only its inventory is lost.
 */
export async function prepareSearches(
  config: Config,
  { plan, servers }: RecoveryPlan,
  { targets, server }: RecoveryOptions,
  planPoint: (config: Config, source: string) => Promise<PlannedSource>,
): Promise<{ searches: DatabaseSearch[]; results: SearchResults }> {
  const results: SearchResults = { config, targets: new Map(targets), found: {}, commands: new Map(), notes: [] }
  const searches: DatabaseSearch[] = []
  for (const { walSource, replay, isUnsearched, isVerified, warnings } of servers) {
    if (!replay) continue

    // By default, a database goes where the others of its server go.
    const siblings = plan.filter(({ name }) => getTraits(getSourceConfig(config, name)).walSource === walSource)
    const named = [...new Set(siblings.map(({ name }) => targets.get(name)).filter(isLoaded))]
    const target = server ?? (named.length === 1 ? named[0] : undefined)
    const isRequired =
      isUnsearched &&
      isReplayWanted(walSource, siblings, targets) &&
      isLoaded(target) &&
      (await connectToTarget(target).then(Boolean, () => false))

    const run: DatabaseSearch['run'] = async (job, replayed) => {
      const planned = siblings.flatMap(({ replay, point }) => replay?.name ?? point?.databases?.[0]?.name ?? [])
      const { config, found, command, notes } = await findDatabases(job, replayed, replay, planned)
      Object.assign(results, { config, found: { ...results.found, ...found } })
      results.commands.set(walSource, command)
      results.notes.push(...notes)
      const sources = await mapConcurrently(Object.values(found).flat(), async ({ source, database }) => {
        if (target !== undefined) results.targets.set(source, target)
        const step = await planPoint(config, source)
        const own = { ...replay, source, name: database, dumpId: step.choice?.id }
        return { ...step, isVerified, warnings, error: undefined, replay: own }
      })
      return { config, sources }
    }
    searches.push({ replay, isRequired, run })
  }
  return { searches, results }
}

/** Makes the databases that were found wait for their recovery, also in later runs. Returns the new configuration. */
export async function recordFoundDatabases(
  recovered: RecoveredConfig,
  state: RecoveryState,
  { config, found }: SearchResults,
): Promise<Config> {
  for (const [server, entries] of Object.entries(found)) {
    for (const { source } of entries)
      await recovered.set([...getSettingsPath(config, source), 'awaitingRecovery'], true)
    state.found[server] = [...(state.found[server] ?? []), ...entries]
  }
  if (listWalSources(config).length > 0) await saveRecoveryState(recovered, state)
  if (Object.keys(found).length === 0) return config

  // A server source without an inventory now has its databases.
  await awaitDatabases(recovered, config)
  return viewConfigAsOf(await loadWithDatabases(recovered, config), config.asOf)
}

/** Returns a note for each server that a later run can still search. */
export const describeUnsearchedServers = (servers: readonly PlannedServer[], { commands, targets }: SearchResults) =>
  servers.flatMap(({ walSource, replay, isUnsearched }) =>
    replay && isUnsearched && !commands.has(walSource) && targets.get(walSource) !== 'keep'
      ? `The WAL of ${walSource} was not searched for databases that were created shortly before the loss. To restore those too, repeat this command with --server, and without --point and --set`
      : [],
  )
