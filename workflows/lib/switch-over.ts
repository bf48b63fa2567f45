/** The sequence that failover and failback share: fence, drain, promote, redirect clients and test a write. */
import { CancellationScope, isCancellation, proxyActivities } from '@temporalio/workflow'
import type { PairActivities } from '../../activities/pair.ts'
import {
  type DrainSummary,
  type FailoverReport,
  type FenceSummary,
  type GoodWrite,
  PHASES,
  type PairPlan,
  type Phases,
  type PromoteSummary,
  type TrafficSummary,
} from '../../src/contract/failover.ts'
import { archiveInherited, archiveRest, awaitStreamed, type DrainContext, drainWal, lossBound } from './draining.ts'
import { type FenceContext, fenceOld, unfence } from './fencing.ts'
import { rootFailure } from './failure.ts'
import { stepsOn } from './hosts.ts'
import { control } from './options.ts'
import type { Saga } from './saga.ts'

const pair = proxyActivities<PairActivities>(control)

export interface SwitchContext extends FenceContext, DrainContext {
  saga: Saga
  clock: Clock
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

export interface Clock {
  mark(phase: keyof Phases): void
  phases(): Phases
  total(): number
}
/**
 * Creates a timer for the phases of a failover, in seconds. Each mark ends one phase and starts the next, so the phases add up to the
 * total.
 *
 * @param from - The start time in epoch milliseconds.
 */
export function createClock(from: number): Clock {
  const phases = Object.fromEntries(PHASES.map((name) => [name, 0])) as Phases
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
  saga.undoBy('unfence', () => unfence(plan))
  const fence = await fenceOld(context)
  clock.mark('fence')
  view.phase('drain')
  const streamed = await awaitStreamed(context, fence)
  await pastNoReturn(context)
  // A cancellation from here on would leave the old primary fenced and no site promoted.
  return CancellationScope.nonCancellable(() => goOver(context, fence, streamed))
}

/** Shortens the downtime of a planned switchover. A failure is ignored, because it only makes the switchover slower. */
async function prepareStop({ plan: { group, from: site, fromHost }, view }: SwitchContext): Promise<void> {
  const step = 'prepareStop'
  view.step(step, 'running', site)
  try {
    const { waiting } = await stepsOn(fromHost).prepareStop.executeWithOptions({ summary: site }, [{ group, site }])
    view.step(step, 'done', waiting > 1 ? `${waiting} WAL segments are not archived yet: they follow after the switch` : undefined)
  } catch (error) {
    if (isCancellation(error)) throw error
    view.step(step, 'failed', rootFailure(error).message)
  }
}

async function goOver(context: SwitchContext, fence: FenceSummary, streamed: DrainSummary | undefined): Promise<SwitchResult> {
  const { plan, mode, view, clock } = context
  const drained = streamed ?? (await drainWal(context, fence))
  clock.mark('drain')
  view.phase('promote')
  const promote = await promoteNew(context, fence, streamed !== undefined)
  clock.mark('promote')
  view.phase('traffic')
  await moveTraffic(context)
  clock.mark('traffic')
  view.phase('first successful write')
  const firstGoodWrite = await awaitGoodWrite(context)
  clock.mark('firstGoodWrite')
  const rto = rtoOf(clock, plan)
  const drain = streamed ? await archiveRest(context, streamed) : await archiveInherited(context, drained)
  const notes = plan.findings.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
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
    loss: lossBound(plan, fence, drain, promote),
    firstGoodWrite,
    ...(notes.length > 0 && { notes }),
  }
}

async function promoteNew({ plan, run }: SwitchContext, fence: FenceSummary, streamed: boolean): Promise<PromoteSummary> {
  const { group, to, toHost, epoch } = plan
  const mustReach = streamed && fence.lsn && fence.timeline ? { lsn: fence.lsn, timeline: fence.timeline } : undefined
  const promoted = await run<PromoteSummary>({
    name: 'promoteReplica',
    act: () =>
      stepsOn(toHost).promoteReplica.executeWithOptions({ summary: `${to}, epoch ${epoch}` }, [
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
      pair.updateDns.executeWithOptions({ summary: `to ${plan.to}` }, [{ group: plan.group, to: plan.to, previous: plan.traffic }]),
    say: (r) => (r.changed ? `confirmed by ${r.confirmedBy.join(', ')}` : 'already there'),
  })
}

async function awaitGoodWrite({ plan, run }: SwitchContext): Promise<GoodWrite> {
  const { group, to, epoch } = plan
  const good = await run<GoodWrite>({
    name: 'checks',
    lostWhenSkipped: 'no write on the new primary was tested',
    act: () => pair.firstGoodWrite.executeWithOptions({ summary: to }, [{ group, site: to, epoch }]),
    say: (r) => `${r.checks.length} checks`,
  })
  return good ?? { at: '', site: to, checks: [] }
}

/**
 * Passes the point of no return before any irreversible activity is scheduled. Otherwise a lost reply could lead to unfencing the old
 * primary after a promotion.
 */
async function pastNoReturn({ steering, saga }: SwitchContext): Promise<void> {
  await steering.gate()
  steering.passNoReturn()
  saga.forget()
}

function rtoOf(clock: Clock, { rtoObjectiveSeconds: seconds }: PairPlan): Pick<FailoverReport, 'rtoSeconds' | 'rtoObjective'> {
  const rtoSeconds = clock.total()
  return { rtoSeconds, ...(seconds !== undefined && { rtoObjective: { seconds, met: rtoSeconds <= seconds } }) }
}
