/** What needs a point to look at, from the first repository of its source that gives it; without Temporal, which may be down. */
import type { Catalog } from '../catalog/catalog.ts'
import { selectRepositories } from '../config/copies.ts'
import type { Config } from '../config/schema.ts'
import { getSourceConfig } from '../config/named.ts'
import { FALLBACK_ERROR_CODES, tryRepositories } from '../core/places.ts'
import type { CatalogProvider } from './points.ts'

export interface FallbackResult<T> {
  found: T
  repository: string
  /** One warning for each repository that failed before `repository` succeeded. */
  warnings: string[]
}

/**
 * Runs `read` on the repositories of a source until one succeeds, or only on `repository` if it is given. Does not need Temporal. If all
 * fail, throws the first error.
 */
export async function readWithReplicaFallback<T>(
  { catalog }: CatalogProvider,
  config: Config,
  { source, repository: named }: { source: string; repository?: string | undefined },
  read: (place: { catalog: Catalog; repository: string }) => Promise<T>,
): Promise<FallbackResult<T>> {
  const { given, failures } = await tryRepositories(
    selectRepositories(getSourceConfig(config, source), source, named),
    async (repository) => ({ found: await read({ catalog: await catalog(repository), repository }), repository }),
    // A recovery point in an archive storage class may be directly readable in a replica.
    ({ code }) => FALLBACK_ERROR_CODES.includes(code) || code === 'POINT_ARCHIVED',
  )
  if (!given) throw failures[0]?.error
  return {
    ...given,
    warnings: failures.map(({ place, error }) => `${place}: ${error.message}; the copy in ${given.repository} is used`),
  }
}
