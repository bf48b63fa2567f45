/** The workflow that checks whether a failover group is ready for a failover. */
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { recordEvidence } from './failover-steps/rejoin.ts'
import { control } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/**
 * Checks whether a failover group is ready, by planning a switchover without executing it. The result has `ready: true`
 * if all checks pass.
 */
export const evaluateReadiness = defineWorkflow('evaluateReadiness', {
  kind: 'readiness',
  isAudited: false,
  async execute({ group }, run) {
    const { sites } = await control.describeGroup({ group })
    const plan = await probeAndPlan(group, sites, 'planned', { isReadinessCheck: true })
    await recordEvidence(plan, plan.to, plan.toHost)
    const ready = plan.checks.every((check) => check.ok)
    run.degradeIf(!ready)
    return { ...plan, ready }
  },
})
