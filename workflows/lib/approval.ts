/** A plan on its way to somebody else's yes. */
import type { PairPlan } from '../../src/contract/failover.ts'
import type { Steering } from './steering.ts'
import type { View } from './view.ts'

/** A plan is rebuilt after its approval if it is older than this, or older than the approval timeout. */
const FRESH_MS = 60_000

interface Asked {
  view: View
  steering: Steering
  first: PairPlan
  /** Builds a fresh plan. Throws if the failover may no longer proceed. */
  again(): Promise<PairPlan>
  requestedBy: string
}

/** Returns an approved, current plan. If the plan has changed while it waited for approval, asks for approval again. */
export async function approvedPlan({ view, steering, first, again, requestedBy }: Asked): Promise<PairPlan> {
  let plan = first
  while (true) {
    view.phase('approval')
    const shownAt = Date.now()
    const { count, withinMs } = plan.approvals
    await steering.approved({ hash: plan.hash, text: plan.text, requestedBy, count, withinMs })
    if (Date.now() - shownAt <= Math.min(FRESH_MS, withinMs)) return plan
    const now = await again()
    if (movesAlike(now, plan)) return now
    plan = now
  }
}

/** Compares two plans, ignoring values that change constantly, such as the lag and the archive backlog. */
function movesAlike(a: PairPlan, b: PairPlan): boolean {
  const compared = ({ lag, text, hash, findings, ...rest }: PairPlan) =>
    JSON.stringify({ ...rest, lagKnown: lag.known, findings: findings.map(({ name, ok }) => `${name} ${ok}`) })
  return compared(a) === compared(b)
}
