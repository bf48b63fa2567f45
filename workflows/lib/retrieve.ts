/** Waits for recovery points to be retrieved from an archive storage class. This takes hours, so no lock is held during the wait. */
import { isCancellation, proxyActivities, sleep } from '@temporalio/workflow'
import type { VerifyActivities } from '../../activities/verify/verify.ts'
import type { RetrievalStatus } from '../../activities/restore/retrieve.ts'
import { workflowFailure, rootFailure } from './failure.ts'
import { DATA_OPTIONS } from './activities.ts'
import type { ProgressReporter } from './run.ts'

const { retrievePoint } = proxyActivities<VerifyActivities>(DATA_OPTIONS)

/** A recovery point in an archive storage class. */
export interface ArchivedPoint {
  source: string
  id: string
  repository?: string
  /** The storage class. */
  archived: string
}

/** Unwinds the code that holds the locks, so that `withRetrieval` can wait and then run it again. */
class RetrievalNeededError extends Error {
  readonly point: ArchivedPoint
  constructor(point: ArchivedPoint) {
    super(`${point.id} is in ${point.archived}`)
    this.point = point
  }
}

/** Twice the 48 hours that the slowest retrieval tier of the coldest storage class may take. */
const RETRIEVAL_TIMEOUT_MS = 96 * 3600 * 1000

/**
 * Checks that a recovery point is readable. If it is not and `canRetrieve` is true, throws an internal error that `withRetrieval` handles.
 *
 * @throws POINT_ARCHIVED if it is not readable and `canRetrieve` is false.
 */
export async function requireReadable(point: ArchivedPoint, canRetrieve: boolean): Promise<void> {
  const { source, id, repository, archived } = point
  const place = { source, id, ...(repository !== undefined && { repository }) }
  const { left, tier } = await retrievePoint.executeWithOptions({ summary: `${id} in ${archived}` }, [{ ...place, ask: false }])
  if (left === 0) return
  if (canRetrieve) throw new RetrievalNeededError(point)
  const where = repository === undefined ? '' : ` --repository ${repository}`
  throw workflowFailure('POINT_ARCHIVED', `Cannot read ${id}: ${left} of its objects are in ${archived}, an archive storage class`, {
    object: id,
    next: `retrieve it, which takes hours and costs money (tier ${tier}): holdfast verify ${source} ${id}${where} --retrieve; or choose a recovery point that is not archived`,
  })
}

/**
 * Runs `body`. If `requireReadable` finds an archived recovery point, retrieves it and runs `body` again with that recovery point as
 * `pinned`.
 */
export async function withRetrieval<T>(view: ProgressReporter, body: (pinned?: ArchivedPoint) => Promise<T>): Promise<T> {
  for (let pinned: ArchivedPoint | undefined; ; ) {
    try {
      return await body(pinned)
    } catch (error) {
      if (!(error instanceof RetrievalNeededError)) throw error
      pinned = error.point
    }
    await retrievePoints(view, [pinned])
  }
}

/**
 * Requests the retrieval of all recovery points and waits until they are readable. Existing requests are not repeated.
 *
 * @throws STORE_UNREACHABLE after 96 hours.
 */
export async function retrievePoints(view: ProgressReporter, points: readonly ArchivedPoint[]): Promise<void> {
  const { phase } = view.state
  const until = Date.now() + RETRIEVAL_TIMEOUT_MS
  view.phase('waiting for the archive')
  const waiting: { point: ArchivedPoint; last: RetrievalStatus | undefined }[] = []
  for (const point of points) {
    const last = await pollRetrieval(point)
    if (last?.left !== 0) waiting.push({ point, last })
  }
  for (let [first] = waiting; first; [first] = waiting) {
    const { every, state } = describeRetrieval(first)
    const more = waiting.length > 1 ? `, and ${waiting.length - 1} more recovery points` : ''
    view.step('retrieve', 'running', `${first.point.id}: ${state}${more}; next check in ${every} s`)
    if (Date.now() > until)
      throw workflowFailure(
        'STORE_UNREACHABLE',
        `Cannot read ${first.point.id}: it was not retrieved from the archive within 96 hours: ${state}`,
        {
          object: first.point.id,
        },
      )
    await sleep(every * 1000)
    await dequeueReadable(waiting)
  }
  view.step('retrieve', 'done', points.length === 1 ? `${points[0]?.id} can be read` : `${points.length} recovery points can be read`)
  view.phase(phase)
}

function describeRetrieval({ point: { archived }, last }: { point: ArchivedPoint; last: RetrievalStatus | undefined }): {
  every: number
  state: string
} {
  if (!last) return { every: 60, state: 'no answer yet' }
  const { archived: objects, left, tier, lookSeconds } = last
  return { every: lookSeconds, state: `${objects - left} of ${objects} objects are retrieved from ${archived} (${tier})` }
}

/**
 * Removes readable recovery points from the front of the queue. Stops at the first unreadable one, because all were requested together and
 * each poll adds history events.
 */
async function dequeueReadable(waiting: { point: ArchivedPoint; last: RetrievalStatus | undefined }[]): Promise<void> {
  for (let [first] = waiting; first; [first] = waiting) {
    const now = await pollRetrieval(first.point)
    first.last = now ?? first.last
    if (now?.left !== 0) return
    waiting.shift()
  }
}

/**
 * Requests and polls one retrieval. Returns undefined if the store is unreachable, so that an outage does not end a long wait. A deleted
 * recovery point counts as done; the next step reports it.
 */
async function pollRetrieval({ archived: _, ...place }: ArchivedPoint): Promise<RetrievalStatus | undefined> {
  try {
    return await retrievePoint.executeWithOptions({ summary: `retrieve ${place.id}` }, [{ ...place, ask: true }])
  } catch (error) {
    const { code } = rootFailure(error)
    if (code === 'NOT_FOUND') return { archived: 0, left: 0, tier: '', lookSeconds: 0 }
    if (isCancellation(error) || code !== 'STORE_UNREACHABLE') throw error
    return undefined
  }
}
