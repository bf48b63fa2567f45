/** Retries an operation on a replica when a repository cannot provide an intact recovery point. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { VerifyActivities } from '../../activities/verify/verify.ts'
import { FALLBACK_ERROR_CODES } from '../../src/core/replicas.ts'
import { workflowFailure, unwrapFailure } from './failure.ts'
import { CONTROL_OPTIONS } from './activities.ts'

const { findNextReplica } = proxyActivities<VerifyActivities>(CONTROL_OPTIONS)

/** Selects a replica repository when spread into an activity input. Empty for the source's own repository. */
export interface RepositorySelection {
  repository?: string
}

/** A recovery point and the repository to try first. */
export interface PointLocation {
  source: string
  id: string
  location: RepositorySelection
  /** True if the user named the repository, which disables the fallback. */
  fixed: boolean
}

export interface ReplicaFallbackOutcome<T> {
  result: T
  location: RepositorySelection
  /** One warning for each repository that failed. */
  warnings: string[]
}

/** This error also causes a fallback, because a replica may be readable without a retrieval. */
const ARCHIVED_CODE = 'POINT_ARCHIVED'

/**
 * Runs `action` on a recovery point. If the repository is at fault, repeats it on each replica in turn. If all fail, returns the result or
 * throws the error of the first repository.
 *
 * @param findProblem - Returns a description if a result shows a fault of the repository.
 * @throws POINT_ARCHIVED if all fail and a replica is in an archive storage class.
 */
export async function withReplicaFallback<T>(
  { source, id, location, fixed }: PointLocation,
  action: (location: RepositorySelection) => Promise<T>,
  findProblem: (result: T) => string | undefined = () => undefined,
): Promise<ReplicaFallbackOutcome<T>> {
  const warnings: string[] = []
  const tried: string[] = []
  let firstOutcome: (() => ReplicaFallbackOutcome<T>) | undefined
  let firstProblem: string | undefined
  let archived: string | undefined
  for (let current = location; ; ) {
    const { end, problem, code } = await tryRepository(current, action, findProblem)
    if (problem === undefined) return { ...end(), warnings }
    if (firstOutcome && code === ARCHIVED_CODE) archived ??= current.repository
    firstOutcome ??= end
    firstProblem ??= problem
    if (fixed) return firstOutcome()
    tried.push(current.repository ?? '')
    const { repository } = await findNextReplica({ source, id, tried })
    if (repository === undefined && archived !== undefined) throw replicaArchivedError(source, id, archived, firstProblem)
    if (repository === undefined) return firstOutcome()
    warnings.push(`${problem}: the copy of ${id} in ${repository} is used`)
    current = { repository }
  }
}

/** The suggested commands name the repository, which makes the run retrieve that replica. */
function replicaArchivedError(source: string, id: string, repository: string, why = ''): Error {
  return workflowFailure('POINT_ARCHIVED', `${why}; the copy of ${id} in ${repository} is in an archive storage class`, {
    object: id,
    next: `retrieve and restore it: holdfast restore ${source} ${id} --repository ${repository}; or retrieve and verify it: holdfast verify ${source} ${id} --repository ${repository} --retrieve`,
  })
}

async function tryRepository<T>(
  location: RepositorySelection,
  action: (location: RepositorySelection) => Promise<T>,
  findProblem: (result: T) => string | undefined,
) {
  try {
    const result = await action(location)
    return { end: () => ({ result, location, warnings: [] }), problem: findProblem(result), code: undefined }
  } catch (error) {
    const { code, message } = unwrapFailure(error)
    if (isCancellation(error) || !(FALLBACK_ERROR_CODES.includes(code) || code === ARCHIVED_CODE)) throw error
    const end = (): ReplicaFallbackOutcome<T> => {
      throw error
    }
    return { end, problem: message, code }
  }
}
