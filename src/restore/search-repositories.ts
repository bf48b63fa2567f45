/**
 * Ranks and searches the repositories of a source, so that a restore reads from the repository that answers and has the
 * newest data.
 */
import { dirname } from 'node:path'
import { type HoldfastError, amendError } from '../core/errors.ts'
import type { RecoveryWindows } from '../core/wal/pitr-plan.ts'
import { hasCompleteChain } from '../core/points/missing-parents.ts'
import { indexPoints } from '../core/points/point-index.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import { isFallbackPoint } from '../core/retention/replication-policy.ts'
import { findNewestPoint, isPointAlias, newestFirst } from '../core/points/selection-rules.ts'
import { findArchiveClass } from '../core/retention/storage-classes.ts'
import { describeVerificationFailure } from '../core/points/verification-failures.ts'
import { createDamageTest } from '../core/warm-standby.ts'
import type { CatalogListing } from '../repository/catalog/list.ts'
import { compareKeys } from '../repository/stores/store.ts'
import { type RepositoryFailure, tryRepositories } from '../repository/try-repositories.ts'
import type { PointLister } from './source-repositories.ts'
import { isRegularBackup } from '../core/points/ids.ts'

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
   * If set, the ID of the only recovery point that may be selected. It is set after that recovery point was found in
   * cold storage in another repository, to search for a copy that can be read immediately.
   */
  onlyId?: string
}

interface RepositorySearch<T> {
  /** Selects a recovery point in one repository, or throws. */
  select(listing: RepositoryListing): Promise<T> | T
  /**
   * Rates all repositories at once, before the search. The greatest text is searched first, and ties keep the
   * configured order. A repository for which this function throws counts as failed.
   */
  rank?(repository: string): Promise<string>
  /** Decides whether to try the next repository after an error. By default, only a cancellation stops the search. */
  canFallBack?(error: HoldfastError): boolean
  /**
   * Returns true if an error of the source's own repository needs no warning, because a replica may keep recovery
   * points longer.
   */
  isExpected(failure: HoldfastError): boolean
}

/**
 * Selects a recovery point from the repositories of a source.
 *
 * @returns The first match that is readable at once, or else a match in an archive storage class.
 * @throws The error of the first repository if nothing matches, with the messages of the others appended.
 */
export async function searchRepositories<T extends { id: string }>(
  { own, names: repositories, scan }: PointLister,
  search: RepositorySearch<T>,
): Promise<T & PointOrigin> {
  const ranks = new Map(
    repositories.map((repository) => [repository, repositories.length > 1 ? search.rank?.(repository) : undefined]),
  )
  let archived: (T & PointOrigin) | undefined
  const searchOne = async (
    repository: string,
    [first]: readonly RepositoryFailure[],
  ): Promise<(T & PointOrigin) | undefined> => {
    await ranks.get(repository)
    const listing = await scan(repository)
    const selected = await search.select({ ...listing, repository, onlyId: archived?.id })
    const fallbackWarning =
      first?.repository === own && !search.isExpected(first.error)
        ? describeFallback(own, repository, first.error)
        : undefined
    const match = {
      ...selected,
      ...(repository !== own && { repository }),
      ...(fallbackWarning !== undefined && { fallbackWarning }),
    }
    const archiveClass = findArchiveClass(
      listing.points.find(({ id }) => id === selected.id) as PointSummary,
      listing.points,
    )
    if (archiveClass === undefined) return match
    // Continues, because another repository may have the same recovery point in a readable storage class.
    archived ??= { ...match, archived: archiveClass }
    return undefined
  }
  const { found = archived, failures } = await tryRepositories(
    await sortByRank(ranks, own),
    searchOne,
    search.canFallBack,
  )
  if (found) return found
  const [first, ...others] = failures
  // The source may well have the recovery point in another repository.
  if (first && first.repository !== own && others.length === 0 && first.error.code === 'NOT_FOUND')
    throw amendError(first.error, { message: `In ${first.repository}, ${first.error.message}` })
  if (!first || others.length === 0) throw first?.error
  const messages = [first.error.message, ...others.map(({ repository, error }) => `${repository}: ${error.message}`)]
  throw amendError(first.error, { message: messages.join('; in ') })
}

