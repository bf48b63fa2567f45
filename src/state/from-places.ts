/** What needs a point to look at, from the first repository of its source that gives it; without Temporal, which may be down. */
import type { Catalog } from '../catalog/catalog.ts'
import { placesToLook } from '../config/copies.ts'
import type { Config } from '../config/schema.ts'
import { sourceOf } from '../config/named.ts'
import { AT_FAULT, firstOf } from '../core/places.ts'
import type { Repositories } from './points.ts'

export interface Given<T> {
  found: T
  repository: string
  /** One warning for each repository that failed before `repository` succeeded. */
  warnings: string[]
}

/**
 * Runs `read` on the repositories of a source until one succeeds, or only on `repository` if it is given. Does not need Temporal. If all
 * fail, throws the first error.
 */
export async function fromPlaces<T>(
  { catalog }: Repositories,
  config: Config,
  { source, repository: named }: { source: string; repository?: string | undefined },
  look: (place: { catalog: Catalog; repository: string }) => Promise<T>,
): Promise<Given<T>> {
  const { given, failures } = await firstOf(
    placesToLook(sourceOf(config, source), source, named),
    async (repository) => ({ found: await look({ catalog: await catalog(repository), repository }), repository }),
    // A recovery point in an archive storage class may be directly readable in a replica.
    ({ code }) => AT_FAULT.includes(code) || code === 'POINT_ARCHIVED',
  )
  if (!given) throw failures[0]?.error
  return {
    ...given,
    warnings: failures.map(({ place, error }) => `${place}: ${error.message}; the copy in ${given.repository} is used`),
  }
}
