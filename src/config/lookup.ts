/** Lookups in the configuration: entries by name, and the repositories and WAL archives that belong to a source. */
import type { EventsConfig } from '../postgres/dump-config.ts'
import { errors, type HoldfastError } from '../core/errors.ts'
import { kindOfSchedule } from '../core/points/ids.ts'
import { suggestName } from '../core/spelling.ts'
import { ENTRY_RANGE_PATTERN } from '../core/wal/entry-ranges.ts'
import type { EngineRepository } from '../driver-kit/description.ts'
import { type Config, type DrillConfig, isPostgres, type PostgresSourceConfig, type SourceConfig } from './schema.ts'
import { getTraits } from '../drivers/registry.ts'
import { listGroupServers } from './nodes.ts'
import { isDump } from './sections/sources.ts'

/**
 * Returns the entry with this name from a section of the configuration.
 *
 * @param noun - The noun for the error message, such as `source` or `set`.
 * @param next - Replaces the standard advice of the error.
 * @throws NOT_FOUND if the section has no such entry.
 */
export function getConfigEntry<T>(noun: string, all: Readonly<Record<string, T>>, name: string, next?: string): T {
  const found = Object.hasOwn(all, name) ? all[name] : undefined
  if (found !== undefined) return found
  const message = `There is no ${noun} "${name}"; the configuration has ${Object.keys(all).join(', ') || 'none'}`
  throw errors.notFound(message, {
    object: name,
    next: suggestName(name, Object.keys(all), next ?? `correct the name, or add the ${noun} to holdfast.yaml`),
    details: { isUnknownName: true },
  })
}

/**
 * Returns the configuration of a drill.
 *
 * @throws NOT_FOUND if no drill has this name.
 */
export const getDrillConfig = ({ drills }: Pick<Config, 'drills'>, name: string): DrillConfig =>
  getConfigEntry(
    'drill',
    drills,
    name,
    `use a name from drills in holdfast.yaml, or test a source: holdfast drill run --scope restore ${name}`,
  )

/**
 * Returns the configuration of a source.
 *
 * @throws NOT_FOUND if no source has this name.
 * @throws STORE_UNREACHABLE instead if the name may be in an inventory that could not be read.
 */
export function getSourceConfig(config: Pick<Config, 'sources' | 'serverSources'>, name: string): SourceConfig {
  const inventoryError = !Object.hasOwn(config.sources, name) && findInventoryError(config)
  if (inventoryError) throw inventoryError
  return getConfigEntry('source', config.sources, name)
}

/** Returns STORE_UNREACHABLE if the databases of a server source are unknown, so that `sources` is incomplete. */
export function findInventoryError({ serverSources }: Pick<Config, 'serverSources'>): HoldfastError | undefined {
  for (const [server, { problem }] of serverSources ?? [])
    if (problem !== undefined)
      return errors.storeUnreachable(`Cannot read the list of the databases of ${server}: ${problem}`, {
        object: server,
      })
  return undefined
}

/** Returns the name and the configuration of each source that is on a PostgreSQL server. */
export const listPostgresSources = ({ sources }: Pick<Config, 'sources'>) =>
  Object.entries(sources).filter((entry): entry is [string, PostgresSourceConfig] => isPostgres(entry[1]))

/** An entry of a source's `replicas`: a replica repository, and which recovery points it receives. */
export type ReplicaSettings = Exclude<SourceConfig['replicas'][number], string>

/**
 * Returns the replica repositories of a source with defaults applied, in the order in which a restore falls back to
 * them.
 */
export function listReplicaTargets({ replicas = [] }: Partial<Pick<SourceConfig, 'replicas'>>): ReplicaSettings[] {
  return replicas.map((replica) => (typeof replica === 'string' ? { to: replica, wal: true, verify: 'read' } : replica))
}

/** Returns the names of the source's own repository and of its replica repositories, in fallback order. */
export function listSourceRepositories(source: Pick<SourceConfig, 'repository' | 'replicas'>): [string, ...string[]] {
  return [source.repository, ...listReplicaTargets(source).map(({ to }) => to)]
}

/**
 * Returns the repositories in which the source's engine keeps its backups, the source's own first. Empty if Holdfast
 * stores them.
 */