function describeFallback(own: string, replica: string, { code, object = '', message }: HoldfastError): string {
  const isEmpty = code === 'NOT_FOUND' && isPointAlias(object)
  return `${isEmpty ? `${own} has no recovery point of this source` : `Cannot read the recovery point from ${own} (${message})`}: the replica in ${replica} is used`
}

/**
 * Sorts repositories by descending rank. Failed repositories come last, except for `own`, whose failure the search must
 * report.
 */
async function sortByRank(ranks: ReadonlyMap<string, Promise<string> | undefined>, own: string): Promise<string[]> {
  const ranked = await Promise.all(
    [...ranks].map(async ([name, rank]) => ({
      name,
      rank: (await rank?.catch(() => (name === own ? '~' : ''))) ?? '',
    })),
  )
  return ranked.sort((a, b) => compareKeys(b.rank, a.rank)).map(({ name }) => name)
}

/**
 * Returns a text that sorts the WAL of repositories from worst to best. The high bits of a system identifier are the
 * time of initdb, so the cluster after an upgrade outranks the one before it. A segment name begins with its timeline,
 * so within a cluster, the WAL after a failover outranks all WAL of the old primary.
 */
function rankWal({ windows, gaps }: RecoveryWindows): string {
  const last = windows.at(-1)
  return `${(last?.systemId ?? '').padStart(20, '0')}${last?.to.wal ?? ''}${gaps.every(({ expired }) => expired) ? '1' : ''}`
}

/**
 * Rates a repository for {@link searchRepositories}. Throws if it is unreachable.
 *
 * If WAL is replayed, pgBackRest repositories rank by the end of their recoverable WAL, and then by the absence of
 * gaps. Otherwise the source's own repository ranks first, unless a replica repository has a newer backup that the own
 * repository missed. For a restore, that includes a backup that is damaged in the own repository, or is gone from it
 * without a signed deletion.
 */
export async function rankRepository(
  lister: PointLister,
  repository: string,
  { replaysWal = false, isRestore = false },
): Promise<string> {
  const [{ points }, wal] = await Promise.all([lister.scan(repository), lister.readWal(repository)])
  if (wal && replaysWal) return rankWal(wal)

  const isOwn = repository === lister.own
  const faults = isRestore ? await findFaultyOriginals(lister, points) : undefined
  const isCandidate = (point: PointSummary) =>
    faults?.has(point.id) ? !describeVerificationFailure(point, points) : isOwn || isFallbackPoint(point)
  const marked = await lister.markAcrossRepositories(points)
  return findNewestPoint(marked.filter((point) => isRegularBackup(point) && isCandidate(point)))?.createdAt ?? ''
}

/**
 * Returns the IDs of the recovery points that are damaged in the source's own repository, and of the newer `copies`
 * that it has lost. Empty if that repository is unreadable, which the search reports.
 */
export async function findFaultyOriginals(lister: PointLister, copies: readonly PointSummary[]) {
  const { own, source, names } = lister
  const originals = (await lister.listAll())[names.indexOf(own)] ?? []
  const faults = new Map(originals.filter(createDamageTest(originals)).map(({ id }) => [id, 'damaged']))

  // Retention deletes no parent, so a missing one is lost even if that loss was accepted.
  for (const id of originals.flatMap(({ parents, missingParent }) => (missingParent ? parents : [])))
    if (!indexPoints(originals).has(id)) faults.set(id, 'missing')

  // A pgBackRest backup and a fallback backup are not copies.
  const newest = findNewestPoint(originals.filter(hasCompleteChain))
  const isAbsent = (copy: PointSummary) =>
    newest && newestFirst(copy, newest) < 0 && !indexPoints(originals).has(copy.id)
  const keys = copies.flatMap((copy) =>
    isAbsent(copy) && !copy.label && !isFallbackPoint(copy) ? `${copy.id}/manifest.json` : [],
  )
  const lost = keys.length > 0 ? await (await lister.catalog(own)).omitDeleted(source, keys).catch(() => []) : []
  for (const key of lost) faults.set(dirname(key), 'missing')
  return faults
}
