/** What changed from one recovery point to another, from the repository alone. */
import type { Config } from '../config/schema.ts'
import { diffManifests, type PointDifference } from '../core/point-difference.ts'
import { readWithReplicaFallback } from './from-places.ts'
import type { CatalogProvider } from './points.ts'

/** Compares the manifests of two recovery points. Reads only the repositories, and falls back to replicas with a warning. */
export async function diffRecoveryPoints(
  services: CatalogProvider,
  config: Config,
  { source, repository }: { source: string; repository?: string | undefined },
  [first, second]: readonly [string, string],
): Promise<PointDifference & { warnings: string[] }> {
  const read = (id: string) =>
    readWithReplicaFallback(
      services,
      config,
      { source, repository },
      async ({ catalog }) => (await catalog.readManifest(source, id)).manifest,
    )
  const [from, to] = [await read(first), await read(second)]
  return { ...diffManifests(from.found, to.found), warnings: [...new Set([...from.warnings, ...to.warnings])] }
}