export const listEngineRepositories = (source: SourceConfig): EngineRepository[] =>
  getTraits(source).engineRepositories ?? []

/** Returns true if the source's backups are taken into this repository, and false if it receives copies. */
export const hasOriginalBackups = (source: SourceConfig, repository: string): boolean =>
  [source, ...listEngineRepositories(source)].some((holder) => holder.repository === repository)

/**
 * Returns the names of the repositories of {@link listEngineRepositories}. They store only the manifests of the
 * source's backups.
 */
export const listManifestRepositories = (source: SourceConfig): string[] =>
  listEngineRepositories(source).map(({ repository }) => repository)

/**
 * Lists the catalogs that can refer to the backups and WAL of one pgBackRest repository: one for each source that uses
 * the stanza there, including the source `name`. Empty if that source does not use pgBackRest.
 *
 * @param repository - A replica repository of the source. By default, its own repository.
 */
export function listStanzaCatalogs(config: Pick<Config, 'sources'>, name: string, repository?: string) {
  const [own, ...replicas] = listEngineRepositories(getSourceConfig(config, name))
  const replica = replicas.find((candidate) => candidate.repository === repository)
  return Object.entries(config.sources).flatMap(([source, other]) => {
    const candidates = listEngineRepositories(other).filter(({ stanza }) => stanza === own?.stanza)
    const match = candidates.find(({ pgbackrestConfig }) => pgbackrestConfig === (replica ?? own)?.pgbackrestConfig)
    // The paths of two sources can differ for the same repository, for example because they are on different hosts.
    const shared = replica ? match : (match ?? candidates[0])
    return shared ? { source, repository: shared.repository } : []
  })
}

/**
 * Returns the site of a host: from `hosts`, or else the site of a failover group that runs on it. Undefined if it has
 * none.
 */
export function getHostSite(
  { hosts, failoverGroups }: Pick<Config, 'hosts' | 'failoverGroups'>,
  host: string,
): string | undefined {
  const servers = Object.values(failoverGroups).flatMap(listGroupServers)
  return hosts[host]?.site ?? servers.find((server) => server.host === host)?.site
}

/**
 * Returns the repositories to search for a recovery point: `repository` if it is given, otherwise all repositories of
 * the source.
 *
 * @param name - The name of the source, for the error message.
 * @throws NOT_FOUND if the source does not use `repository`.
 */
export function selectRepositories(
  source: Pick<SourceConfig, 'repository' | 'replicas'>,
  name: string,
  repository?: string,
): [string, ...string[]] {
  const all = listSourceRepositories(source)
  if (repository === undefined) return all
  if (all.includes(repository)) return [repository]
  throw errors.notFound(
    `${name} has no recovery points in a repository "${repository}"; it has them in ${all.join(', ')}`,
    {
      object: repository,
      next: `choose one of ${all.join(', ')}, or add it to sources.${name}.replicas`,
    },
  )
}

/**
 * Returns the names of the source's `holdfast wal push` archives: the current archive first, then the archives that it
 * used earlier.
 */
export const listSourceArchives = (source: SourceConfig): string[] => getTraits(source).archives ?? []

/** Returns the names of the sources that use the archive. */
export const listArchiveOwners = ({ sources }: Pick<Config, 'sources'>, archive: string): string[] =>
  Object.keys(sources).filter((name) => listSourceArchives(sources[name] as SourceConfig).includes(archive))

/**
 * Returns the regular expression for the WAL file names of a Raft cluster's archive. A name such as `101-200.wal`
 * contains the numbers of the first and last log entry in the file. Returns undefined if no source uses the archive.
 */
export function getSegmentNamePattern(config: Pick<Config, 'sources'>, archive: string): string | undefined {
  return listArchiveOwners(config, archive).length > 0 ? ENTRY_RANGE_PATTERN : undefined
}

/** Returns the archives of the source that have a retention period (`keep`). */
export function listArchiveRetention(
  { archives }: Pick<Config, 'archives'>,
  source: SourceConfig,
): { archive: string; keep: string }[] {
  return listSourceArchives(source).flatMap((archive) => {
    const keep = archives[archive]?.keepWithin
    return keep === undefined ? [] : [{ archive, keep }]
  })
}

