/** Rates the repositories of a source, so that a recovery reads from the repository that answers and has the newest data. */
import { usesPgbackrest } from '../../src/config/schema.ts'
import { isFallbackPoint } from '../../src/core/replication-policy.ts'
import { findNewestPoint } from '../../src/core/select-point.ts'
import { withRepositoryTimeout } from '../../src/repository/select-readable-replica.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'

interface RankRequest {
  source: string
  /** The database host, if the activity runs there. Other hosts cannot read a pgBackRest repository. */
  host: string | undefined
  /** True if the recovery replays the WAL after its recovery point. */
  replaysWal: boolean
}

/**
 * Creates the `rank` function for `searchRepositories`, which throws if a repository is unreachable.
 *
 * If WAL is replayed, pgBackRest repositories rank by the end of their recoverable WAL, and then by the absence of gaps. Otherwise the
 * source's own repository ranks first, unless a replica repository has a newer backup that the own repository missed.
 */
export function createRepositoryRanker(services: Services, { source, host, replaysWal }: RankRequest) {
  const configured = getSourceConfig(services.config, source)
  const listPoints = async (repository: string) =>
    (await withRepositoryTimeout((await services.catalog(repository)).scan(source), repository)).points
  const readWal = async (repository: string) => (await services.repositoryDriver(source, host, repository)).pointInTime?.window?.()
  const hasOwnWal = usesPgbackrest(configured) && host !== undefined
  return async (repository: string): Promise<string> => {
    const [points, wal] = await Promise.all([listPoints(repository), hasOwnWal ? readWal(repository) : undefined])
    // A segment name begins with its timeline, so the WAL after a failover outranks all WAL of the old primary.
    if (wal && replaysWal) return `${wal.windows.at(-1)?.to.wal ?? ''}${wal.gaps.every(({ expired }) => expired) ? '1' : ''}`
    const originals = points.filter(
      (point) => point.kind !== 'pre_restore' && (repository === configured.repository || isFallbackPoint(point)),
    )
    return findNewestPoint(originals)?.createdAt ?? ''
  }
}
