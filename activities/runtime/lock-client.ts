/** Activities that give workflows access to resource locks through the Temporal client. */
import type { Client } from '@temporalio/client'
import { type ApplicationHolds, holdsQuery, NO_HOLDS } from '../../src/contract/application-holds.ts'
import { acquireSignal, lockQuery, type LockRequest, type LockView } from '../../src/contract/updates-and-signals.ts'
import { CONTROL_QUEUE } from '../../src/contract/queues-and-roles.ts'
import { adviseOnRun, isRunOpen } from '../../src/temporal/runs/control.ts'

/**
 * Timeout of the query that asks which run holds a lock. After a timeout, the requesting run waits for the lock without
 * showing the holder.
 */
const QUERY_TIMEOUT_MS = 10_000

/** Creates the activities that request a lock and check whether its holder is still running. */
export function createLockActivities({ client }: { client: Client }) {
  return {
    /**
     * Requests the lock, and starts the lock workflow if necessary. The answer arrives as a signal.
     *
     * @returns `behind`, a description of the run that holds the lock, for the progress display.
     */
    async acquireLock({ resource, ...request }: LockRequest & { resource: string }): Promise<{ behind?: string }> {
      const lock = await client.workflow.signalWithStart('resourceLock', {
        workflowId: `lock/${resource}`,
        taskQueue: CONTROL_QUEUE,
        signal: acquireSignal,
        signalArgs: [request],
        args: [{ resource, waiting: [] }],
        staticSummary: `lock of ${resource}`,
      })
      // A failover preempts the holder within seconds, and must not be delayed by a query.
      if (!request.wait || request.operation === 'failover') return {}
      const { holder } = await client.connection
        .withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => lock.query(lockQuery))
        .catch((): Partial<LockView> => ({}))
      return holder && holder.workflowId !== request.workflowId
        ? { behind: `${holder.description} (${holder.workflowId})` }
        : {}
    },
    /** Returns the holds on an application, without the holds of runs that have ended. */
    async readApplicationHolds({ application }: { application: string }): Promise<ApplicationHolds> {
      const lockId = `lock/application/${application}`
      if (!(await isRunOpen(client, lockId))) return NO_HOLDS
      const holds = await client.workflow.getHandle(lockId).query(holdsQuery)
      const isOpen = await Promise.all(holds.runs.map(({ workflowId, runId }) => isRunOpen(client, workflowId, runId)))
      return { ...holds, runs: holds.runs.filter((_, index) => isOpen[index]) }
    },
    adviseOnRun: ({ workflowId }: { workflowId: string }) => adviseOnRun(client, workflowId),
    isRunOpen: ({ workflowId, runId }: { workflowId: string; runId: string }) => isRunOpen(client, workflowId, runId),
  }
}
/** The activities that request a lock and check its holder. */
export type LockActivities = ReturnType<typeof createLockActivities>
