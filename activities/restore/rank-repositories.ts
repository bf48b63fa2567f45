/** Rates the repositories of a source, so that a recovery reads from the repository that answers and has the newest data. */
import { listManifestRepositories, listSourceRepositories } from '../../src/config/lookup.ts'
import type { RecoveryWindows } from '../../src/core/pitr-plan.ts'
import type { PointSummary } from '../../src/core/records.ts'
import { isDamaged } from '../../src/core/verification-failures.ts'
import { isFallbackPoint } from '../../src/core/replication-policy.ts'
import { findNewestPoint, newestFirst } from '../../src/core/select-point.ts'
import { withRepositoryTimeout } from '../../src/storage/select-readable-replica.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'
import { markForks } from '../../src/core/forked-history.ts'

interface RankRequest {
  source: string
  /** The database host, if the activity runs there. Other hosts cannot read a pgBackRest repository. */
  host: string | undefined
  /** True if the recovery replays the WAL after its recovery point. */
  replaysWal: boolean
  /** If true, the replica of a recovery point counts in place of a damaged original. */
  avoidsDamage?: boolean
}

/**
 * Creates functions that read the recovery points of a source. Each repository is listed at most once.
 *
 * @param host - The database host, if the activity runs there. The WAL archives then count as evidence of a fork too.
 */
export function createPointLister(services: Services, source: string, host?: string) {
  const repositories = listSourceRepositories(getSourceConfig(services.config, source))
  const listings = new Map<string, Promise<PointSummary[]>>()
  const scan = async (repository: string) =>
    (await withRepositoryTimeout((await services.catalog(repository)).scan(source), repository)).points
  const listPoints = (repository: string): Promise<PointSummary[]> => {
    const listing = listings.get(repository) ?? scan(repository)
    listings.set(repository, listing)
    return listing
  }

  /** Returns the recovery points of a repository. The last one also names the newest timeline in that repository's WAL archive. */
  async function readEvidence(repository: string): Promise<PointSummary[]> {
    const points = await listPoints(repository)
    const last = points.filter(({ position }) => position).sort(newestFirst)[0]
    if (host === undefined || !last?.position) return points
    // A promoted standby archives WAL long before its first backup. The old primary's backups cannot know of that if it was cut off.
    const { pointInTime } = await services.repositoryDriver(source, host, repository)
    const request = Promise.resolve(pointInTime?.findNewestTimeline?.(last.position.systemId))
    const sighting = await withRepositoryTimeout(request, repository).catch(() => undefined)
    return sighting ? [...points, { ...last, sightings: [sighting] }] : points
  }
  let evidence: Promise<PointSummary[][]> | undefined

  return {
    listPoints,
    /** Marks forks with the evidence of all readable repositories. After a failover, each primary may have written to its own. */
    async markAcrossRepositories(points: PointSummary[]): Promise<PointSummary[]> {
      if (repositories.length === 1 || !points.some(({ position }) => position)) return points
      // The search for a recovery point reports a repository that cannot be read.
      evidence ??= Promise.all(repositories.map((name) => readEvidence(name).catch(() => [])))
      return markForks(points, (await evidence).flat())
    },
  }
}

/**
 * Returns a text that sorts the WAL of repositories from worst to best. The high bits of a system identifier are the time of initdb, so
 * the cluster after an upgrade outranks the one before it. A segment name begins with its timeline, so within a cluster, the WAL after a
 * failover outranks all WAL of the old primary.
 */
function rankWal({ windows, gaps }: RecoveryWindows): string {
  const last = windows.at(-1)
  return `${(last?.systemId ?? '').padStart(20, '0')}${last?.to.wal ?? ''}${gaps.every(({ expired }) => expired) ? '1' : ''}`
}

/**
 * Creates the `rank` function for `searchRepositories`, which throws if a repository is unreachable.
 *
 * If WAL is replayed, pgBackRest repositories rank by the end of their recoverable WAL, and then by the absence of gaps. Otherwise the
 * source's own repository ranks first, unless a replica repository has a newer backup that the own repository missed or that is
 * damaged there.
 */
export function createRepositoryRanker(
  services: Services,
  { source, host, replaysWal, avoidsDamage }: RankRequest,
  { listPoints, markAcrossRepositories } = createPointLister(services, source, host),
) {
  const configured = getSourceConfig(services.config, source)
  const listOwnPoints = () => listPoints(configured.repository)
  const readWal = async (repository: string) => (await services.repositoryDriver(source, host, repository)).pointInTime?.window?.()
  const withOwnWal = host === undefined ? [] : listManifestRepositories(configured)
  return async (repository: string): Promise<string> => {
    const isOwn = repository === configured.repository
    const [points, wal] = await Promise.all([listPoints(repository), withOwnWal.includes(repository) ? readWal(repository) : undefined])
    if (wal && replaysWal) return rankWal(wal)
    // The rank of the own repository reports a failure to list it.
    const damagedIds = avoidsDamage ? (await listOwnPoints().catch(() => [])).filter(isDamaged).map(({ id }) => id) : []
    const isCandidate = (point: PointSummary) =>
      damagedIds.includes(point.id) ? point.verification?.ok !== false : isOwn || isFallbackPoint(point)
    const marked = await markAcrossRepositories(points)
    return findNewestPoint(marked.filter((point) => point.kind !== 'pre_restore' && isCandidate(point)))?.createdAt ?? ''
  }
}
