/** The workflow that moves the primary of a failover group to the standby site. */
import { proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../activities/failover/dns-and-probes.ts'
import type { FailoverReport, FailoverPlan } from '../src/contract/failover.ts'
import type { FailoverInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import { checkLagLimit } from '../src/core/lag-limit.ts'
import { workflowFailure, parseInput } from './lib/failure.ts'
import { awaitApprovedPlan, createOperatorControl } from './failover-steps/operator-actions.ts'
import { withLocks } from './lib/lock.ts'
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { CONTROL_OPTIONS } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { rejoinAsStandby } from './failover-steps/rewind-or-clone.ts'
import { createSaga, withRollback } from './lib/saga.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { createPhaseTimer, switchOver } from './failover-steps/switch-over.ts'
import { createProgressReporter } from './lib/run.ts'

const failoverActivities = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

/**
 * Fences the primary, promotes the standby and redirects clients. The outcome is degraded if a guarantee was waived or the fence was only
 * confirmed by operators.
 *
 * @throws NOT_READY or LAG_TOO_LARGE if the plan is refused.
 * @throws BUSY if the lock of the group cannot be taken.
 */
export async function failover(given: FailoverInput): Promise<FailoverReport & RunCompletion> {
  const input = parseInput('failover', given)
  const { group, mode, requestedBy } = input
  const view = createProgressReporter({ group, kind: mode })
  const steering = createOperatorControl(view)
  const saga = createSaga((name) => view.step(name, 'undone'))
  const lost: string[] = []
  const run = createStepRunner(view, steering, lost)
  const clock = createPhaseTimer(input.failedAt ? Date.parse(input.failedAt) : Date.now())
  const buildCheckedPlan = async (sites: Record<string, string>): Promise<FailoverPlan> => {
    const plan = await probeAndPlan(group, sites, mode)
    requireReadyPlan(plan, input)
    return plan
  }
  const approveAndSwitch = async (first: FailoverPlan, sites: Record<string, string>): Promise<FailoverReport> => {
    clock.mark('detect')
    const plan = await awaitApprovedPlan({ view, steering, first, again: () => buildCheckedPlan(sites), requestedBy })
    clock.mark('approval')
    const result = await switchOver({ plan, mode, acceptLoss: input.acceptLoss, view, steering, saga, run, lost, clock })
    if (mode === 'planned') await rejoinAsStandby({ plan, run, view })
    view.phase('ended')
    return { ...result, approvals: view.state.plan?.approvals ?? [], guaranteesLost: lost }
  }
  return withAuditRecord(
    view,
    { workflow: 'failover', group, requestedBy },
    async () => {
      const { sources, sites } = await failoverActivities.describeGroup({ group })
      const lockOptions = { work: 'failover', wait: true, what: `failover of ${group}`, view } as const
      return withLocks([`group/${group}`], { ...lockOptions, never: [`group/${group}`] }, async () => {
        view.phase('readiness')
        const plan = await buildCheckedPlan(sites)
        // The sources are locked only after the plan has passed, so that a refused failover does not cancel running backups.
        const resources = sources.map((name) => `source/${name}`)
        return withLocks(resources, { ...lockOptions, together: true }, () =>
          withRollback(saga, () => approveAndSwitch(plan, sites), 'FENCE_UNPROVEN'),
        )
      })
    },
    ({ guaranteesLost, fenceProven }) => (guaranteesLost.length > 0 || !fenceProven ? 'degraded' : 'success'),
  )
}

/**
 * Refuses a plan that must not be executed.
 *
 * @throws NOT_READY if a blocking check failed.
 * @throws LAG_TOO_LARGE if an unplanned failover exceeds the lag limit and `acceptLoss` is not set.
 */
export function requireReadyPlan(plan: FailoverPlan, { mode, acceptLoss }: Pick<FailoverInput, 'mode' | 'acceptLoss'>): void {
  const blocking = plan.checks.filter((check) => check.blocks && !check.ok)
  if (blocking.length > 0)
    throw workflowFailure('NOT_READY', `Cannot fail over ${plan.group}: ${blocking.map((f) => `${f.name}: ${f.detail}`).join('; ')}`, {
      object: plan.group,
      next: `repair what the message names, then check again: holdfast standby check ${plan.group}`,
    })
  if (mode === 'planned' || acceptLoss) return
  const why = checkLagLimit(plan)
  if (why === undefined) return
  throw workflowFailure('LAG_TOO_LARGE', why, {
    object: plan.group,
    next: `wait until the standby has caught up, or accept the loss: holdfast failover ${plan.group} --accept-loss --reason <text>`,
  })
}
