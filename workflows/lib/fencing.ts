/** Nothing acknowledges a write on the old side from here: proved on its host, by a command, or attested by two persons. */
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

/** Goes on until it is fenced, or an operator ends it. A side that is known to run is never attested away. */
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
        // Its host died since the plan was made: what is meant for such a host comes next.
        answers = false
        continue
      }
      if (answers && again && code === 'FENCE_UNPROVEN') {
        // Once by itself: nobody should have to be woken for what a second look proves, and fencing twice harms nothing.
        again = false
        continue
      }
      if (mode === 'planned' || answers) {
        await steering.decide(NAME, `${code}: ${message}`, false)
        continue
      }
      const decision = await askPersons({ plan, view, steering }, `${code}: ${message}`)
      if (decision === 'retry') {
        // Its worker may be back, and what is proved on the host is worth more than what a command says.
        answers = true
        continue
      }
      view.step(NAME, 'done', `confirmed by ${decision.actor} and ${decision.secondPerson}`)
      return attested(decision)
    }
  }
}

/** Their word counts only where nothing contradicts it. */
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

/** Seen from the new side, and from where the plan was made. */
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

/** Only its own worker can stop a side cleanly. One that restarts is waited for: it may have died when nobody was served any more. */
const PATIENCE = { planned: { start: '1m' }, unplanned: {} }

const fenceOnHost = ({ group, from, fromHost, epoch }: PairPlan, mode: 'planned' | 'unplanned'): Promise<FenceSummary> =>
  stepsOn(fromHost, PATIENCE[mode]).fenceOldPrimary.executeWithOptions({ summary: `${from}, epoch ${epoch}` }, [
    { group, site: from, epoch, mode },
  ])

/** A command may isolate another host than it was written for, and its read-back look at that one, too. */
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

/** Only before the point of no return: newer epoch first, so that no straggler promotes behind it. */
export async function unfence({ group, from, fromHost, fromReachable, to, toHost, epoch }: PairPlan): Promise<void> {
  const newer = epoch + 1
  const { promoted } = await stepsOn(toHost).revokePromotion({ group, site: to, epoch: newer })
  if (promoted) throw failure('PAST_NO_RETURN', `${to} is promoted`, { object: to })
  if (fromReachable) await stepsOn(fromHost).unfence({ group, site: from, epoch: newer })
  else await pair.releaseFence({ group, site: from })
}
