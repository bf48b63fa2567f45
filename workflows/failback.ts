/** The workflow that returns a failover group to its configured primary site. */
import { checkReplicas } from './failover-steps/check-replicas.ts'
import { createPhaseTimer } from './failover-steps/measure-switch.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { awaitApprovedPlan, buildReadyPlan, probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { protectNewPrimary } from './failover-steps/protect-primary.ts'
import { openOldSite } from './failover-steps/rejoin.ts'
import { rebuildSite } from './failover-steps/rewind-or-clone.ts'
import { startReadinessCheck } from './failover-steps/start-readiness-check.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { withSwitchLocks } from './failover-steps/switch-locks.ts'
import { switchOver } from './failover-steps/switch-over.ts'
import { control } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/**
 * Returns a failover group to its configured primary site. First exports the writes that exist only on that site, and
 * rebuilds the site as a standby. Then runs a planned switchover without data loss, makes the demoted site a standby,
 * and takes a backup.
 */
export const failback = defineWorkflow('failback', {
  kind: 'failback',
  onEnd: startReadinessCheck,
  async execute({ group, requestedBy, reason, scenario }, run) {
    const operator = createOperatorControl(run)
    const steps = createStepRunner(run, operator)
    const { source, sources, slot, sites, objectives, from } = await control.describeGroup({
      group,
      scenario,
      locatesPrimary: true,
    })

    const buildPlan = () => probeAndPlan(group, sites, 'failback', { from })
    const { job, ...report } = await withSwitchLocks(
      run,
      { type: 'failback', group, sources },
      buildPlan,
      async (rebuildPlan) => {
        const request = {
          group,
          sites,
          from: rebuildPlan.from,
          mode: 'planned',
          acceptLoss: false,
          requestedBy,
          reason,
        } as const
        const rebuilt = await rebuildSite({ run, steps, plan: rebuildPlan })
        run.phase('readiness')
        const firstPlan = await buildReadyPlan(request)
        run.phase('approval')
        const plan = await awaitApprovedPlan(run, operator, request, firstPlan)
        const job = { ...request, run, operator, steps, plan, objectives }
        const result = await switchOver(job, createPhaseTimer(run))
        return {
          job,
          group,
          from: plan.from,
          to: plan.to,
          ...rebuilt,
          switch: result,
          streaming: result.isStandbyStreaming,
          slot,
        }
      },
    )

    const checkingReplicas = checkReplicas(job, report.switch.promote)
    await openOldSite(job, report.switch.dnsCacheExpiresAt)
    const backup = (await protectNewPrimary(job, source))?.backup
    report.switch.replicas = await checkingReplicas
    run.phase('ended')
    run.degradeIf(!report.lostWrites.known || !report.switch.fenceVerified)
    return {
      ...report,
      backup,
      seconds: run.seconds,
      approvals: run.view.plan?.approvals ?? [],
      guaranteesLost: steps.guaranteesLost,
    }
  },
})
