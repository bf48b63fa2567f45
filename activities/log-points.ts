/** The points that are replayed with a log: of the sources that name its archive, and of those that did under another name. */
import { mapConcurrently } from '../src/catalog/concurrent.ts'
import { parsePointKey } from '../src/catalog/keys.ts'
import { listSourceRepositories } from '../src/config/copies.ts'
import { listReplicasSharingArchive, listArchiveOwners } from '../src/config/logs.ts'
import { type PointInventory, readPointInventory, type AssessedPoint, mergeInventories } from './archive-expiry.ts'
import type { WalArchiveLocation } from './logs.ts'
import { resolveRepositoryName, type Services, getSourceConfig } from './services.ts'

/**
 * Reads all recovery points that depend on a WAL archive or on its replica.
 *
 * @param leaving - Ids that a dry run treats as deleted. This applies only to this source in the repository being pruned, and not to
 *   replicas of those recovery points.
 * @returns The inventory, and in `staying` the recovery points that remain.
 */
export async function readArchiveDependents(
  services: Services,
  place: WalArchiveLocation,
  leaving: readonly string[] = [],
): Promise<PointInventory & { staying: AssessedPoint[] }> {
  const { config } = services
  const { source, archive, repository } = place
  const prunedRepository = resolveRepositoryName(config, source, repository)
  const owned = listArchiveOwners(config, archive).flatMap((name) => {
    const owner = getSourceConfig(config, name)
    const places = repository === undefined ? [owner.repository, ...listReplicasSharingArchive(config, owner, archive)] : [repository]
    return places.filter((where) => listSourceRepositories(owner).includes(where)).map((where) => ({ name, where }))
  })
  const own = owned.map(async ({ name, where }) => {
    const known = await readPointInventory(services, name, where)
    const isPruned = ({ manifest }: AssessedPoint) => name === source && where === prunedRepository && leaving.includes(manifest.id)
    return { ...known, staying: known.points.filter((point) => !isPruned(point)) }
  })
  const former = [...new Set(owned.map(({ where }) => where))].map(async (where) => {
    const known = await readFormerSourcePoints(services, place, where)
    return { ...known, staying: known.points }
  })
  const known = await Promise.all([...own, ...former])
  return { ...mergeInventories(known), staying: known.flatMap(({ staying }) => staying) }
}

/**
 * Reads the recovery points of sources that may have used the archive earlier: renamed, removed or reconfigured sources. Their manifests
 * still protect WAL. Their failed verifications do not block pruning, because they are never verified again.
 */
export async function readFormerSourcePoints(
  services: Services,
  { source, archive }: WalArchiveLocation,
  repository: string,
): Promise<PointInventory> {
  const { config } = services
  const owners = listArchiveOwners(config, archive)
  const { driver } = getSourceConfig(config, source)
  const mayBeFormerSource = (name: string) => !owners.includes(name) && (config.sources[name]?.driver ?? driver) === driver
  const catalog = await services.catalog(repository)
  const { points, problems } = await catalog.survey()
  const manifests = await mapConcurrently(
    points.filter((point) => point.driver === driver && mayBeFormerSource(point.source)),
    (point) => catalog.findManifest(point.source, point.id),
  )
  return {
    points: manifests.flatMap((manifest) => (manifest ? [{ manifest, sound: true, failed: false }] : [])),
    untrusted: problems.flatMap(({ key }) => {
      const place = parsePointKey(key)
      return place?.kind === 'manifest' && mayBeFormerSource(place.source) ? [key] : []
    }),
  }
}
