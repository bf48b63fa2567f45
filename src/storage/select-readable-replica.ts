/**
 * Reads recovery points and WAL from their configured repository, and falls back to the replica repositories if that read fails.
 *
 * Workflows cannot import this module. Instead, they retry the whole activity on a replica after an error in `FALLBACK_ERROR_CODES`.
 */
import { getConfigEntry, getSourceConfig, listArchiveRepositories, selectRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { amendError, errors, FALLBACK_ERROR_CODES, type HoldfastError } from '../core/errors.ts'
import type { PointSummary } from '../core/records.ts'
import { findArchiveClass } from '../core/storage-classes.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import type { CatalogListing } from '../repository/catalog/list.ts'
import { createVerifier } from '../repository/catalog/signing.ts'
import { createUnionReader, type RepositoryFailure, tryRepositories } from '../repository/try-repositories.ts'
import { openStore } from '../repository/stores/open.ts'
import { compareKeys } from '../repository/stores/store.ts'
import { hasWalObjects } from '../repository/wal/fetch.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'

/** Timeout after which a read falls back to a replica repository. For hangs that the circuit breaker cannot see, such as an NFS mount. */
const REPOSITORY_TIMEOUT_SECONDS = 45

/**
 * Waits for a request to a repository, by default up to 45 seconds. The request itself is not cancelled.
 *
 * @throws STORE_UNREACHABLE on timeout.
 */
export function withRepositoryTimeout<T>(request: Promise<T>, repository: string, seconds = REPOSITORY_TIMEOUT_SECONDS): Promise<T> {
  const message = `the repository ${repository} did not answer within ${seconds} s`
  const timeout = Promise.withResolvers<never>()
  const timer = setTimeout(() => timeout.reject(errors.storeUnreachable(message, { object: repository })), seconds * 1000)
  return Promise.race([request, timeout.promise]).finally(() => clearTimeout(timer))
}

/** Opens the catalog of a repository by name. */
type CatalogOpener = { catalog(repository: string): Promise<Catalog> }

/**
 * Runs `read` on the repositories of a source until one succeeds, or only on `repository` if it is given.
 *
 * @returns The result, its repository, and one warning for each repository that failed before it.
 * @throws The error of the first repository if all fail.
 */
export async function readWithReplicaFallback<T>(
  services: CatalogOpener,
  config: Config,
  query: { source: string; repository?: string },
  read: (from: { catalog: Catalog; repository: string }) => Promise<T>,
): Promise<{ found: T; repository: string; warnings: Warning[] }> {
  const { found: result, failures } = await tryRepositories(
    selectRepositories(getSourceConfig(config, query.source), query.source, query.repository),
    async (repository) => ({ found: await read({ catalog: await services.catalog(repository), repository }), repository }),
    // A recovery point in an archive storage class may be directly readable in a replica.
    ({ code }) => FALLBACK_ERROR_CODES.includes(code) || code === 'POINT_ARCHIVED',
  )
  if (!result) throw failures[0]?.error
  const messages = failures.map(({ repository, error }) => `${repository}: ${error.message}; the replica in ${result.repository} is used`)
  return { ...result, warnings: toWarnings('replica-used', ...messages) }
}

/** Describes the repository and the storage class in which a recovery point was found. */
export interface PointOrigin {
  /** The name of the replica repository that has the recovery point. Absent if the source's own repository is used. */
  repository?: string
  /** A warning that explains why the source's own repository was not used. */
  fallbackWarning?: string
  /** The archive storage class, if the recovery point must be retrieved before it can be read. */
  archived?: string
}

/** The recovery points of a source in one repository. */
export interface RepositoryListing extends CatalogListing {
  repository: string
  /**
   * If set, the ID of the only recovery point that may be selected. It is set after that recovery point was found in cold storage in
   * another repository, to search for a copy that can be read immediately.
   */
  onlyId?: string
}

interface RepositorySearch<T> {
  source: string
  /** The only repository to search. If set, no fallback to a replica happens. */
  repository?: string
  /** Selects a recovery point in one repository, or throws. */
  select(listing: RepositoryListing): Promise<T> | T
  /**
   * Rates all repositories at once, before the search. The greatest text is searched first, and ties keep the configured order. A
   * repository for which this function throws counts as failed.
   */
  rank?(repository: string): Promise<string>
  /** Decides whether to try the next repository after an error. By default, only a cancellation stops the search. */
  canFallBack?(error: HoldfastError): boolean
  /**
   * Returns a warning that a backup is read from the repository `replica`, because the source's main repository `own` failed with
   * `failure`. Returns undefined if no warning is needed.
   */
  describeFallback(own: string, replica: string, failure: HoldfastError): string | undefined
}

/**
 * Selects a recovery point from the repositories of a source.
 *
 * @returns The first match that is readable at once, or else a match in an archive storage class.
 * @throws The error of the first repository if nothing matches, with the messages of the others appended.
 */
export async function searchRepositories<T extends { id: string }>(
  services: CatalogOpener & { config: Config },
  search: RepositorySearch<T>,
): Promise<T & PointOrigin> {
  const configured = getSourceConfig(services.config, search.source)
  const own = configured.repository
  const repositories = selectRepositories(configured, search.source, search.repository)
  const ranks = new Map(repositories.map((repository) => [repository, repositories.length > 1 ? search.rank?.(repository) : undefined]))
  let archived: (T & PointOrigin) | undefined
  const searchOne = async (repository: string, [first]: readonly RepositoryFailure[]): Promise<(T & PointOrigin) | undefined> => {
    await ranks.get(repository)
    const request = services.catalog(repository).then((catalog) => catalog.scan(search.source))
    const listing = await (repositories.length > 1 ? withRepositoryTimeout(request, repository) : request)
    const selected = await search.select({ ...listing, repository, onlyId: archived?.id })
    const fallbackWarning = first?.repository === own ? search.describeFallback(own, repository, first.error) : undefined
    const match = { ...selected, ...(repository !== own && { repository }), ...(fallbackWarning !== undefined && { fallbackWarning }) }
    const archiveClass = findArchiveClass(listing.points.find(({ id }) => id === selected.id) as PointSummary, listing.points)
    if (archiveClass === undefined) return match
    // Continues, because another repository may have the same recovery point in a readable storage class.
    archived ??= { ...match, archived: archiveClass }
    return undefined
  }
  const { found = archived, failures } = await tryRepositories(await sortByRank(ranks, own), searchOne, search.canFallBack)
  if (found) return found
  const [first, ...others] = failures
  // The source may well have the recovery point in another repository.
  if (first && first.repository !== own && others.length === 0 && first.error.code === 'NOT_FOUND')
    throw amendError(first.error, { message: `In ${first.repository}, ${first.error.message}` })
  if (!first || others.length === 0) throw first?.error
  const messages = [first.error.message, ...others.map(({ repository, error }) => `${repository}: ${error.message}`)]
  throw amendError(first.error, { message: messages.join('; in ') })
}

/** Sorts repositories by descending rank. Failed repositories come last, except for `own`, whose failure the search must report. */
async function sortByRank(ranks: ReadonlyMap<string, Promise<string> | undefined>, own: string): Promise<string[]> {
  const ranked = await Promise.all(
    [...ranks].map(async ([name, rank]) => ({ name, rank: (await rank?.catch(() => (name === own ? '~' : ''))) ?? '' })),
  )
  return ranked.sort((a, b) => compareKeys(b.rank, a.rank)).map(({ name }) => name)
}

/**
 * Opens an archive of WAL segments for reading. Uses the repository that `holdfast wal push` writes to, or else the first readable
 * repository with a replica of the archive. With `includeReplicas`, a segment that is missing in one repository is read from the others.
 *
 * If no repository is readable, still returns the archive in the first repository, and the error surfaces when a segment is read.
 *
 * @param options - `only` names the one repository to read.
 * @throws NOT_FOUND if the archive is not configured.
 */
export async function openWalArchive(
  config: Config,
  archive: string,
  { includeReplicas = false, only }: { includeReplicas?: boolean; only?: string } = {},
): Promise<FetchableWalArchive> {
  const own = getConfigEntry('archive', config.archives, archive).repository
  const replicas = listArchiveRepositories(config, archive).slice(1)
  const open = async (repository: string) => ({
    archive,
    store: await openStore(repository, getConfigEntry('repository', config.repositories, repository)),
    verifier: createVerifier(config.signing.publicKeys),
    identityFile: config.encryption.identityFile,
    replicaRepository: repository === own ? undefined : repository,
  })
  if (only !== undefined || replicas.length === 0) return open(only ?? own)

  /** Opens the archive in one repository. Returns undefined if the archive is empty, as happens if its disk is not mounted. */
  const openUnlessEmpty = async (repository: string) => {
    const opened = await open(repository)
    let hasSegments = false
    try {
      hasSegments = await hasWalObjects(opened)
    } finally {
      if (!hasSegments) opened.store.close()
    }
    return hasSegments ? opened : undefined
  }
  /**
   * Opens the WAL archive in the first readable repository, or in every readable repository if `all` is true. Skips repositories that are
   * empty, fail or time out.
   */
  const openReadable = async ({ all }: { all: boolean }) => {
    const readable: FetchableWalArchive[] = []
    await tryRepositories([own, ...replicas], async (repository) => {
      const opened = await withRepositoryTimeout(openUnlessEmpty(repository), repository)
      if (opened) readable.push(opened)
      return all ? undefined : opened
    })
    return readable
  }
  const readable = await openReadable({ all: includeReplicas })
  const [first] = readable
  if (!first) return open(own)
  const store = readable.length > 1 ? createUnionReader(readable.map((opened) => opened.store)) : first.store
  return { ...first, store, replicas: () => openReadable({ all: true }) }
}
