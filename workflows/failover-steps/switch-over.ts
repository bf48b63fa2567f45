/** The sequence that failover and failback share: fence, drain, promote, redirect clients and test a write. */
import { CancellationScope, isCancellation, proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import {
  type DrainSummary,
  type FailoverReport,
  type FenceSummary,
  type FirstWriteSummary,
  FAILOVER_PHASES,
  type FailoverPlan,
  type PhaseDurations,
  type PromoteSummary,
  type TrafficSummary,
} from '../../src/contract/failover.ts'
import { archiveInheritedWal, archiveRemainingWal, awaitStreamedWal, type DrainContext, drainWal, describeDataLoss } from './drain.ts'
import { type FenceContext, fenceOldPrimarySite, rollBackFence } from './fence.ts'
import { rootFailure } from '../lib/failure.ts'
import { activitiesOnHost, CONTROL_OPTIONS } from '../lib/activities.ts'
import type { Saga } from '../lib/saga.ts'

const failoverActivities = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

export interface SwitchContext extends FenceContext, DrainContext {
  saga: Saga
  clock: PhaseTimer
}
export type SwitchResult = Pick<
  FailoverReport,
  | 'group'
  | 'mode'
  | 'from'
  | 'to'
  | 'epoch'
  | 'rtoSeconds'
  | 'rtoObjective'
  | 'phases'
  | 'fence'
  | 'fenceProven'
  | 'drain'
  | 'promote'
  | 'loss'
  | 'firstGoodWrite'
  | 'notes'
>

export interface PhaseTimer {
  mark(phase: keyof PhaseDurations): void
  phases(): PhaseDurations
  total(): number
}
/**
 * Creates a timer for the phases of a failover, in seconds. Each mark ends one phase and starts the next, so the phases add up to the
 * total.
 *
 * @param from - The start time in epoch milliseconds.
 */
export function createPhaseTimer(from: number): PhaseTimer {
  const phases = Object.fromEntries(FAILOVER_PHASES.map((name) => [name, 0])) as PhaseDurations
  let last = from
  return {
    mark(phase) {
      const now = Date.now()
      phases[phase] += (now - last) / 1000
      last = now
    },
    phases: () => phases,
    total: () => (last - from) / 1000,
  }
}

/** Executes an approved plan. Until the point of no return, the saga can roll back the fence; after it, the run cannot be cancelled. */
export async function switchOver(context: SwitchContext): Promise<SwitchResult> {
  const { plan, mode, view, saga, clock } = context
  if (mode === 'planned') {
    await prepareStop(context)
    clock.mark('approval')
  }
  view.phase('fence')
  saga.undoBy('unfence', () => rollBackFence(plan))
  const fence = await fenceOldPrimarySite(context)
  clock.mark('fence')
  view.phase('drain')
  const streamed = await awaitStreamedWal(context, fence)
  await passPointOfNoReturn(context)
  // A cancellation from here on would leave the old primary fenced and no site promoted.
  return CancellationScope.nonCancellable(() => completeSwitchOver(context, fence, streamed))
}

/** Shortens the downtime of a planned switchover. A failure is ignored, because it only makes the switchover slower. */
async function prepareStop({ plan: { group, from: site, fromHost }, view }: SwitchContext): Promise<void> {
  const step = 'prepareStop'
  view.step(step, 'running', site)
  try {
    const { waiting } = await activitiesOnHost(fromHost).prepareStop.executeWithOptions({ summary: site }, [{ group, site }])
    view.step(step, 'done', waiting > 1 ? `${waiting} WAL segments are not archived yet: they follow after the switch` : undefined)
  } catch (error) {
    if (isCancellation(error)) throw error
    view.step(step, 'failed', rootFailure(error).message)
  }
}

async function completeSwitchOver(context: SwitchContext, fence: FenceSummary, streamed: DrainSummary | undefined): Promise<SwitchResult> {
  const { plan, mode, view, clock } = context
  const drained = streamed ?? (await drainWal(context, fence))
  clock.mark('drain')
  view.phase('promote')
  const promote = await promoteStandby(context, fence, streamed !== undefined)
  clock.mark('promote')
  view.phase('traffic')
  await moveTraffic(context)
  clock.mark('traffic')
  view.phase('first successful write')
  const firstGoodWrite = await awaitTestWrite(context)
  clock.mark('firstGoodWrite')
  const rto = measureRto(clock, plan)
  const drain = streamed ? await archiveRemainingWal(context, streamed) : await archiveInheritedWal(context, drained)
  const notes = plan.checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
  return {
    group: plan.group,
    mode,
    from: plan.from,
    to: plan.to,
    epoch: plan.epoch,
    ...rto,
    phases: clock.phases(),
    fence,
    fenceProven: fence.proved,
    drain,
    promote,
    loss: describeDataLoss(plan, fence, drain, promote),
    firstGoodWrite,
    ...(notes.length > 0 && { notes }),
  }
}

async function promoteStandby({ plan, run }: SwitchContext, fence: FenceSummary, streamed: boolean): Promise<PromoteSummary> {
  const { group, to, toHost, epoch } = plan
  const mustReach = streamed && fence.lsn && fence.timeline ? { lsn: fence.lsn, timeline: fence.timeline } : undefined
  const promoted = await run<PromoteSummary>({
    name: 'promoteReplica',
    act: () =>
      activitiesOnHost(toHost).promoteReplica.executeWithOptions({ summary: `${to}, epoch ${epoch}` }, [
        { group, site: to, epoch, ...(mustReach && { mustReach }), ...(!fence.proved && { attested: true }) },
      ]),
    say: (r) => `timeline ${r.timeline}`,
  })
  // The step cannot be skipped, so it always has a result.
  return promoted as PromoteSummary
}

async function moveTraffic({ plan, run }: SwitchContext): Promise<void> {
  await run<TrafficSummary>({
    name: 'updateDns',
    lostWhenSkipped: 'clients are not sent to the new primary',
    act: () =>
      failoverActivities.updateDns.executeWithOptions({ summary: `to ${plan.to}` }, [
        { group: plan.group, to: plan.to, previous: plan.traffic },
      ]),
    say: (r) => (r.changed ? `confirmed by ${r.confirmedBy.join(', ')}` : 'already there'),
  })
}

async function awaitTestWrite({ plan, run }: SwitchContext): Promise<FirstWriteSummary> {
  const { group, to, epoch } = plan
  const testWrite = await run<FirstWriteSummary>({
    name: 'checks',
    lostWhenSkipped: 'no write on the new primary was tested',
    act: () => failoverActivities.firstGoodWrite.executeWithOptions({ summary: to }, [{ group, site: to, epoch }]),
    say: (r) => `${r.checks.length} checks`,
  })
  return testWrite ?? { at: '', site: to, checks: [] }
}

/**
 * Passes the point of no return before any irreversible activity is scheduled. Otherwise a lost reply could lead to unfencing the old
 * primary after a promotion.
 */
async function passPointOfNoReturn({ steering, saga }: SwitchContext): Promise<void> {
  await steering.gate()
  steering.passNoReturn()
  saga.forget()
}

function measureRto(
  clock: PhaseTimer,
  { rtoObjectiveSeconds: seconds }: FailoverPlan,
): Pick<FailoverReport, 'rtoSeconds' | 'rtoObjective'> {
  const rtoSeconds = clock.total()
  return { rtoSeconds, ...(seconds !== undefined && { rtoObjective: { seconds, met: rtoSeconds <= seconds } }) }
}
