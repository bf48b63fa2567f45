/** Ensures that the old primary accepts no more writes: by stopping it, by a fence command, or by the confirmation of two people. */
import { ActivityFailure, TimeoutFailure } from '@temporalio/common'
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { PairActivities } from '../../activities/pair.ts'
import type { FenceSummary, PairPlan } from '../../src/contract/failover.ts'
import type { Attestation } from '../../src/contract/messages.ts'
import { failure, rootFailure } from './failure.ts'
import { stepsOn } from './hosts.ts'
import { control } from './options.ts'
import type { Steering } from './steering.ts'
import type { View } from './view.ts'

const pair = proxyActivities<PairActivities>(control)
const NAME = 'fenceOldPrimary'

export interface FenceContext {
  plan: PairPlan
  mode: 'planned' | 'unplanned'
  view: View
  steering: Steering
}

/**
 * Fences the old primary, and retries until that succeeds or an operator aborts. A manual confirmation is never accepted for a site that is
 * known to run.
 */
export async function fenceOld({ plan, mode, view, steering }: FenceContext): Promise<FenceSummary> {
  let answers = plan.fromReachable
  let again = mode === 'unplanned'
  while (true) {
    await steering.gate()
    view.step(NAME, 'running', plan.from)
    try {
      const fence = await (answers ? fenceOnHost(plan, mode) : fenceByCommand(plan))
      view.step(NAME, 'done', fence.clean ? 'clean stop, confirmed' : 'proved')
      return fence
    } catch (error) {
      if (isCancellation(error)) throw error
      const { code, message } = rootFailure(error)
      view.step(NAME, 'failed', `${code}: ${message}`)
      if (mode === 'unplanned' && answers && isSilent(error)) {
        // The host has failed since the plan was made, so fall back to the fence command.
        answers = false
        continue
      }
      if (answers && again && code === 'FENCE_UNPROVEN') {
        // Retries once without an operator. Fencing is idempotent, and the second attempt may succeed.
        again = false
        continue
      }
      if (mode === 'planned' || answers) {
        await steering.decide(NAME, `${code}: ${message}`, false)
        continue
      }
      const decision = await askPersons({ plan, view, steering }, `${code}: ${message}`)
      if (decision === 'retry') {
        // The worker may be running again, and a fence on the host is more reliable than a fence command.
        answers = true
        continue
      }
      view.step(NAME, 'done', `confirmed by ${decision.actor} and ${decision.secondPerson}`)
      return attested(decision)
    }
  }
}

/** Waits for two operators to confirm the fence. Accepts the confirmation only if the site shows no sign of life. */
async function askPersons({ plan, view, steering }: Omit<FenceContext, 'mode'>, problem: string): Promise<Attestation | 'retry'> {
  for (let why = problem; ; ) {
    const decision = await steering.attested(NAME, why)
    if (decision === 'retry') return decision
    view.step(NAME, 'running', `looking for signs of life of ${plan.from}`)
    const contradiction = await contradictionTo(plan)
    if (contradiction === undefined) return decision
    why = `FENCE_UNPROVEN: the confirmation of ${decision.actor} and ${decision.secondPerson} is not accepted: ${contradiction}`
    view.step(NAME, 'failed', why)
  }
}

/** Probes the old primary from the standby's host and from the control worker. Returns the reason to reject a confirmation, if any. */
async function contradictionTo({ group, from, fromHost, to, toHost }: PairPlan): Promise<string | undefined> {
  const asked = [{ group, site: from, standby: to }] as const
  const look = { summary: from }
  try {
    const seen = await Promise.all([
      stepsOn(toHost).signsOfLife.executeWithOptions(look, [...asked]),
      pair.signsOfLife.executeWithOptions(look, [...asked]),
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
const PATIENCE = { planned: { start: '1m' }, unplanned: {} }

const fenceOnHost = ({ group, from, fromHost, epoch }: PairPlan, mode: 'planned' | 'unplanned'): Promise<FenceSummary> =>
  stepsOn(fromHost, PATIENCE[mode]).fenceOldPrimary.executeWithOptions({ summary: `${from}, epoch ${epoch}` }, [
    { group, site: from, epoch, mode },
  ])

/** Runs the fence command and then probes the site, because the command and its read-back may both target the wrong host. */
async function fenceByCommand({ group, from, to, toHost }: PairPlan): Promise<FenceSummary> {
  const fence = await pair.fenceByCommand.executeWithOptions({ summary: from }, [{ group, site: from }])
  const { signs } = await stepsOn(toHost).signsOfLife.executeWithOptions({ summary: from }, [
    { group, site: from, standby: to, brief: true },
  ])
  if (signs.length === 0) return fence
  throw failure('FENCE_UNPROVEN', `the command that fences ${from} reported success, but ${from} still runs: ${signs.join('; ')}`, {
    object: from,
    next: `power off the host of ${from} or correct the command, then run: holdfast retry-step <run> <step> --reason <text>`,
  })
}

const isSilent = (error: unknown): boolean => error instanceof ActivityFailure && error.cause instanceof TimeoutFailure

function attested({ actor, secondPerson, reason }: Attestation): FenceSummary {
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
export async function unfence({ group, from, fromHost, fromReachable, to, toHost, epoch }: PairPlan): Promise<void> {
  const newer = epoch + 1
  const { promoted } = await stepsOn(toHost).revokePromotion({ group, site: to, epoch: newer })
  if (promoted) throw failure('PAST_NO_RETURN', `${to} is promoted`, { object: to })
  if (fromReachable) await stepsOn(fromHost).unfence({ group, site: from, epoch: newer })
  else await pair.releaseFence({ group, site: from })
}
