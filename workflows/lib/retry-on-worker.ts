/** Starts a sequence of steps again if the data worker that has its files is lost. */
import { isDataWorker } from '../../src/contract/queues-and-roles.ts'
import { rootFailure } from './failure.ts'
import type { Run } from './run-state.ts'

const MAX_RESTARTS = 3

/** Where a sequence of steps runs. */
export interface Placement {
  /** The source's host. If the source has none, the sequence sets it to the data worker that ran its first step. */
  host: string | undefined
  /** How often the sequence has been started again. */
  restarts: number
}

/** Returns true if a step failed because its data worker did not start it. */
export function isWorkerLost(error: unknown): boolean {
  const { code, details } = rootFailure(error)
  return code === 'WORKER_UNREACHABLE' && isDataWorker(String(details.object))
}

/**
 * Runs `steps`. If their data worker is lost, runs the rollback actions that they registered, and then the steps again,
 * on any data worker. The lost worker removes its own files when it returns.
 */
export async function withWorkerFallback<T>(
  run: Run,
  host: string | undefined,
  steps: (placement: Placement) => Promise<T>,
): Promise<T> {
  const firstRollback = run.rollbackCount
  for (let restarts = 0; ; restarts += 1) {
    const placement = { host, restarts }
    try {
      return await steps(placement)
    } catch (error) {
      if (!isWorkerLost(error) || restarts === MAX_RESTARTS) throw error
      placement.host = host
      run.view.isIrreversible = false
      run.notes.push(
        `${rootFailure(error).reason}, so its work was started again. It removes its temporary files when it returns`,
      )
      for (const { name, message } of await run.rollBack(firstRollback))
        run.warn('step-failed', `${name} failed: ${message}`)
    }
  }
}
