/** Offers an activity that a worker has refused to the other workers. See src/contract/activity-effects.ts. */
import { sleep } from '@temporalio/workflow'
import { splitRunContext } from '../../src/contract/run-context.ts'
import { rootFailure } from './failure.ts'
import { addTargets } from './run-context.ts'

/** Temporal dispatches each task to the poll that has waited longest, so this many offers reach several workers. */
const MAX_OFFERS = 12
const PAUSE_MS = 200

/**
 * Runs a guarded activity, and records the targets that a preview returns.
 *
 * @param isShared - True if several workers may poll the task queue of the activity.
 * @throws CONFIG_DIFFERS if no worker accepts the activity.
 */
export async function runGuardedActivity(schedule: () => Promise<unknown> | undefined, isShared: boolean) {
  for (let offers = 1; ; offers += 1) {
    try {
      const { input: result, targets } = splitRunContext(await schedule())
      addTargets(targets)
      return result
    } catch (error) {
      const { code, details } = rootFailure(error)
      if (code !== 'CONFIG_DIFFERS' || !details.canReschedule || !isShared || offers === MAX_OFFERS) throw error
    }
    await sleep(PAUSE_MS)
  }
}
