/** The workflow that moves the primary of a failover group to the standby site. */
import { checkReplicas } from './failover-steps/check-replicas.ts'
import { createPhaseTimer } from './failover-steps/measure-switch.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { awaitApprovedPlan, buildReadyPlan } from './failover-steps/probe-and-plan.ts'
import { protectNewPrimary } from './failover-steps/protect-primary.ts'
import { openOldSite } from './failover-steps/rejoin.ts'
import { startReadinessCheck } from './failover-steps/start-readiness-check.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { withSwitchLocks } from './failover-steps/switch-locks.ts'
import { switchOver } from './failover-steps/switch-over.ts'
import { control } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { workflowFailure } from './lib/failure.ts'

/**
 * Fences the primary, promotes the standby and redirects clients. A new primary without a standby is then backed up.
 * The outcome is degraded if a step was skipped, or if operators accepted missing WAL or had to confirm the fence
 * manually.
 *
 * @throws NOT_READY or LAG_TOO_LARGE if the plan is refused, if the primary has moved since the run started, or if `to`
 *   is not the standby.
 * @throws BUSY if the lock of the group cannot be taken.
 */
export const failover = defineWorkflow('failover', {
  kind: ({ mode }) => mode,
  onEnd: startReadinessCheck,
  async execute({ group, mode, to, acceptLoss, skipSteps, failedAt, requestedBy, reason, scenario }, run) {
    const operator = createOperatorControl(run)
    const steps = createStepRunner(run, operator)
    const clock = createPhaseTimer(run, failedAt)
    const { sources, sites, objectives, from } = await control.describeGroup({ group, scenario, locatesPrimary: true })
    if (to !== undefined && !Object.hasOwn(sites, to))
      throw workflowFailure('INPUT_INVALID', `Cannot fail over ${group}: it has no site "${to}"`, {
        object: to,
        next: `use one of ${Object.keys(sites).join(', ')}`,
      })
    const request = { group, sites, from, to, mode, acceptLoss, skipSteps, requestedBy, reason }

    const buildPlan = () => {
      run.phase('readiness')
      return buildReadyPlan(request)
    }
    const { job, result } = await withSwitchLocks(
      run,
      { type: 'failover', group, sources },
      buildPlan,
      async (firstPlan) => {
        clock.mark('detect')
        run.phase('approval')
        const plan = await awaitApprovedPlan(run, operator, request, firstPlan)
        clock.mark('approval')
        if (mode === 'unplanned') clock.startUnplannedOutage([firstPlan, plan])
        for (const name of skipSteps ?? []) steps.waive(['named', name], `left out at the request of ${requestedBy}`)
        const job = { ...request, run, operator, steps, plan, objectives }
        return { job, result: await switchOver(job, clock) }
      },
    )

    const checkingReplicas = checkReplicas(job, result.promote)
    await openOldSite(job, result.dnsCacheExpiresAt)
    const protection = await protectNewPrimary(job)
    const replicas = await checkingReplicas
    run.phase('ended')
    run.degradeIf(!result.fenceVerified)
    return {
      ...result,
      replicas,
      protection,
      approvals: run.view.plan?.approvals ?? [],
      guaranteesLost: steps.guaranteesLost,
    }
  },
})
