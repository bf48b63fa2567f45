/**
 * Reads recovery points and WAL from their configured repository, and falls back to the replica repositories if that
 * read fails.
 *
 * Workflows cannot import this module. Instead, they retry the whole activity on a replica after an error in
 * `FALLBACK_ERROR_CODES`.
 */
import { getConfigEntry, getSourceConfig, listArchiveRepositories, selectRepositories } from './lookup.ts'
import type { Config } from './schema.ts'
import { errors, FALLBACK_ERROR_CODES } from '../core/errors.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'
import type { Catalog, CatalogProvider } from '../repository/catalog/catalog.ts'
import { createVerifier } from '../repository/catalog/signing.ts'
import { createUnionReader, tryRepositories } from '../repository/try-repositories.ts'
import { openStore } from '../repository/stores/open.ts'
import { hasWalObjects } from '../repository/wal/fetch.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'

/**
 * Timeout after which a read falls back to a replica repository. For hangs that the circuit breaker cannot see, such as
 * an NFS mount.
 */
const REPOSITORY_TIMEOUT_SECONDS = 45
/** How long a read waits for a further copy of a WAL archive, if it has one already. */
const FURTHER_COPY_SECONDS = 10

/**
 * Waits for a request to a repository, by default up to 45 seconds. The request itself is not cancelled.
 *
 * @throws STORE_UNREACHABLE on timeout.
 */
export function withRepositoryTimeout<T>(
  request: Promise<T>,
  repository: string,
  seconds = REPOSITORY_TIMEOUT_SECONDS,
): Promise<T> {
  const message = `the repository ${repository} did not answer within ${seconds} s`
  const timeout = Promise.withResolvers<never>()
  const timer = setTimeout(
    () => timeout.reject(errors.storeUnreachable(message, { object: repository })),
    seconds * 1000,
  )
  return Promise.race([request, timeout.promise]).finally(() => clearTimeout(timer))
}

/**
 * Runs `read` on the repositories of a source until one succeeds, or only on `repository` if it is given.
 *
 * @returns The result, its repository, and one warning for each repository that failed before it.
 * @throws The error of the first repository if all fail.
 */
export async function readWithReplicaFallback<T>(
  services: CatalogProvider,
  config: Config,
  query: { source: string; repository?: string },
  read: (from: { catalog: Catalog; repository: string }) => Promise<T>,
): Promise<{ found: T; repository: string; warnings: Warning[] }> {
  const { found: result, failures } = await tryRepositories(
    selectRepositories(getSourceConfig(config, query.source), query.source, query.repository),
    async (repository) => ({
      found: await read({ catalog: await services.catalog(repository), repository }),
      repository,
    }),
    // A recovery point in an archive storage class may be directly readable in a replica.
    ({ code }) => FALLBACK_ERROR_CODES.includes(code) || code === 'POINT_ARCHIVED',
  )
  if (!result) throw failures[0]?.error
  const messages = failures.map(
    ({ repository, error }) => `${repository}: ${error.message}; the replica in ${result.repository} is used`,
  )
  return { ...result, warnings: toWarnings('replica-used', ...messages) }
}

/**
 * Opens an archive of WAL segments for reading. Uses the repository that `holdfast wal push` writes to, or else the
 * first readable repository with a replica of the archive. With `includeReplicas`, a segment that is missing in one
 * repository is read from the others.
 *
 * If no repository is readable, still returns the archive in the first repository, and the error surfaces when a
 * segment is read.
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

  /**
   * Opens the archive in one repository. Returns undefined if the archive is empty, as happens if its disk is not
   * mounted.
   */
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
   * Opens the WAL archive in the first readable repository, or in every readable repository if `all` is true. Skips
   * repositories that are empty, fail or time out.
   */
  const openReadable = async ({ all, furtherSeconds }: { all: boolean; furtherSeconds?: number }) => {
    const readable: FetchableWalArchive[] = []
    await tryRepositories([own, ...replicas], async (repository) => {
      const seconds = readable.length > 0 ? furtherSeconds : undefined
      const opened = await withRepositoryTimeout(openUnlessEmpty(repository), repository, seconds)
      if (opened) readable.push(opened)
      return all ? undefined : opened
    })
    return readable
  }
  const readable = await openReadable({ all: includeReplicas, furtherSeconds: FURTHER_COPY_SECONDS })
  const [first] = readable
  if (!first) return open(own)
  const store = readable.length > 1 ? createUnionReader(readable.map((opened) => opened.store)) : first.store
  return { ...first, store, replicas: () => openReadable({ all: true }) }
}
