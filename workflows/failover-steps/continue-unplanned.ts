/** Turns a parked planned switch into an unplanned failover, after a new approval. */
import type { Continuation } from '../../src/contract/updates-and-signals.ts'
import { workflowFailure } from '../lib/failure.ts'
import { awaitApprovedPlan, buildReadyPlan } from './probe-and-plan.ts'
import type { SwitchJob } from './step-runner.ts'

/**
 * Plans the rest of the switch as an unplanned failover, waits for its approval, and then changes `job`.
 *
 * @throws NOT_READY, LAG_TOO_LARGE or REJECTED. `job` is then unchanged.
 */
export async function continueUnplanned(
  job: SwitchJob,
  { actor: requestedBy, reason, acceptLoss = false }: Continuation,
): Promise<void> {
  const { run, operator, plan } = job
  const { group, from, to, epoch } = plan
  if (run.view.isIrreversible) {
    const text = [`do not wait for ${from}`, `lift synchronous replication on ${to} until a standby streams`]
    const loss = [
      `Nothing so far: ${to} is promoted, and has all writes of ${from}. No standby confirms its later commits.`,
    ]
    const preview = { action: `Finish the switch of ${group} to ${to} without ${from}`, loss, details: text }
    await operator.awaitApproval(
      { ...plan, hash: `${plan.hash}u`, text },
      { requestedBy, reason, preview, refresh: async () => preview },
    )
    job.isOldHostLost = true
  } else {
    const request = { ...job, mode: 'unplanned', acceptLoss, requestedBy, reason } as const
    const fresh = await awaitApprovedPlan(run, operator, request, await buildReadyPlan(request))
    if (fresh.to !== to) throw workflowFailure('NOT_READY', `${to} is no longer the standby`)
    // The old primary may already be fenced with this epoch, which a plan cannot read from an unreachable host.
    Object.assign(job, { plan: { ...fresh, epoch }, acceptLoss, isOldHostLost: !fresh.fromReachable })
  }
  job.mode = 'unplanned'
  if (run.trace.kind === 'planned') run.trace.kind = job.mode
}
