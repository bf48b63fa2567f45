/** Stops dependent applications during a restore in place, and restarts them whether it succeeds or fails. */
import type { SourceDependents } from '../../activities/restore/applications.ts'
import { dataWorker, rollbackWorker } from './activities.ts'
import { tolerate } from './failure.ts'
import type { Run } from './run.ts'

/**
 * Stops the applications in order, and registers their restart as a rollback action.
 *
 * @returns The function to call after the commit. It starts the applications in reverse order and rebuilds the projections.
 */
export async function stopApplications(run: Run, { applications, projections }: SourceDependents): Promise<() => Promise<void>> {
  const restarts: (() => Promise<void>)[] = []
  for (const { name: application, host } of applications) {
    const worker = dataWorker(host, 'restore')
    const stop = async () => {
      const state = await worker.inspectApplication({ application }, application)
      run.onRollback(`start ${application}`, () => rollbackWorker(host).startApplication({ application, state }))
      restarts.unshift(() => runStepAfterCommit(run, `start ${application}`, () => worker.startApplication({ application, state })))
      await worker.stopApplication({ application }, application)
      return state.replicas === undefined ? undefined : `${state.replicas} replicas before`
    }
    await run.step(`stop ${application}`, stop, { describe: (detail) => detail })
  }
  return async () => {
    for (const restart of restarts) await restart()
    for (const { name: projection, host } of projections)
      await runStepAfterCommit(run, `rebuild ${projection}`, () =>
        dataWorker(host, 'restore').rebuildProjection({ projection }, projection),
      )
  }
}

/** Runs a step whose failure is only a warning, because the restore itself has succeeded. */
export async function runStepAfterCommit(run: Run, name: string, action: () => Promise<unknown>): Promise<void> {
  await run.step(name, action).catch(tolerate(({ message }) => run.warn(`${name} failed: ${message}`)))
}
