/** Prunes the WAL that no recovery point, recovery window or replica needs, in pgBackRest archives and in `holdfast wal-push` archives. */
import { parsePointKey } from '../src/catalog/keys.ts'
import type { SourceConfig } from '../src/config/schema.ts'
import type { ArchiveExpiry } from '../src/contract/results.ts'
import { parseDurationSeconds } from '../src/core/duration.ts'
import { messageOf } from '../src/core/errors.ts'
import { describeVerificationFailure } from '../src/core/points.ts'
import { findUnclearedFailures } from '../src/core/proofs.ts'
import type { Manifest } from '../src/core/records.ts'
import type { DriverContext } from '../src/drivers/driver.ts'
import { withProgress } from './context.ts'
import { resolveRepositoryName, type Services, getSourceConfig } from './services.ts'

export interface ArchivePruneRequest {
  source: string
  /** Ids of the recovery points that retention deletes. In a dry run they still exist, and are treated as deleted. */
  leaving: string[]
  dryRun: boolean
}

/** Returns the source's point-in-time recovery window, a duration such as `7d`, if it has one. */
export const getPitrWindow = (source: SourceConfig): string | undefined => ('pitrWindow' in source ? source.pitrWindow : undefined)

/** Creates the activity that prunes a pgBackRest WAL archive. */
export function createArchivePruneActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Prunes nothing if a verification failed, the source is unreachable or WAL archiving is broken. The result then has the reason in
     * `left`.
     */
    async expireArchive({ source, leaving, dryRun }: ArchivePruneRequest): Promise<ArchiveExpiry> {
      return withProgress(async (context) => {
        const driver = await services.repositoryDriver(source, context.host)
        if (!driver.expireArchive) return { segments: 0, bytes: 0 }
        const sharing = listSourcesSharingArchive(config.sources, source)
        const known = mergeInventories(await Promise.all(sharing.map((name) => readPointInventory(services, name))))
        const { points } = known
        const blocker = await findPruneBlocker(services, source, known, context)
        if (blocker !== undefined) return { segments: 0, bytes: 0, left: blocker, unhealthy: true }
        const isPruned = ({ manifest }: AssessedPoint) => manifest.source === source && leaving.includes(manifest.id)
        return driver.expireArchive({
          window: longestWindow(sharing.flatMap((name) => getPitrWindow(getSourceConfig(config, name)) ?? [])),
          points: points.filter((point) => !isPruned(point)),
          leaving: points.filter(isPruned).map(({ manifest }) => manifest),
          dryRun,
        })
      })
    },
  }
}

/** A recovery point and its health. `sound`: nothing speaks against restoring it. `failed`: it has an unresolved verification failure. */
export interface AssessedPoint {
  manifest: Manifest
  sound: boolean
  failed: boolean
}

/** Lists the sources with the same pgBackRest stanza. They share one archive, so the recovery points of all of them count. */
function listSourcesSharingArchive(sources: Record<string, SourceConfig>, name: string): string[] {
  const stanza = (source: SourceConfig | undefined) => (source && 'stanza' in source ? source.stanza : undefined)
  return Object.keys(sources).filter((other) => stanza(sources[other]) !== undefined && stanza(sources[other]) === stanza(sources[name]))
}

/** The recovery points that decide which WAL must be kept. */
export interface PointInventory {
  points: AssessedPoint[]
  /** Keys of manifests that cannot be trusted. Their WAL requirements are unknown. */
  untrusted: string[]
}

/** Concatenates the inventories of several sources or repositories. */
export const mergeInventories = (all: readonly PointInventory[]): PointInventory => ({
  points: all.flatMap(({ points }) => points),
  untrusted: all.flatMap(({ untrusted }) => untrusted),
})

/** Reads the recovery points of a source from its own repository, or from the replica `repository`. */
export async function readPointInventory(services: Services, source: string, repository?: string): Promise<PointInventory> {
  const catalog = await services.catalog(resolveRepositoryName(services.config, source, repository))
  // An empty mount point lists no recovery points. All WAL, which may be in another repository, would then seem unneeded.
  await catalog.checkRepositoryId()
  const { points, problems } = await catalog.survey(source)
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const found: AssessedPoint[] = []
  for (const point of points) {
    const { manifest } = await catalog.readManifest(source, point.id)
    found.push({ manifest, sound: describeVerificationFailure(point, points) === undefined, failed: failed.includes(point.id) })
  }
  return { points: found, untrusted: problems.map(({ key }) => key).filter((key) => parsePointKey(key)?.kind === 'manifest') }
}

/** Returns the reason why WAL must not be pruned now, or undefined. During a fault, a recovery may need more WAL than planned. */
export async function findPruneBlocker(
  services: Services,
  source: string,
  { points, untrusted }: PointInventory,
  context: DriverContext,
): Promise<string | undefined> {
  if (untrusted.length > 0) return `Holdfast cannot tell what ${untrusted[0]} needs, because its manifest cannot be trusted`
  const failed = points.filter((point) => point.failed).map(({ manifest }) => manifest.id)
  if (failed.length > 0) return `the verification of ${failed.join(', ')} failed`
  try {
    const { findings } = await (await services.driver(source)).preflight(context)
    return findings.find(({ required, ok }) => required && !ok)?.detail
  } catch (error) {
    return `Holdfast cannot tell whether WAL is archived: ${messageOf(error)}`
  }
}

const longestWindow = (windows: readonly string[]): string =>
  windows.reduce((one, other) => (parseDurationSeconds(other) > parseDurationSeconds(one) ? other : one))
