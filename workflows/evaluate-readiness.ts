/** The workflow that checks whether a failover group is ready for a failover. */
import { proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../activities/failover/dns-and-probes.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { CONTROL_OPTIONS } from './lib/activities.ts'
import { createProgressReporter, withFailureOutcome } from './lib/run.ts'

const { describeGroup } = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

/** Builds the plan of a planned switchover without executing it. `ready` is true if all checks pass. */
export async function evaluateReadiness(given: { group: string }): Promise<WorkflowResult<'evaluateReadiness'>> {
  const { group } = parseInput('evaluateReadiness', given)
  const view = createProgressReporter({ group, kind: 'readiness' })
  return withFailureOutcome(view, async () => {
    const { sites } = await describeGroup({ group })
    const plan = await probeAndPlan(group, sites, 'planned')
    const ready = plan.checks.every((check) => check.ok)
    view.outcome(ready ? 'success' : 'degraded')
    return { ...plan, ready }
  })
}
