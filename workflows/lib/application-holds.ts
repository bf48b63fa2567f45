/**
 * Keeps an application stopped for as long as any run needs that. The workflow `lock/application/NAME` stores the
 * holds. A run takes that lock only to add or remove its hold, so restores that share an application still run
 * concurrently.
 */
import { getExternalWorkflowHandle, workflowInfo } from '@temporalio/workflow'
import {
  type ApplicationHolds,
  type ApplicationState,
  type FollowUp,
  updateHoldsSignal,
} from '../../src/contract/application-holds.ts'
import { control, controlWith, type DataWorker } from './activity-options.ts'
import { tolerate } from './failure.ts'
import { isSameRun } from './lock-state.ts'
import type { Run } from './run-state.ts'
import { withLocks } from './with-locks.ts'

const updateHolds = (application: string, change: Partial<ApplicationHolds>) =>
  getExternalWorkflowHandle(`lock/application/${application}`).signal(updateHoldsSignal, change)

/**
 * Creates this run's hold on an application.
 *
 * @param subject - The failover group that the run restores, or else the source.
 */
export function createApplicationHold(run: Run, application: string, subject?: string) {
  const { workflowId, runId } = workflowInfo()
  const own = { workflowId, runId, subject }
  const lock = {
    resources: [`application/${application}`],
    operation: 'restore' as const,
    wait: true,
    description: `restart of ${application}`,
  }
  const read = () => control.readApplicationHolds({ application }, application)
  let state: ApplicationState | undefined
  return {
    /**
     * Adds the hold. Pass `worker` if the application is about to be stopped. Returns its state from before the first
     * stop.
     */
    acquire: (worker?: DataWorker) =>
      withLocks(run, lock, async () => {
        // The data that a terminated run has left is outdated.
        const { runs, ...stored } = await read()
        const shared = runs.length > 0 ? stored : { state: null, followUps: [] }
        state = shared.state ?? (await worker?.inspectApplication({ application }, application))
        await updateHolds(application, {
          runs: [...runs, own],
          followUps: shared.followUps,
          ...(!shared.state && { state: state ?? null }),
        })
        return state
      }),

    /**
     * Removes the hold, and starts the application if no other hold remains. Idempotent.
     *
     * @param followUps - The work that this run has to do after the start. It is moved to the remaining holders. If
     *   none remains, the work that other runs have left is added.
     * @returns The workflow ID of a run that still needs the application stopped, if any.
     */
    release: (worker: DataWorker, followUps: FollowUp[]) =>
      withLocks(run, lock, async () => {
        const stored = await read()
        const runs = stored.runs.filter((other) => !isSameRun(other, own))
        if (runs[0]) {
          await updateHolds(application, { runs, followUps: [...stored.followUps, ...followUps.splice(0)] })
          state = undefined
          return runs[0].workflowId
        }

        // The state is read again after the hold is gone, because a switch changes it without the lock.
        await updateHolds(application, { runs, followUps: [] })
        if (stored.runs.length > 0) {
          followUps.unshift(...stored.followUps)
          state = (await read()).state ?? state
        }
        if (state) await worker.startApplication({ application, state })
        state = undefined
        return undefined
      }),
  }
}

/**
 * Tells the restores that have stopped an application in which state a switch wants it. Takes no lock, and treats
 * unreadable holds as absent, because a failover must not wait.
 *
 * @param group - The failover group or source that is switched. Its own restores do not delay a start, because their
 *   data is abandoned.
 * @returns `holder`, the workflow ID of a run that will apply the state, and `previous`, the state that it would have
 *   applied.
 */
export async function requestApplicationState(application: string, group: string, wanted: ApplicationState) {
  const read = () => controlWith({ scheduleToCloseTimeout: '3s' }).readApplicationHolds({ application }, application)
  const request = async () => {
    const { runs, state: previous } = await read()
    if (runs.length === 0 || !previous) return undefined
    const replicas = wanted.running ? Math.max(wanted.replicas ?? 0, previous.replicas ?? 0) : 0
    await updateHolds(application, { state: { ...wanted, replicas } })

    // Only a hold that still exists after the update is sure to see it.
    return { previous, holder: (await read()).runs.find(({ subject }) => subject !== group)?.workflowId }
  }
  return request().catch(tolerate(() => undefined))
}
