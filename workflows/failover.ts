/** The workflow that moves the primary of a failover group to the standby site. */
import { proxyActivities } from '@temporalio/workflow'
import type { PairActivities } from '../activities/pair.ts'
import type { FailoverReport, PairPlan } from '../src/contract/failover.ts'
import type { FailoverInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import { tooFarBehind } from '../src/core/lag.ts'
import { failure, parseInput } from './lib/failure.ts'
import { approvedPlan } from './lib/approval.ts'
import { withLocks } from './lib/lock.ts'
import { planFor } from './lib/look.ts'
import { control } from './lib/options.ts'
import { recorded } from './lib/record.ts'
import { rejoin } from './lib/rejoin.ts'
import { createSaga, undoing } from './lib/saga.ts'
import { createSteering } from './lib/steering.ts'
import { createStepRunner } from './lib/steps.ts'
import { createClock, switchOver } from './lib/switch-over.ts'
import { createView } from './lib/view.ts'

const pair = proxyActivities<PairActivities>(control)

/**
 * Fences the primary, promotes the standby and redirects clients. The outcome is degraded if a guarantee was waived or the fence was only
 * confirmed by operators.
 *
 * @throws NOT_READY or LAG_TOO_LARGE if the plan is refused.
 * @throws BUSY if the lock of the group cannot be taken.
 */
export async function failover(given: FailoverInput): Promise<FailoverReport & Ended> {
  const input = parseInput('failover', given)
  const { group, mode, requestedBy } = input
  const view = createView({ group, kind: mode })
  const steering = createSteering(view)
  const saga = createSaga((name) => view.step(name, 'undone'))
  const lost: string[] = []
  const run = createStepRunner(view, steering, lost)
  const clock = createClock(input.failedAt ? Date.parse(input.failedAt) : Date.now())
  const ready = async (sites: Record<string, string>): Promise<PairPlan> => {
    const plan = await planFor(group, sites, mode)
    refuseUnready(plan, input)
    return plan
  }
  const move = async (first: PairPlan, sites: Record<string, string>): Promise<FailoverReport> => {
    clock.mark('detect')
    const plan = await approvedPlan({ view, steering, first, again: () => ready(sites), requestedBy })
    clock.mark('approval')
    const result = await switchOver({ plan, mode, acceptLoss: input.acceptLoss, view, steering, saga, run, lost, clock })
    if (mode === 'planned') await rejoin({ plan, run, view })
    view.phase('ended')
    return { ...result, approvals: view.state.plan?.approvals ?? [], guaranteesLost: lost }
  }
  return recorded(
    view,
    { workflow: 'failover', group, requestedBy },
    async () => {
      const { sources, sites } = await pair.describeGroup({ group })
      const taking = { work: 'failover', wait: true, what: `failover of ${group}`, view } as const
      return withLocks([`group/${group}`], { ...taking, never: [`group/${group}`] }, async () => {
        view.phase('readiness')
        const plan = await ready(sites)
        // The sources are locked only after the plan has passed, so that a refused failover does not cancel running backups.
        const resources = sources.map((name) => `source/${name}`)
        return withLocks(resources, { ...taking, together: true }, () => undoing(saga, () => move(plan, sites), 'FENCE_UNPROVEN'))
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
export function refuseUnready(plan: PairPlan, { mode, acceptLoss }: Pick<FailoverInput, 'mode' | 'acceptLoss'>): void {
  const blocking = plan.findings.filter((finding) => finding.blocks && !finding.ok)
  if (blocking.length > 0)
    throw failure('NOT_READY', `Cannot fail over ${plan.group}: ${blocking.map((f) => `${f.name}: ${f.detail}`).join('; ')}`, {
      object: plan.group,
      next: `repair what the message names, then check again: holdfast readiness ${plan.group}`,
    })
  if (mode === 'planned' || acceptLoss) return
  const why = tooFarBehind(plan)
  if (why === undefined) return
  throw failure('LAG_TOO_LARGE', why, {
    object: plan.group,
    next: `wait until the standby has caught up, or accept the loss: holdfast failover ${plan.group} --accept-loss --reason <text>`,
  })
}
