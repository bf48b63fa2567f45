/** Reports whether the replicas of the promoted standby follow it again. */
import { CancellationScope } from '@temporalio/workflow'
import { describeReplicas, type PromoteSummary, type ReplicaStatus } from '../../src/contract/failover.ts'
import { siteWorker } from '../lib/activity-options.ts'
import { rootFailure } from '../lib/failure.ts'
import type { SwitchJob } from './step-runner.ts'

/**
 * Waits up to a minute for the replicas, and degrades the run unless all of them follow. Never throws, and never parks
 * the run. Call it without holding locks, and beside the remaining steps, so that nothing waits for a broken replica.
 *
 * @returns Undefined if the standby had no replicas.
 */
export async function checkReplicas(
  { run, steps, plan: { group, to, toHost, replicas } }: SwitchJob,
  { timeline, forkLsn }: PromoteSummary,
): Promise<ReplicaStatus[] | undefined> {
  if (!replicas?.length) return undefined
  const awaitReplicas = () => siteWorker(toHost).awaitReplicas({ group, site: to, timeline, forkLsn, replicas }, to)
  const describe = (statuses: ReplicaStatus[]) => describeReplicas(to, statuses)
  const statuses = await CancellationScope.nonCancellable(() =>
    run.step(['awaitReplicas', to], awaitReplicas, { describe }),
  ).catch((error: unknown) =>
    replicas.map((replica): ReplicaStatus => ({ ...replica, state: 'unknown', reason: rootFailure(error).reason })),
  )
  if (statuses.some(({ state }) => state !== 'following'))
    steps.waive(['awaitReplicas', to], `${describe(statuses)}. To check again: holdfast standby check ${group}`)
  return statuses
}
