/** The copies of a source, whichever way its configuration states them. */
import type { PointKind } from '../core/ids.ts'
import { HoldfastError } from '../core/errors.ts'
import type { SourceConfig } from './schema.ts'

/** An entry of a source's `copies`: a replica repository, and which recovery points it receives. */
export interface ReplicaSettings {
  to: string
  kinds?: PointKind[] | undefined
  newest?: number | undefined
  schedule?: { calendar: string; timezone: string } | undefined
  log: boolean
  verify: 'list' | 'read'
}

/** Returns the replica repositories of a source with defaults applied, in the order in which a restore falls back to them. */
export function listReplicaTargets({ copies = [] }: Partial<Pick<SourceConfig, 'copies'>>): ReplicaSettings[] {
  return copies.map((copy) => (typeof copy === 'string' ? { to: copy, log: true, verify: 'read' } : copy))
}

/** Returns the names of the source's own repository and of its replica repositories, in fallback order. */
export function listSourceRepositories(source: Pick<SourceConfig, 'repository' | 'copies'>): [string, ...string[]] {
  return [source.repository, ...listReplicaTargets(source).map(({ to }) => to)]
}

/**
 * Returns the repositories to search for a recovery point: `repository` if it is given, otherwise all repositories of the source.
 *
 * @param name - The name of the source, for the error message.
 * @throws NOT_FOUND if the source does not use `repository`.
 */
export function selectRepositories(
  source: Pick<SourceConfig, 'repository' | 'copies'>,
  name: string,
  repository?: string,
): [string, ...string[]] {
  const all = listSourceRepositories(source)
  if (repository === undefined) return all
  if (all.includes(repository)) return [repository]
  throw new HoldfastError('NOT_FOUND', `${name} has no recovery points in a repository "${repository}"; it has them in ${all.join(', ')}`, {
    object: repository,
    next: `choose one of ${all.join(', ')}, or add it to sources.${name}.copies`,
  })
}
