/** Stops dependent applications during a restore in place, and restarts them whether it succeeds or fails. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { ApplicationActivities, DependentLocation, SourceDependents } from '../../activities/restore/applications.ts'
import { rootFailure } from './failure.ts'
import { dataOptions, rollbackOptions } from './activities.ts'
import type { Saga } from './saga.ts'
import type { ProgressReporter } from './run.ts'

/** Stops the applications in order, and registers their restart with the saga. Call the returned `start` after a successful restore. */
export async function stopApplications(
  { applications }: SourceDependents,
  saga: Saga,
  view: ProgressReporter,
): Promise<{ start(): Promise<string[]> }> {
  const stopped: (DependentLocation & { again(on: ApplicationActivities): Promise<void> })[] = []
  for (const dependent of applications) {
    const { name: application, host } = dependent
    const activities = proxyActivities<ApplicationActivities>(dataOptions(host, 'restore'))
    view.step(`stop ${application}`, 'running')
    const state = await activities.inspectApplication.executeWithOptions({ summary: application }, [{ application }])
    const again = (by: ApplicationActivities) => by.startApplication({ application, state })
    saga.undoBy(`start ${application}`, () => again(proxyActivities<ApplicationActivities>(rollbackOptions(host))))
    stopped.unshift({ ...dependent, again })
    await activities.stopApplication.executeWithOptions({ summary: application }, [{ application }])
    view.step(`stop ${application}`, 'done', state.replicas === undefined ? undefined : `${state.replicas} replicas before`)
  }
  return {
    /** Starts the applications in reverse order. Returns failures as warnings, because the restore itself has succeeded. */
    async start() {
      const problems: string[] = []
      for (const { name, host, again } of stopped)
        problems.push(
          ...(await runStepOrWarn(view, `start ${name}`, () =>
            again(proxyActivities<ApplicationActivities>(dataOptions(host, 'restore'))),
          )),
        )
      return problems
    },
  }
}

/** Rebuilds the projections in order. Returns one warning per failure. */
export async function rebuildProjections({ projections }: SourceDependents, view: ProgressReporter): Promise<string[]> {
  const problems: string[] = []
  for (const { name: projection, host } of projections) {
    const { rebuildProjection } = proxyActivities<ApplicationActivities>(dataOptions(host, 'restore'))
    const rebuild = () => rebuildProjection.executeWithOptions({ summary: projection }, [{ projection }])
    problems.push(...(await runStepOrWarn(view, `rebuild ${projection}`, rebuild)))
  }
  return problems
}

/** Runs the named checks in order after a restore in place. Returns one warning per failure. */
export async function runPostRestoreChecks(
  names: readonly string[],
  view: ProgressReporter,
  runCheck: (name: string) => Promise<unknown>,
): Promise<string[]> {
  const problems: string[] = []
  for (const name of names) problems.push(...(await runStepOrWarn(view, name, () => runCheck(name))))
  return problems
}

async function runStepOrWarn(view: ProgressReporter, step: string, act: () => Promise<unknown>): Promise<string[]> {
  view.step(step, 'running')
  try {
    await act()
    view.step(step, 'done')
    return []
  } catch (error) {
    if (isCancellation(error)) throw error
    const { message } = rootFailure(error)
    view.step(step, 'failed', message)
    return [`${step} failed: ${message}`]
  }
}
