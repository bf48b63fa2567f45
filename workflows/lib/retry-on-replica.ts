/** Retries an operation on a replica when a repository cannot provide an intact recovery point. */
import { isCancellation } from '@temporalio/workflow'
import type { ResolvedSource } from '../../activities/backup/backup.ts'
import type { PointQuery } from '../../activities/restore/resolve-point.ts'
import { FALLBACK_ERROR_CODES } from '../../src/core/errors.ts'
import { isPointAlias } from '../../src/core/points/selection-rules.ts'
import { control, dataWorker } from './activity-options.ts'
import { rootFailure, workflowFailure } from './failure.ts'
import type { Run } from './run-state.ts'

/** A recovery point and the repository to try first. */
export interface PointLocation {
  source: string
  id: string
  /** The name of the replica repository to read from. Defaults to the source's own repository. */
  repository?: string
  /** True if the user named the repository, which disables the fallback. */
  isFixed: boolean
}

/**
 * Selects a recovery point and its repository. Only the database host can tell which of several pgBackRest repositories
 * answers, and the proposal for a table restore reads the live database.
 */
export function resolvePoint({ host, isBackedUpSeparately }: ResolvedSource, query: PointQuery) {
  if (isBackedUpSeparately) return dataWorker(host, 'restore').resolvePoint({ ...query, host })
  return (query.tables && query.recoveryPoint === 'latest' ? dataWorker(host, 'restore') : control).resolvePoint(query)
}

/**
 * Throws NOT_FOUND if a request names a recovery point that does not exist. Other failures are left to the selection
 * under the lock.
 */
export async function requireNamedPoint({ source, recoveryPoint, repository }: PointQuery): Promise<void> {
  if (isPointAlias(recoveryPoint)) return
  await control.resolvePoint({ source, recoveryPoint, repository }).catch((error: unknown) => {
    if (isCancellation(error) || rootFailure(error).code === 'NOT_FOUND') throw error
  })
}

/** Reads the catalog of one repository of a source, by default its own. Throws if that fails, and uses no replica. */
export async function probeRepository(source: string, repository?: string): Promise<void> {
  const resolved = await control.resolveSource({ source, repositoryOnly: true })
  await resolvePoint(resolved, {
    source,
    recoveryPoint: 'latest',
    repository: repository ?? resolved.repositories?.[0],
  })
}

interface RepositoryFault {
  problem: string
  /** True if the recovery point could not be read because it is in an archive storage class, such as Glacier. */
  isArchived?: boolean
}

/**
 * Runs `action` against the repository of a recovery point. If that repository is faulty, warns and uses each replica
 * in turn. If no replica works, the outcome of the first attempt is returned or thrown.
 *
 * @param findProblem - Inspects a result of `action`, and describes the repository fault that the result shows, if any.
 * @throws POINT_ARCHIVED if no attempt works and one of the replicas is in an archive storage class.
 */
export async function withReplicaFallback<T>(
  run: Run,
  point: PointLocation,
  action: (repository: string | undefined) => Promise<T>,
  findProblem?: (result: T) => string | undefined,
): Promise<{ result: T; repository?: string }> {
  const { source, id } = point
  const faults: (RepositoryFault & { repository?: string })[] = []
  const warnings: string[] = []
  const firstAttempt = action(point.repository)
  let { repository } = point
  for (let attempt = firstAttempt; !point.isFixed; attempt = action(repository)) {
    const fault = await findRepositoryFault(attempt, findProblem)
    if (!fault) {
      run.warn('replica-used', ...warnings)
      return { result: await attempt, repository }
    }
    faults.push({ ...fault, repository })
    repository = (await control.findNextReplica({ source, id, tried: faults.map((tried) => tried.repository ?? '') }))
      .repository
    if (repository === undefined) break
    warnings.push(`${fault.problem}: the replica of ${id} in ${repository} is used`)
  }
  const archived = faults.slice(1).find(({ isArchived }) => isArchived)?.repository
  if (archived === undefined) return { result: await firstAttempt, repository: point.repository }
  // The suggested commands name the repository, which makes the run retrieve that replica.
  throw workflowFailure(
    'POINT_ARCHIVED',
    `${faults[0]?.problem}; the replica of ${id} in ${archived} is in an archive storage class`,
    {
      object: id,
      next: `retrieve and restore it: holdfast restore ${source} ${id} --repository ${archived}; or retrieve and verify it: holdfast verify ${source} ${id} --repository ${archived} --retrieve`,
    },
  )
}

/**
 * Awaits an operation, and returns a description of its failure if the repository was at fault. Returns undefined on
 * success. Rethrows other errors, because trying a replica would not fix them.
 */
async function findRepositoryFault<T>(
  attempt: Promise<T>,
  findProblem?: (result: T) => string | undefined,
): Promise<RepositoryFault | undefined> {
  try {
    const result = await attempt
    const problem = findProblem?.(result)
    return problem === undefined ? undefined : { problem }
  } catch (error) {
    const { code, reason } = rootFailure(error)
    const isArchived = code === 'POINT_ARCHIVED'
    if (isCancellation(error) || !(isArchived || FALLBACK_ERROR_CODES.includes(code))) throw error
    return { problem: reason, isArchived }
  }
}
