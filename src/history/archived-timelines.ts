/** Marks the recovery points that the WAL archives of their source show to be on an abandoned timeline. */
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import { getSourceConfig, listManifestRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import type { SourceConfig } from '../config/sections/sources.ts'
import type { WalInspections } from '../contract/recovery-windows.ts'
import { markArchivedForks } from '../core/points/forked-history.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import { getTraits } from '../drivers/registry.ts'
import { type LocatedPoint, type PointListing, listRecoveryPoints } from './list-points.ts'
import { type CollectorOptions, createWalInspector } from './recovery-windows.ts'

/**
 * Returns the recovery points of one source in a listing, marked with the timelines that the inspections have found.
 */
export function markListedPoints(
  { points, byRepository }: PointListing,
  source: string,
  inspections: WalInspections,
): LocatedPoint[] {
  const isOwn = (point: PointSummary) => point.source === source
  const archives = Object.values(inspections).flatMap(({ wal }) => (wal?.newestTimeline ? wal : []))
  if (archives.length === 0) return points.filter(isOwn)
  return markArchivedForks(points.filter(isOwn), [...byRepository.values()].flat().filter(isOwn), archives)
}

/**
 * Returns the source whose WAL archive must be read to learn of a new timeline of `source`. The dumps of a streamed
 * server need no archive, because its receiver records each new timeline with them.
 */
export function getEvidenceSource(config: Config, source: string): string {
  const { walSource = source } = getTraits(getSourceConfig(config, source))
  return getTraits(getSourceConfig(config, walSource)).streamedArchive === undefined ? walSource : source
}

/**
 * Returns true if a source archives its WAL to several repositories, so that a backup may not have seen the newest
 * timeline.
 */
export const hasSeparateArchives = (settings: SourceConfig | undefined): boolean =>
  settings !== undefined && listManifestRepositories(settings).length > 1

/**
 * Like `listRecoveryPoints`, but also reads the archives of the sources with {@link hasSeparateArchives}, which can
 * take seconds.
 */
export async function listPointsWithForks(options: CollectorOptions, source?: string): Promise<PointListing> {
  const listing = await listRecoveryPoints(options.services, options.config, source)
  const inspectWal = createWalInspector(options)
  // An unreachable repository is listed as a problem under its name.
  const request = { skipsArchiver: true, unusable: listing.problems.map(({ key }) => key) }
  const marked = await mapConcurrently(
    [...Map.groupBy(listing.points, (point) => point.source)],
    async ([name, points]) =>
      hasSeparateArchives(options.config.sources[name])
        ? markListedPoints(listing, name, await inspectWal(name, request))
        : points,
  )
  return { ...listing, points: marked.flat() }
}
