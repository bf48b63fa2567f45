/** Stops dependent applications during a restore in place, and restarts them whether it succeeds or fails. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { ApplicationActivities, Around, Surroundings } from '../../activities/applications.ts'
import { rootFailure } from './failure.ts'
import { dataOn, undoOn } from './options.ts'
import type { Saga } from './saga.ts'
import type { View } from './view.ts'

/** Stops the applications in order, and registers their restart with the saga. Call the returned `start` after a successful restore. */
export async function stopApplications({ applications }: Surroundings, saga: Saga, view: View): Promise<{ start(): Promise<string[]> }> {
  const stopped: (Around & { again(on: ApplicationActivities): Promise<void> })[] = []
  for (const one of applications) {
    const { name: application, host } = one
    const on = proxyActivities<ApplicationActivities>(dataOn(host, 'restore'))
    view.step(`stop ${application}`, 'running')
    const state = await on.inspectApplication.executeWithOptions({ summary: application }, [{ application }])
    const again = (by: ApplicationActivities) => by.startApplication({ application, state })
    saga.undoBy(`start ${application}`, () => again(proxyActivities<ApplicationActivities>(undoOn(host))))
    stopped.unshift({ ...one, again })
    await on.stopApplication.executeWithOptions({ summary: application }, [{ application }])
    view.step(`stop ${application}`, 'done', state.replicas === undefined ? undefined : `${state.replicas} replicas before`)
  }
  return {
    /** Starts the applications in reverse order. Returns failures as warnings, because the restore itself has succeeded. */
    async start() {
      const problems: string[] = []
      for (const { name, host, again } of stopped)
        problems.push(...(await told(view, `start ${name}`, () => again(proxyActivities<ApplicationActivities>(dataOn(host, 'restore'))))))
      return problems
    },
  }
}

/** Rebuilds the projections in order. Returns one warning per failure. */
export async function rebuildProjections({ projections }: Surroundings, view: View): Promise<string[]> {
  const problems: string[] = []
  for (const { name: projection, host } of projections) {
    const { rebuildProjection } = proxyActivities<ApplicationActivities>(dataOn(host, 'restore'))
    const rebuild = () => rebuildProjection.executeWithOptions({ summary: projection }, [{ projection }])
    problems.push(...(await told(view, `rebuild ${projection}`, rebuild)))
  }
  return problems
}

/** Runs the named checks in order after a restore in place. Returns one warning per failure. */
export async function askAfterwards(names: readonly string[], view: View, ask: (name: string) => Promise<unknown>): Promise<string[]> {
  const problems: string[] = []
  for (const name of names) problems.push(...(await told(view, name, () => ask(name))))
  return problems
}

async function told(view: View, step: string, act: () => Promise<unknown>): Promise<string[]> {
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
