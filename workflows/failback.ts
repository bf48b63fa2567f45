/** The workflow that returns a failover group to its configured primary site. */
import { proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../activities/failover/dns-and-probes.ts'
import type { FailbackReport, FailoverPlan } from '../src/contract/failover.ts'
import type { FailbackInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { BackupResult } from '../src/contract/results.ts'
import { requireReadyPlan } from './failover.ts'
import { runChild } from './lib/child.ts'
import { parseInput } from './lib/failure.ts'
import { awaitApprovedPlan, createOperatorControl } from './failover-steps/operator-actions.ts'
import { withLocks } from './lib/lock.ts'
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { CONTROL_OPTIONS } from './lib/activities.ts'
import { rebuildSite, rejoinAsStandby } from './failover-steps/rewind-or-clone.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createSaga, withRollback } from './lib/saga.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { createPhaseTimer, switchOver } from './failover-steps/switch-over.ts'
import { createProgressReporter } from './lib/run.ts'

const failoverActivities = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

/**
 * Exports the writes that exist only on the old primary, and rebuilds that site as a standby by rewind or a new clone. Then runs a planned
 * switchover without data loss, makes the demoted site a standby, and takes a backup on the new timeline.
 */
export async function failback(given: FailbackInput): Promise<FailbackReport & RunCompletion> {
  const input = parseInput('failback', given)
  const { group, requestedBy } = input
  const view = createProgressReporter({ group, kind: 'failback' })
  const steering = createOperatorControl(view)
  const saga = createSaga((name) => view.step(name, 'undone'))
  const guaranteesLost: string[] = []
  const run = createStepRunner(view, steering, guaranteesLost)
  const started = Date.now()
  const rebuildAndSwitch = async (sites: Record<string, string>, slot: string): Promise<FailbackReport> => {
    const rebuildPlan = await probeAndPlan(group, sites, 'failback')
    const rebuilt = await rebuildSite(rebuildPlan, { view, run })
    view.phase('readiness')
    const buildCheckedPlan = async (): Promise<FailoverPlan> => {
      const plan = await probeAndPlan(group, sites, 'planned')
      requireReadyPlan(plan, { mode: 'planned', acceptLoss: false })
      return plan
    }
    const plan = await awaitApprovedPlan({ view, steering, first: await buildCheckedPlan(), again: buildCheckedPlan, requestedBy })
    const result = await switchOver({
      plan,
      mode: 'planned',
      acceptLoss: false,
      view,
      steering,
      saga,
      run,
      lost: guaranteesLost,
      clock: createPhaseTimer(Date.now()),
    })
    const streaming = await rejoinAsStandby({ plan, run, view })
    return {
      group,
      from: plan.from,
      to: plan.to,
      ...rebuilt,
      switch: result,
      streaming,
      slot,
      seconds: 0,
      approvals: view.state.plan?.approvals ?? [],
      guaranteesLost,
    }
  }
  return withAuditRecord(
    view,
    { workflow: 'failback', group, requestedBy },
    async () => {
      const { source, sources, slot, sites } = await failoverActivities.describeGroup({ group })
      const report = await withLocks(
        [`group/${group}`, ...sources.map((name) => `source/${name}`)],
        { work: 'failover', wait: true, never: [`group/${group}`], together: true, what: `failback of ${group}`, view },
        () => withRollback(saga, () => rebuildAndSwitch(sites, slot), 'FENCE_UNPROVEN'),
      )
      if (source) {
        view.phase('backup')
        report.backup = await run<BackupResult>({
          name: 'backup',
          lostWhenSkipped: 'the new primary has no backup yet',
          act: () => runChild('backup', 'backup', { source, kind: 'post_failover' }),
        }).then((taken) => taken?.id)
      }
      report.seconds = (Date.now() - started) / 1000
      view.phase('ended')
      return report
    },
    ({ lost }) => (guaranteesLost.length > 0 || !lost.known ? 'degraded' : 'success'),
  )
}