/** Returns the archives of the source that are replicated to the repository `to`. */
export function listReplicatedArchives(
  { archives }: Pick<Config, 'archives'>,
  source: SourceConfig,
  to: string,
): string[] {
  const replicatesWal = listReplicaTargets(source).some((replica) => replica.to === to && replica.wal)
  return replicatesWal ? listSourceArchives(source).filter((archive) => archives[archive]?.repository !== to) : []
}

/**
 * Returns the source's WAL replica repositories that already store the original WAL archive, and so need no copy. The
 * result has at most one name.
 */
export function listReplicasSharingArchive(
  { archives }: Pick<Config, 'archives'>,
  source: SourceConfig,
  archive: string,
): string[] {
  return listReplicaTargets(source).flatMap(({ to, wal }) => (wal && archives[archive]?.repository === to ? [to] : []))
}

/** Returns the repositories that store the archive: its own repository first, then its replica repositories. */
export function listArchiveRepositories(config: Pick<Config, 'sources' | 'archives'>, archive: string): string[] {
  const primary = config.archives[archive]?.repository
  const sources = listArchiveOwners(config, archive).map((name) => config.sources[name] as SourceConfig)
  const replicas = sources.flatMap((source) =>
    listReplicaTargets(source).flatMap(({ to }) =>
      listReplicatedArchives(config, source, to).includes(archive) ? [to] : [],
    ),
  )
  return [...new Set([...(primary === undefined ? [] : [primary]), ...replicas])]
}

/**
 * Returns true if no schedule backs up the source and no limit would notice that, unless `freshness: off` says that
 * this is intended.
 */
export function isUnscheduled(config: Pick<Config, 'sources' | 'sets'>, name: string): boolean {
  const source = getSourceConfig(config, name)
  if (source.freshness !== undefined || source.objectives?.rpo !== undefined || getTraits(source).isBackedUpWhenDue)
    return false
  const isInScheduledSet = Object.values(config.sets).some(
    ({ schedule, sources }) => schedule && sources.some((member) => getMemberName(member) === name),
  )
  return !isInScheduledSet && !Object.keys(source.schedules).some(kindOfSchedule)
}

/** Returns the `warmStandby` setting of a source, if it has one. */
export const findWarmStandby = (source: SourceConfig | undefined) =>
  source && isDump(source) ? source.warmStandby : undefined

/**
 * Returns a source with its warm standby and that standby's server.
 *
 * @throws NOT_FOUND if the source has no standby.
 */
export function getWarmStandby(config: Config, name: string) {
  const source = getSourceConfig(config, name)
  const standby = findWarmStandby(source)
  if (standby && isDump(source))
    return { source, standby, server: getConfigEntry('server', config.servers, standby.server) }
  throw errors.notFound(`${name} has no warm standby in the configuration`, {
    object: name,
    next: isDump(source)
      ? `add "warmStandby: { server: NAME }" to sources.${name}`
      : 'only a source with the driver postgres-logical can have one',
  })
}

/**
 * Returns the key under which an entry of `drills` with this scope names its subject.
 *
 * @throws NOT_FOUND if the configuration has no such subject for the scope.
 */
export function classifyDrillSubject(
  config: Config,
  scope: string | undefined,
  subject: string,
): 'source' | 'set' | 'scenario' | 'group' {
  if (scope === 'tabletop') return getConfigEntry('scenario', config.scenarios, subject) && 'scenario'
  if (scope === 'warm-standby') return getWarmStandby(config, subject) && 'source'
  if (scope !== 'restore') return getConfigEntry('failover group', config.failoverGroups, subject) && 'group'
  getConfigEntry('source or set', { ...config.sources, ...config.sets }, subject)
  return Object.hasOwn(config.sources, subject) ? 'source' : 'set'
}

/** Returns the name of the source that a member of a recovery set refers to. */
export const getMemberName = (member: string | { name: string }): string =>
  typeof member === 'string' ? member : member.name

/** The source with which `holdfast init` backs up the configuration file. */
export const CONFIG_SOURCE = 'holdfast-config'

/** Returns the section `events` of a source, or undefined if the source is not an event store. */
export function findEventsConfig(config: Config, source: string): EventsConfig | undefined {
  const settings = config.sources[source]
  return settings && 'events' in settings ? settings.events : undefined
}
