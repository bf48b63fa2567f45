/** Transfers the last WAL of the fenced primary to the standby and the archive, and reports any data loss. */
import { isCancellation } from '@temporalio/workflow'
import type { DrainSummary, FailoverReport, FenceSummary, FailoverPlan, PromoteSummary } from '../../src/contract/failover.ts'
import { activitiesOnHost } from '../lib/activities.ts'
import type { StepRunner } from './step-runner.ts'
import type { ProgressReporter } from '../lib/run.ts'

/** How long to wait for the standby to replay the streamed WAL. It only takes longer if replay is behind. */
const STREAMED_REPLAY_TIMEOUT_MS = { planned: 60_000, unplanned: 5_000 }

export interface DrainContext {
  plan: FailoverPlan
  mode: 'planned' | 'unplanned'
  acceptLoss: boolean
  view: ProgressReporter
  run: StepRunner
  /** Collects the guarantees that were waived. */
  lost: string[]
}

/**
 * Waits until the standby has replayed up to the clean shutdown of the old primary, by streaming alone. Changes nothing, so the failover
 * can still be rolled back.
 *
 * @returns Undefined if the shutdown was not clean, or if the wait fails in an unplanned failover. A planned switchover waits for an
 *   operator instead.
 */
export async function awaitStreamedWal(context: DrainContext, fence: FenceSummary): Promise<DrainSummary | undefined> {
  const { plan, mode, view, run } = context
  const { clean, lsn, timeline } = fence
  if (!clean || lsn === undefined || timeline === undefined) return undefined
  const step = {
    name: 'awaitReplay',
    act: () =>
      activitiesOnHost(plan.toHost).awaitReplay.executeWithOptions({ summary: `${plan.to}, past ${lsn}` }, [
        { group: plan.group, site: plan.to, mustReach: { lsn, timeline }, timeoutMs: STREAMED_REPLAY_TIMEOUT_MS[mode] },
      ]),
    say: ({ replayedLsn }: { replayedLsn: string }) => `replayed up to ${replayedLsn}, past the clean stop at ${lsn}`,
  }
  const toDrainSummary = ({ replayedLsn }: { replayedLsn: string }): DrainSummary => ({
    reachable: true,
    segments: 0,
    replayedLsn,
    detail: 'the standby had received everything',
  })
  if (mode === 'planned') return toDrainSummary((await run(step)) as { replayedLsn: string })
  view.step(step.name, 'running')
  try {
    const end = await step.act()
    view.step(step.name, 'done', step.say(end))
    return toDrainSummary(end)
  } catch (error) {
    if (isCancellation(error)) throw error
    view.step(step.name, 'waiting', 'the standby has not received everything: the rest comes from the archive')
    return undefined
  }
}

/**
 * Archives the remaining WAL of the old primary and waits for the standby to replay it. Must run after the point of no return: a partial
 * segment is archived, so the old primary cannot continue its timeline.
 */
export async function drainWal({ plan, acceptLoss, run, lost }: DrainContext, fence: FenceSummary): Promise<DrainSummary> {
  const pushed =
    fence.how === 'stop-instance'
      ? await pushRemainingWal(plan, run, 'the last writes of the old primary may be missing on the new one')
      : undefined
  const mustPass = fence.clean ? fence.lsn : pushed?.lastRecord
  const guarantee = 'the last writes of the old primary are missing on the new one'
  const end = await run<{ replayedLsn: string; reached: boolean }>({
    name: 'awaitReplay',
    lostWhenSkipped: guarantee,
    act: () =>
      activitiesOnHost(plan.toHost).awaitReplay.executeWithOptions({ summary: plan.to }, [
        { group: plan.group, site: plan.to, mayMiss: acceptLoss, ...(mustPass !== undefined && { mustPass }) },
      ]),
    say: (r) => `${r.replayedLsn}${r.reached ? '' : ', the end was not reached'}`,
  })
  // The requester accepted data loss in advance, so the run continues and reports the loss.
  if (end?.reached === false) lost.push(`awaitReplay: ${guarantee}`)
  return {
    reachable: (pushed?.reachable ?? false) && (end?.reached ?? false),
    segments: pushed?.segments ?? 0,
    replayedLsn: end?.replayedLsn ?? '',
    detail: pushed?.detail ?? 'the old primary cannot be read',
  }
}

/**
 * Archives the remaining WAL of the old primary after the promotion. The standby already has it, but point-in-time recovery needs it too.
 */
export async function archiveRemainingWal({ plan, run }: DrainContext, drain: DrainSummary): Promise<DrainSummary> {
  const pushed = await pushRemainingWal(plan, run, 'the last writes of the old primary may be missing from the archive', { arrived: true })
  return { ...drain, segments: pushed?.segments ?? 0, detail: `${drain.detail}; ${pushed?.detail ?? 'its archive was left as it is'}` }
}

/** If the old primary could not be drained, has the new primary archive the received WAL that the archive lacks. */
export async function archiveInheritedWal({ plan, run }: DrainContext, drain: DrainSummary): Promise<DrainSummary> {
  if (drain.reachable) return drain
  const { group, to, toHost } = plan
  const sent = await run<{ segments: number }>({
    name: 'archiveInherited',
    lostWhenSkipped: 'the archive may have a gap right before the failover, which no recovery to a point in time can cross',
    act: () => activitiesOnHost(toHost).archiveInherited.executeWithOptions({ summary: to }, [{ group, site: to }]),
    say: (r) => `${r.segments} WAL segments archived`,
  })
  return sent ? { ...drain, segments: drain.segments + sent.segments } : drain
}

interface WalPushResult {
  reachable: boolean
  segments: number
  detail: string
  lastRecord?: string
}

const pushRemainingWal = (
  { group, from, fromHost }: FailoverPlan,
  run: StepRunner,
  lostWhenSkipped: string,
  options: { arrived?: true } = {},
): Promise<WalPushResult | undefined> =>
  run<WalPushResult>({
    name: 'drainArchive',
    lostWhenSkipped,
    act: () => activitiesOnHost(fromHost).drainArchive.executeWithOptions({ summary: from }, [{ group, site: from, ...options }]),
    say: (r) => r.detail,
  })

/** Describes the worst-case data loss of a failover for its report. */
export function describeDataLoss(
  plan: FailoverPlan,
  fence: FenceSummary,
  drain: DrainSummary,
  promote: PromoteSummary,
): FailoverReport['loss'] {
  const canary = promote.lastCanary === undefined ? {} : { lastCanary: promote.lastCanary }
  if (fence.clean && drain.reachable)
    return { zero: true, ...canary, text: 'nothing was lost: the old primary stopped cleanly, and the new one has all of its writes' }
  if (drain.reachable)
    return {
      zero: false,
      ...canary,
      text: `only writes that were not in the WAL of the old primary when it died: ${drain.segments} WAL segments were archived, and replayed up to ${drain.replayedLsn}`,
    }
  return {
    zero: false,
    ...(plan.lag.bytes !== undefined && { boundBytes: plan.lag.bytes }),
    ...canary,
    text: `the writes of the old primary after ${promote.forkLsn}. Failback counts and exports them when its data can be read. Last test write that arrived: ${promote.lastCanary ?? 'none'}. ${plan.lag.text}`,
  }
}
