/** The workflow that checks whether a failover group is ready for a failover. */
import { proxyActivities } from '@temporalio/workflow'
import type { PairActivities } from '../activities/pair.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { planFor } from './lib/look.ts'
import { control } from './lib/options.ts'
import { createView, reporting } from './lib/view.ts'

const { describeGroup } = proxyActivities<PairActivities>(control)

/** Builds the plan of a planned switchover without executing it. `ready` is true if all checks pass. */
export async function evaluateReadiness(given: { group: string }): Promise<WorkflowResult<'evaluateReadiness'>> {
  const { group } = parseInput('evaluateReadiness', given)
  const view = createView({ group, kind: 'readiness' })
  return reporting(view, async () => {
    const { sites } = await describeGroup({ group })
    const plan = await planFor(group, sites, 'planned')
    const ready = plan.findings.every((finding) => finding.ok)
    view.outcome(ready ? 'success' : 'degraded')
    return { ...plan, ready }
  })
}
