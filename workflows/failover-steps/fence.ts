/** Ensures that the old primary accepts no more writes: by stopping it, by a fence command, or by the confirmation of two people. */
import { ActivityFailure, TimeoutFailure } from '@temporalio/common'
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import type { FenceSummary, FailoverPlan } from '../../src/contract/failover.ts'
import type { Attestation } from '../../src/contract/messages.ts'
import { workflowFailure, rootFailure } from '../lib/failure.ts'
import { activitiesOnHost, CONTROL_OPTIONS } from '../lib/activities.ts'
import type { OperatorControl } from './operator-actions.ts'
import type { ProgressReporter } from '../lib/run.ts'

const failoverActivities = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)
const STEP_NAME = 'fenceOldPrimary'

export interface FenceContext {
  plan: FailoverPlan
  mode: 'planned' | 'unplanned'
  view: ProgressReporter
  steering: OperatorControl
}

/**
 * Fences the old primary, and retries until that succeeds or an operator aborts. A manual confirmation is never accepted for a site that is
 * known to run.
 */
export async function fenceOldPrimarySite({ plan, mode, view, steering }: FenceContext): Promise<FenceSummary> {
  let isHostReachable = plan.fromReachable
  let canAutoRetry = mode === 'unplanned'
  while (true) {
    await steering.gate()
    view.step(STEP_NAME, 'running', plan.from)
    try {
      const fence = await (isHostReachable ? fenceOnHost(plan, mode) : fenceByCommand(plan))
      view.step(STEP_NAME, 'done', fence.clean ? 'clean stop, confirmed' : 'proved')
      return fence
    } catch (error) {
      if (isCancellation(error)) throw error
      const { code, message } = rootFailure(error)
      view.step(STEP_NAME, 'failed', `${code}: ${message}`)
      if (mode === 'unplanned' && isHostReachable && isActivityTimeout(error)) {
        // The host has failed since the plan was made, so fall back to the fence command.
        isHostReachable = false
        continue
      }
      if (isHostReachable && canAutoRetry && code === 'FENCE_UNPROVEN') {
        // Retries once without an operator. Fencing is idempotent, and the second attempt may succeed.
        canAutoRetry = false
        continue
      }
      if (mode === 'planned' || isHostReachable) {
        await steering.decide(STEP_NAME, `${code}: ${message}`, false)
        continue
      }
      const decision = await awaitManualConfirmation({ plan, view, steering }, `${code}: ${message}`)
      if (decision === 'retry') {
        // The worker may be running again, and a fence on the host is more reliable than a fence command.
        isHostReachable = true
        continue
      }
      view.step(STEP_NAME, 'done', `confirmed by ${decision.actor} and ${decision.secondPerson}`)
      return toAttestedFence(decision)
    }
  }
}

/** Waits for two operators to confirm the fence. Accepts the confirmation only if the site shows no sign of life. */
async function awaitManualConfirmation(
  { plan, view, steering }: Omit<FenceContext, 'mode'>,
  problem: string,
): Promise<Attestation | 'retry'> {
  for (let why = problem; ; ) {
    const decision = await steering.attested(STEP_NAME, why)
    if (decision === 'retry') return decision
    view.step(STEP_NAME, 'running', `looking for signs of life of ${plan.from}`)
    const contradiction = await probeOldPrimary(plan)
    if (contradiction === undefined) return decision
    why = `FENCE_UNPROVEN: the confirmation of ${decision.actor} and ${decision.secondPerson} is not accepted: ${contradiction}`
    view.step(STEP_NAME, 'failed', why)
  }
}

/** Probes the old primary from the standby's host and from the control worker. Returns the reason to reject a confirmation, if any. */
async function probeOldPrimary({ group, from, fromHost, to, toHost }: FailoverPlan): Promise<string | undefined> {
  const args = [{ group, site: from, standby: to }] as const
  const options = { summary: from }
  try {
    const seen = await Promise.all([
      activitiesOnHost(toHost).signsOfLife.executeWithOptions(options, [...args]),
      failoverActivities.signsOfLife.executeWithOptions(options, [...args]),
    ])
    const signs = [...new Set(seen.flatMap((one) => one.signs))]
    if (signs.length === 0) return undefined
    return `${from} still runs: ${signs.join('; ')}. Start a worker there with --roles host:${fromHost}, then retry the step; or power off its host, then confirm again`
  } catch (error) {
    if (isCancellation(error)) throw error
    return `Holdfast cannot tell whether ${from} still runs: ${rootFailure(error).message}`
  }
}

/**
 * Only the site's own worker can stop it cleanly. A planned switchover waits a minute for that worker, which may have crashed after it
 * stopped the database.
 */
const FENCE_TIMEOUTS = { planned: { start: '1m' }, unplanned: {} }

const fenceOnHost = ({ group, from, fromHost, epoch }: FailoverPlan, mode: 'planned' | 'unplanned'): Promise<FenceSummary> =>
  activitiesOnHost(fromHost, FENCE_TIMEOUTS[mode]).fenceOldPrimary.executeWithOptions({ summary: `${from}, epoch ${epoch}` }, [
    { group, site: from, epoch, mode },
  ])

/** Runs the fence command and then probes the site, because the command and its read-back may both target the wrong host. */
async function fenceByCommand({ group, from, to, toHost }: FailoverPlan): Promise<FenceSummary> {
  const fence = await failoverActivities.fenceByCommand.executeWithOptions({ summary: from }, [{ group, site: from }])
  const { signs } = await activitiesOnHost(toHost).signsOfLife.executeWithOptions({ summary: from }, [
    { group, site: from, standby: to, brief: true },
  ])
  if (signs.length === 0) return fence
  throw workflowFailure('FENCE_UNPROVEN', `the command that fences ${from} reported success, but ${from} still runs: ${signs.join('; ')}`, {
    object: from,
    next: `power off the host of ${from} or correct the command, then run: holdfast run retry-step <run> <step> --reason <text>`,
  })
}

const isActivityTimeout = (error: unknown): boolean => error instanceof ActivityFailure && error.cause instanceof TimeoutFailure

function toAttestedFence({ actor, secondPerson, reason }: Attestation): FenceSummary {
  return {
    proved: false,
    how: 'attested',
    clean: false,
    killed: 0,
    preparedTransactions: [],
    attestedBy: `${actor} and ${secondPerson}: ${reason}`,
    seconds: {},
  }
}

/**
 * Rolls back the fence before the point of no return. First raises the epoch on the standby, so that a stale attempt cannot promote it
 * afterwards.
 *
 * @throws PAST_NO_RETURN if the standby is already promoted.
 */
export async function rollBackFence({ group, from, fromHost, fromReachable, to, toHost, epoch }: FailoverPlan): Promise<void> {
  const newer = epoch + 1
  const { promoted } = await activitiesOnHost(toHost).revokePromotion({ group, site: to, epoch: newer })
  if (promoted) throw workflowFailure('PAST_NO_RETURN', `${to} is promoted`, { object: to })
  if (fromReachable) await activitiesOnHost(fromHost).unfence({ group, site: from, epoch: newer })
  else await failoverActivities.releaseFence({ group, site: from })
}
