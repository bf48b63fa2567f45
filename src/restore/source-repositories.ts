/** Reads the recovery points and the WAL of one source in all its repositories. */
import { getSourceConfig, listSourceRepositories, selectRepositories } from '../config/lookup.ts'
import { markArchivedForks } from '../core/points/forked-history.ts'
import type { RecoveryWindows } from '../core/wal/pitr-plan.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import { addRepairs } from '../core/points/repairs.ts'
import type { Source } from '../drivers/source.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import type { Store } from '../repository/stores/store.ts'
import type { OpenedServices } from '../history/opened-services.ts'
import { getEvidenceSource } from '../history/archived-timelines.ts'
import { type CollectorOptions, createWalInspector } from '../history/recovery-windows.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { getTraits } from '../drivers/registry.ts'

/** The operations on the archived WAL of one repository that the choice of a recovery point needs. */
export type WalReader = Pick<NonNullable<Source['pointInTime']>, 'plan' | 'window'>

/** The repositories of a source. They can come from the configuration, or from the URL of an offline restore. */
export interface SourceRepositories {
  source: string
  /** The name of the source's own repository. */
  own: string
  /** The repositories to read, in the order of preference. */
  names: readonly string[]
  store(repository: string): Promise<Store>
  catalog(repository: string): Promise<Catalog>
  /** Returns undefined if no WAL can be replayed from that repository. */
  openWal(repository: string): Promise<WalReader | undefined>
  /**
   * Returns the recovery windows of the given repositories, as far as they are known. Never throws. Absent if this
   * machine reads the pgBackRest repositories itself, which then also rank by their WAL.
   */
  inspectWal?(unusable: string[]): Promise<(RecoveryWindows | undefined)[]>
  /**
   * Lists the keys of deleted records, relative to the source. Needed if the catalog does not know which records to
   * expect.
   */
  listHiddenKeys?(repository: string): Promise<string[]>
  /** Returns the connection string of the live database, for the choice of a table restore. */
  liveConnection?(): Promise<string>
}

/** `repository` is the only repository to read. `host` is the database host, if the caller runs there. */
export interface RepositoryScope {
  repository?: string
  host?: string
}

/**
 * Returns the repositories of a configured source. Sends no request. Throws NOT_FOUND if the source or the repository
 * is unknown.
 */
export function openSourceRepositories(
  options: CollectorOptions & { services: Omit<OpenedServices, 'close'> },
  source: string,
  { repository, host }: RepositoryScope = {},
): SourceRepositories {
  const { config, services } = options
  const settings = getSourceConfig(config, source)
  const names = selectRepositories(settings, source, repository)
  const excluded = listSourceRepositories(settings).filter((name) => !names.includes(name))
  const inspectWal = async (unusable: string[]) => {
    // The other workers read the present state of a repository.
    const request = { skipsArchiver: true, unusable: [...excluded, ...unusable], isOffline: config.asOf !== undefined }
    return Object.values(await createWalInspector(options)(getEvidenceSource(config, source), request)).map(
      ({ wal }) => wal,
    )
  }
  return {
    source,
    own: settings.repository,
    names,
    store: (name) => services.store(name),
    catalog: (name) => services.catalog(name),
    async openWal(name) {
      const { plan, window } = (await services.repositoryDriver(source, host, name)).pointInTime ?? {}
      return plan && { plan, window }
    },
    inspectWal: host !== undefined && getTraits(settings).engineRepositories ? undefined : inspectWal,
    liveConnection: () => services.liveConnection(source),
  }
}

/** Returns a function that calls `read` at most once for each repository. */
export function cachePerRepository<T>(read: (repository: string) => Promise<T>): (repository: string) => Promise<T> {
  const results = new Map<string, Promise<T>>()
  return (repository) => {
    const result = results.get(repository) ?? read(repository)
    results.set(repository, result)
    return result
  }
}

/** The result of {@link createPointLister}. */
export type PointLister = ReturnType<typeof createPointLister>

/**
 * Creates functions that read the repositories of a source, each at most once.
 *
 * @param evidenceSeconds - How long `listAll` and `markAcrossRepositories` wait for a repository or its WAL. By
 *   default, 45.
 */
export function createPointLister(repositories: SourceRepositories, evidenceSeconds?: number) {
  const { source, names, inspectWal } = repositories
  const scan = cachePerRepository((name) => {
    const request = repositories.catalog(name).then((catalog) => catalog.scan(source))
    return names.length > 1 ? withRepositoryTimeout(request, name) : request
  })
  const readWal = cachePerRepository(async (name) =>
    inspectWal ? undefined : (await repositories.openWal(name))?.window?.(),
  )

  // The search for a recovery point reports a repository that cannot be read.
  const ifReadable = <T>(request: Promise<T>, name: string) =>
    withRepositoryTimeout(request, name, evidenceSeconds).catch(() => undefined)
  const findPoints = cachePerRepository(async (name) => (await ifReadable(scan(name), name))?.points)

  /** Returns the recovery points of each repository, in the order of `names`. An unreadable repository has none. */
  const listAll = async () => (await Promise.all(names.map(findPoints))).map((points) => points ?? [])

  async function readArchives() {
    const listings = await Promise.all(names.map(findPoints))
    const unusable = names.filter((_, index) => !listings[index])
    if (inspectWal) return (await ifReadable(inspectWal(unusable), source)) ?? []
    return Promise.all(names.map((name) => (unusable.includes(name) ? undefined : ifReadable(readWal(name), name))))
  }
  let archives: ReturnType<typeof readArchives> | undefined

  /**
   * Adds the forks and repairs that any readable repository shows. After a failover, each primary may have written to
   * its own.
   */
  async function markAcrossRepositories(points: readonly PointSummary[]): Promise<PointSummary[]> {
    const copies = (await listAll()).flat()
    if (points.some(({ position }) => position)) archives ??= readArchives()
    return markArchivedForks(addRepairs(points, copies), copies, (await archives) ?? [])
  }
  return { ...repositories, scan, readWal, listAll, markAcrossRepositories }
}
