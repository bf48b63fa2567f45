/** Reports the repositories from which the newest backup of a source cannot be restored, because its base is missing. */
import { hasCompleteChain } from '../../core/points/missing-parents.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import type { IncompleteChain, SourceFacts } from './overview.ts'

/**
 * Returns the incomplete chains of a source. Older chains are left out: a new full backup ends the problem.
 *
 * @param listings - The recovery points of all sources, by repository.
 * @param repositories - The source's own repository, followed by its replicas.
 */
export function findIncompleteChains(
  listings: ReadonlyMap<string, readonly PointSummary[]>,
  source: string,
  repositories: readonly string[],
): IncompleteChain[] {
  const list = (repository: string) => (listings.get(repository) ?? []).filter((point) => point.source === source)
  return repositories.flatMap((repository) => {
    const { id = '', createdAt = '', missingParent } = findNewestPoint(list(repository)) ?? {}
    if (missingParent === undefined) return []
    const findComplete = (name: string) => findNewestPoint(list(name).filter(hasCompleteChain))
    const completeIn = repositories.find(
      (name) => Date.parse(findComplete(name)?.createdAt ?? '') >= Date.parse(createdAt),
    )
    return { repository, id, missingParent, completeIn }
  })
}

/** Yields a problem for each incomplete chain. It is a failure if no other repository makes up for it. */
export function* chainReasons({ source, incompleteChains = [], repositories: [own] = [], replicas = [] }: SourceFacts) {
  const backUp = {
    command: `holdfast backup ${source} --verify full`,
    remedy: { type: 'backup', input: { source, verify: 'full' } },
  } as const
  for (const { repository, id, missingParent, completeIn } of incompleteChains) {
    const canReplicate =
      completeIn === own && replicas.some((replica) => replica.repository === repository && !replica.hasOwnBackups)
    yield {
      code: completeIn ? 'chainIncomplete' : 'baseMissing',
      text: `The newest backup in ${repository} cannot be restored from there, because its base is missing`,
      detail: `${id} needs ${missingParent}${completeIn ? `. Restores use ${completeIn}` : ''}`,
      ...(canReplicate ? { command: `holdfast point replicate ${source} --to ${repository}` } : backUp),
    } as const
  }
}
