/** A plan on its way to somebody else's yes. */
import type { FailoverPlan } from '../../src/contract/failover.ts'
import type { OperatorControl } from './steering.ts'
import type { ProgressReporter } from './view.ts'

/** A plan is rebuilt after its approval if it is older than this, or older than the approval timeout. */
const MAX_PLAN_AGE_MS = 60_000

interface ApprovalRequest {
  view: ProgressReporter
  steering: OperatorControl
  first: FailoverPlan
  /** Builds a fresh plan. Throws if the failover may no longer proceed. */
  again(): Promise<FailoverPlan>
  requestedBy: string
}

/** Returns an approved, current plan. If the plan has changed while it waited for approval, asks for approval again. */
export async function awaitApprovedPlan({ view, steering, first, again, requestedBy }: ApprovalRequest): Promise<FailoverPlan> {
  let plan = first
  while (true) {
    view.phase('approval')
    const shownAt = Date.now()
    const { count, withinMs } = plan.approvals
    await steering.approved({ hash: plan.hash, text: plan.text, requestedBy, count, withinMs })
    if (Date.now() - shownAt <= Math.min(MAX_PLAN_AGE_MS, withinMs)) return plan
    const freshPlan = await again()
    if (isEquivalentPlan(freshPlan, plan)) return freshPlan
    plan = freshPlan
  }
}

/** Compares two plans, ignoring values that change constantly, such as the lag and the archive backlog. */
function isEquivalentPlan(a: FailoverPlan, b: FailoverPlan): boolean {
  const compared = ({ lag, text, hash, findings, ...rest }: FailoverPlan) =>
    JSON.stringify({ ...rest, lagKnown: lag.known, findings: findings.map(({ name, ok }) => `${name} ${ok}`) })
  return compared(a) === compared(b)
}
