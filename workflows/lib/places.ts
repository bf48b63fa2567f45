/** Retries an operation on a replica when a repository cannot provide an intact recovery point. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { ProofActivities } from '../../activities/proof.ts'
import { AT_FAULT } from '../../src/core/places.ts'
import { failure, partsOf } from './failure.ts'
import { control } from './options.ts'

const { otherPlace } = proxyActivities<ProofActivities>(control)

/** Selects a replica repository when spread into an activity input. Empty for the source's own repository. */
export interface Place {
  repository?: string
}

/** A recovery point and the repository to try first. */
export interface Whereabouts {
  source: string
  id: string
  place: Place
  /** True if the user named the repository, which disables the fallback. */
  fixed: boolean
}

export interface Looked<T> {
  result: T
  place: Place
  /** One warning for each repository that failed. */
  warnings: string[]
}

/** This error also causes a fallback, because a replica may be readable without a retrieval. */
const ARCHIVED = 'POINT_ARCHIVED'

/**
 * Runs `action` on a recovery point. If the repository is at fault, repeats it on each replica in turn. If all fail, returns the result or
 * throws the error of the first repository.
 *
 * @param findProblem - Returns a description if a result shows a fault of the repository.
 * @throws POINT_ARCHIVED if all fail and a replica is in an archive storage class.
 */
export async function wherever<T>(
  { source, id, place, fixed }: Whereabouts,
  look: (place: Place) => Promise<T>,
  problemOf: (result: T) => string | undefined = () => undefined,
): Promise<Looked<T>> {
  const warnings: string[] = []
  const tried: string[] = []
  let first: (() => Looked<T>) | undefined
  let why: string | undefined
  let archived: string | undefined
  for (let at = place; ; ) {
    const { end, problem, code } = await lookAt(at, look, problemOf)
    if (problem === undefined) return { ...end(), warnings }
    if (first && code === ARCHIVED) archived ??= at.repository
    first ??= end
    why ??= problem
    if (fixed) return first()
    tried.push(at.repository ?? '')
    const { repository } = await otherPlace({ source, id, tried })
    if (repository === undefined && archived !== undefined) throw onlyArchived(source, id, archived, why)
    if (repository === undefined) return first()
    warnings.push(`${problem}: the copy of ${id} in ${repository} is used`)
    at = { repository }
  }
}

/** The suggested commands name the repository, which makes the run retrieve that replica. */
function onlyArchived(source: string, id: string, repository: string, why = ''): Error {
  return failure('POINT_ARCHIVED', `${why}; the copy of ${id} in ${repository} is in an archive storage class`, {
    object: id,
    next: `retrieve and restore it: holdfast restore ${source} ${id} --repository ${repository}; or retrieve and verify it: holdfast verify ${source} ${id} --repository ${repository} --retrieve`,
  })
}

async function lookAt<T>(place: Place, look: (place: Place) => Promise<T>, problemOf: (result: T) => string | undefined) {
  try {
    const result = await look(place)
    return { end: () => ({ result, place, warnings: [] }), problem: problemOf(result), code: undefined }
  } catch (error) {
    const { code, message } = partsOf(error)
    if (isCancellation(error) || !(AT_FAULT.includes(code) || code === ARCHIVED)) throw error
    const end = (): Looked<T> => {
      throw error
    }
    return { end, problem: message, code }
  }
}
