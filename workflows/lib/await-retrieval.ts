/**
 * Waits for recovery points to be retrieved from an archive storage class. This takes hours, so no lock is held during
 * the wait.
 */
import { isCancellation, sleep } from '@temporalio/workflow'
import type { RetrievalStatus } from '../../activities/restore/retrieve-archived.ts'
import { dataWorker } from './activity-options.ts'
import { rootFailure, workflowFailure } from './failure.ts'
import { type LockOptions, withLocks } from './with-locks.ts'
import type { Run } from './run-state.ts'

const { retrievePoint } = dataWorker(undefined)

/** A recovery point in an archive storage class. */
export interface ArchivedPoint {
  source: string
  id: string
  repository?: string
  /** The archive storage class that holds the recovery point, such as `GLACIER`. */
  archived: string
}

/**
 * An internal error that reports an archived recovery point. `withLocksAndRetrieval` catches the error, releases its
 * locks, retrieves the recovery point and repeats the operation.
 */
class RetrievalNeededError extends Error {
  readonly point: ArchivedPoint
  constructor(point: ArchivedPoint) {
    super(`${point.id} is in ${point.archived}`)
    this.point = point
  }
}

/**
 * Timeout of a retrieval from an archive storage class. The slowest retrieval tier may take 48 hours, and the timeout
 * allows twice that.
 */
const RETRIEVAL_TIMEOUT_MS = 96 * 3600 * 1000

/**
 * Checks that a recovery point is readable now, without first being retrieved from cold storage such as Glacier.
 *
 * @throws RetrievalNeededError if a retrieval is needed and `canRetrieve` is true. `withLocksAndRetrieval` handles this
 *   error.
 * @throws POINT_ARCHIVED if a retrieval is needed and `canRetrieve` is false.
 */
export async function requireReadable(
  { source, id, repository, archived }: Partial<ArchivedPoint> & { source: string; id: string },
  canRetrieve = true,
): Promise<void> {
  if (archived === undefined) return
  const { remaining, tier } = await retrievePoint({ source, id, repository, request: false }, `${id} in ${archived}`)
  if (remaining === 0) return
  if (canRetrieve) throw new RetrievalNeededError({ source, id, repository, archived })
  const option = repository === undefined ? '' : ` --repository ${repository}`
  throw workflowFailure(
    'POINT_ARCHIVED',
    `Cannot read ${id}: ${remaining} of its objects are in ${archived}, an archive storage class`,
    {
      object: id,
      next: `retrieve it, which takes hours and costs money (tier ${tier}): holdfast verify ${source} ${id}${option} --retrieve; or choose a recovery point that is not archived`,
    },
  )
}

/**
 * Runs `body` while holding the locks, and retries `body` if it needs a recovery point from cold storage such as
 * Glacier. `body` reports that need by calling `requireReadable`.
 *
 * The locks are released while the recovery point is retrieved. The retry receives the ID of the retrieved recovery
 * point.
 */
export const withLocksAndRetrieval = <T>(
  run: Run,
  lock: LockOptions,
  body: (retrievedId?: string) => Promise<T>,
): Promise<T> => withRetrieval(run, (retrievedId) => withLocks(run, lock, () => body(retrievedId)))

/** Like {@link withLocksAndRetrieval}, without locks. */
export async function withRetrieval<T>(run: Run, body: (retrievedId?: string) => Promise<T>): Promise<T> {
  let archived: ArchivedPoint | undefined
  while (true) {
    try {
      return await body(archived?.id)
    } catch (error) {
      if (!(error instanceof RetrievalNeededError)) throw error
      archived = error.point
    }
    await retrievePoints(run, [archived])
  }
}

/**
 * Requests the retrieval of all recovery points and waits until they are readable. Existing requests are not repeated.
 *
 * @throws STORE_UNREACHABLE after 96 hours.
 */
export async function retrievePoints(run: Run, points: readonly ArchivedPoint[]): Promise<void> {
  const { phase } = run.view
  const deadline = Date.now() + RETRIEVAL_TIMEOUT_MS
  run.phase('waiting for the archive')
  const pending: { point: ArchivedPoint; status?: RetrievalStatus }[] = []
  for (const point of points) {
    const status = await pollRetrieval(point)
    if (status?.remaining !== 0) pending.push({ point, status })
  }
  // Polls only the first unreadable recovery point, because all were requested together and each poll adds history
  // events.
  for (const [index, { point, status: requested }] of pending.entries()) {
    const more = index + 1 < pending.length ? `, and ${pending.length - index - 1} more recovery points` : ''
    let status = index === 0 ? requested : ((await pollRetrieval(point)) ?? requested)
    while (status?.remaining !== 0) {
      const seconds = status?.pollSeconds ?? 60
      const state = describeRetrieval(point, status)
      run.setStep('retrieve', 'running', `${point.id}: ${state}${more}; next check in ${seconds} s`)
      if (Date.now() > deadline) {
        const message = `Cannot read ${point.id}: it was not retrieved from the archive within 96 hours: ${state}`
        throw workflowFailure('STORE_UNREACHABLE', message, { object: point.id })
      }
      await sleep(seconds * 1000)
      status = (await pollRetrieval(point)) ?? status
    }
  }
  run.setStep(
    'retrieve',
    'done',
    points.length === 1 ? `${points[0]?.id} can be read` : `${points.length} recovery points can be read`,
  )
  run.phase(phase)
}

function describeRetrieval(point: ArchivedPoint, status: RetrievalStatus | undefined): string {
  if (!status) return 'no answer yet'
  return `${status.archived - status.remaining} of ${status.archived} objects are retrieved from ${point.archived} (${status.tier})`
}

/**
 * Requests the retrieval of one recovery point from cold storage, and returns the progress. Returns undefined if the
 * store is unreachable, so that the caller can poll again.
 */
async function pollRetrieval({ source, id, repository }: ArchivedPoint): Promise<RetrievalStatus | undefined> {
  try {
    return await retrievePoint({ source, id, repository, request: true }, `retrieve ${id}`)
  } catch (error) {
    const { code } = rootFailure(error)
    // Stop waiting for a deleted recovery point. The next step reports that it is missing.
    if (code === 'NOT_FOUND') return { archived: 0, remaining: 0, tier: '', pollSeconds: 0 }
    if (isCancellation(error) || code !== 'STORE_UNREACHABLE') throw error
    return undefined
  }
}
