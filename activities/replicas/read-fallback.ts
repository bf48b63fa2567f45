/** Searches the repositories of a source in order: its own repository first, then the replica repositories. */
import type { CatalogProblem } from '../../src/repository/catalog/signed-records.ts'
import { selectRepositories } from '../../src/config/lookup.ts'
import { tryRepositories, type RepositoryFailure } from '../../src/core/replicas.ts'
import { errors, HoldfastError } from '../../src/core/errors.ts'
import type { PointSummary } from '../../src/core/records.ts'
import { findArchiveClass } from '../../src/core/storage-classes.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

/** Where a recovery point was found. */
export interface PointOrigin {
  /** The replica repository, if it is not the source's own repository. */
  repository?: string
  /** A warning that explains why the source's own repository was not used. */
  instead?: string
  /** The archive storage class, if the recovery point must be retrieved before it can be read. */
  archived?: string
}

/** The recovery points of a source in one repository. */
export interface RepositoryListing {
  repository: string
  points: PointSummary[]
  /** Records in this repository that cannot be trusted. */
  problems: CatalogProblem[]
  /** The only id to consider. Set if an earlier repository has that recovery point in an archive storage class. */
  wanted?: string
}

export interface RepositorySearch<T> {
  source: string
  /** Uses only this repository, without a fallback. */
  repository?: string | undefined
  /** Selects a recovery point in one repository, or throws. */
  look(place: RepositoryListing): Promise<T> | T
  /** Returns true if the next repository should be tried after this error. */
  goesOn(error: HoldfastError): boolean
  /** Returns the warning for a recovery point that is read from the replica `place` instead of `own`. */
  instead(own: string, place: string, failure: HoldfastError): string | undefined
}

/**
 * Returns the first match that is readable at once, or else a match in an archive storage class. If nothing matches, throws the first
 * repository's error with the messages of the others appended.
 */
export async function searchRepositories<T extends { id: string }>(
  services: Services,
  search: RepositorySearch<T>,
): Promise<T & PointOrigin> {
  const { source } = search
  const configured = getSourceConfig(services.config, source)
  const own = configured.repository
  const places = selectRepositories(configured, source, search.repository)
  const survey = async (place: string) => (await services.catalog(place)).survey(source)
  let archived: (T & PointOrigin) | undefined
  const searchOne = async (repository: string, [first]: readonly RepositoryFailure[]): Promise<(T & PointOrigin) | undefined> => {
    const listing = await (places.length > 1 ? withRepositoryTimeout(survey(repository), repository) : survey(repository))
    const found = await search.look({ repository, ...listing, ...(archived && { wanted: archived.id }) })
    const why = first?.place === own ? search.instead(own, repository, first.error) : undefined
    const match = { ...found, ...(repository !== own && { repository }), ...(why !== undefined && { instead: why }) }
    const archive = findArchiveClass(listing.points.find(({ id }) => id === found.id) as PointSummary, listing.points)
    if (archive === undefined) return match
    // Continues, because another repository may have the same recovery point in a readable storage class.
    archived ??= { ...match, archived: archive }
    return undefined
  }
  const { given = archived, failures } = await tryRepositories(places, searchOne, (error) => search.goesOn(error))
  if (given) return given
  throw combineFailures(failures)
}

/** Appends the messages of the other repositories to the first error, to show that they were tried too. */
function combineFailures([first, ...others]: readonly RepositoryFailure[]): unknown {
  if (!first || others.length === 0) return first?.error
  const { code, message, object, next, details, retryable } = first.error
  const otherMessages = others.map(({ place, error }) => `${place}: ${error.message}`)
  return new HoldfastError(code, [message, ...otherMessages].join('; in '), {
    ...(object !== undefined && { object }),
    next,
    details,
    retryable,
    cause: first.error,
  })
}

/** Timeout after which a read falls back to a replica repository. A failed store may accept a request and never respond. */
const REPOSITORY_TIMEOUT_MS = 45_000

/**
 * Waits up to 45 seconds for a request to a repository. The request itself is not cancelled.
 *
 * @throws STORE_UNREACHABLE on timeout.
 */
export async function withRepositoryTimeout<T>(request: Promise<T>, repository: string): Promise<T> {
  let timer: NodeJS.Timeout | undefined
  const timeout = new Promise<never>((_, reject) => {
    const timeoutError = errors.storeUnreachable(`the repository ${repository} did not answer within ${REPOSITORY_TIMEOUT_MS / 1000} s`, {
      object: repository,
    })
    timer = setTimeout(() => reject(timeoutError), REPOSITORY_TIMEOUT_MS)
  })
  try {
    return await Promise.race([request, timeout])
  } finally {
    clearTimeout(timer)
    request.catch(() => {})
  }
}
