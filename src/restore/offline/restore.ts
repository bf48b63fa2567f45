/** Runs a restore in this process, for `restore --offline` and `recover`. It needs only a repository and keys. */
import type { PitrTarget } from '../../contract/inputs.ts'
import { runRestoreSequence } from '../../contract/restore-sequence.ts'
import { FALLBACK_ERROR_CODES, HoldfastError, amendError, errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { isPointAlias } from '../../core/points/selection-rules.ts'
import { type Warning, toWarnings } from '../../core/warnings.ts'
import { tryRepositories } from '../../repository/try-repositories.ts'
import { type PointCriteria, type ResolvedPoint, chooseRecoveryPoint, listChoiceWarnings } from '../choose-point.ts'
import { type SourceRepositories, createPointLister } from '../source-repositories.ts'
import type { DestinationSteps, OpenedPoint } from './destinations.ts'
import type { OfflineRepositories } from './repositories.ts'

const CHECK_ADDRESS_HINT = 'check the address: the repository must have a folder holdfast/v1/'
/** The number of IDs to suggest if the requested recovery point does not exist. */
const MAX_SUGGESTED_IDS = 5

/**
 * Calls `chooseRecoveryPoint` for an offline restore, which can replay only the WAL in pgBackRest, and always does. For
 * other backups, a time selects the last one before it. The errors give advice that needs no configuration.
 *
 * @returns The choice, and in `target` the position at which the replay stops.
 * @throws INPUT_INVALID if the target needs other WAL.
 * @throws SIGNATURE_INVALID if the trusted keys signed no recovery point of the source.
 */
export async function chooseOfflinePoint(
  repositories: SourceRepositories,
  { recoveryPoint = 'latest', target }: Pick<PointCriteria, 'recoveryPoint' | 'target'>,
): Promise<ResolvedPoint & { target?: PitrTarget }> {
  const { source, own } = repositories
  const lister = createPointLister(repositories)
  const { found: points = [] } = await tryRepositories(lister.names, async (name) => {
    const { points } = await lister.scan(name)
    return points.length > 0 ? points : undefined
  })
  const replaysWal = points.some(({ label }) => label)
  if (target && target.time === undefined && points.length > 0 && !replaysWal)
    throw errors.inputInvalid(
      `Cannot recover ${source} to a point in time with --offline: it was not backed up with pgBackRest`,
      {
        object: source,
        next: 'leave the target out, and follow the commands that the restore prints',
      },
    )

  try {
    if (!target || !replaysWal)
      return await chooseRecoveryPoint(repositories, { recoveryPoint, replaysWal, notAfter: target?.time })
    const choice = await chooseRecoveryPoint(repositories, { target })
    return { ...choice, target: { ...target, timeline: choice.timeline } }
  } catch (error) {
    // A key that can read the recovery point may be unable to list the repository.
    if (hasErrorCode(error, 'STORE_DENIED') && !isPointAlias(recoveryPoint))
      return {
        id: recoveryPoint,
        warnings: toWarnings('not-checked', `the state of ${recoveryPoint} is unknown: ${error.message}`),
      }
    if (!hasErrorCode(error, 'NOT_FOUND') || error.object !== recoveryPoint) throw error

    const ids = points.slice(-MAX_SUGGESTED_IDS).map(({ id }) => id)
    if (ids.length > 0)
      throw amendError(error, { next: `name one of these, the newest first: ${ids.reverse().join(', ')}` })
    const [problem] = (await lister.scan(own)).problems
    if (!problem)
      throw errors.notFound(`${own} has no recovery point of ${source}`, { object: source, next: CHECK_ADDRESS_HINT })
    throw errors.signatureInvalid(
      `${own} has no recovery point of ${source} that these keys signed: ${problem.message}`,
      {
        object: problem.key,
        next: 'give every public key with --public-key id=base64, as in signing.publicKeys',
      },
    )
  }
}

/**
 * Calls `restore` with the chosen recovery point. If its repository fails, uses each other repository that has a copy.
 *
 * @returns The result of `restore` and its repository. The warnings include the warnings of `choice`.
 * @throws The error of the first attempt, if all fail.
 */
export async function restoreFromAnyCopy<Result extends { warnings: Warning[] }>(
  repositories: OfflineRepositories,
  choice: ResolvedPoint,
  context: DriverContext,
  restore: (point: OpenedPoint) => Promise<Result>,
): Promise<Result & { repository: string }> {
  const { id, repository: first = repositories.own } = choice
  const { found, failures } = await tryRepositories(
    [...new Set([first, ...repositories.names])],
    async (repository) => ({
      ...(await restore({ ...(await repositories.openPoint(repository, id, context.signal)), context })),
      repository,
    }),
    ({ code }) => FALLBACK_ERROR_CODES.includes(code),
  )
  if (!found) throw failures[0]?.error
  const fallbacks = failures.map(
    ({ repository, error }) => `${repository}: ${error.message}; the replica in ${found.repository} is used`,
  )
  return {
    ...found,
    warnings: [...listChoiceWarnings(choice), ...toWarnings('replica-used', ...fallbacks), ...found.warnings],
  }
}

/**
 * Runs the restore sequence in this process. A failed restore is rolled back.
 *
 * @returns The written files, notes, warnings, and in `next` the commands to run, in order.
 * @throws INTEGRITY if an artifact is missing or damaged.
 */
export async function restoreDirectly(point: OpenedPoint, steps: DestinationSteps) {
  const { staged, committed = {} } = await runRestoreSequence(steps.destination, {
    ...steps,
    select: async () => point,
    withRollback,
  })
  const { files = [], notes = [], next = committed.notes ?? [], warnings = [] } = staged
  return { files, notes, next, warnings: [...warnings, ...(committed.warnings ?? [])] }
}

/** Runs `undo` if `body` fails. If that fails too, the error says so, because staged data may remain. */
async function withRollback<T>(undo: () => Promise<unknown>, body: () => Promise<T>): Promise<T> {
  try {
    return await body()
  } catch (error) {
    await undo().catch((cause: unknown) => {
      if (error instanceof HoldfastError)
        throw amendError(error, { message: `${error.message}. Rollback failed: ${messageOf(cause)}` })
    })
    throw error
  }
}
