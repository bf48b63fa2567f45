/** Transfers the last WAL of the fenced primary to the standby and the archive, and reports any data loss. */
import type { DrainSummary, FailoverPlan, FenceSummary, PromoteSummary, SwitchReport } from '../../src/contract/failover.ts'
import { siteWorker } from '../lib/activity-options.ts'
import { tolerate } from '../lib/failure.ts'
import type { SwitchJob } from './step-runner.ts'

/** Maximum wait for the standby to replay the WAL that it has received, by failover mode. Reached only if replay lags. */
const STREAMED_REPLAY_TIMEOUT_MS = { planned: 60_000, unplanned: 5_000 }

/**
 * Waits until the standby has replayed the old primary's last WAL record (its shutdown checkpoint), received by streaming replication.
 * Changes nothing, so the failover can still be rolled back.
 *
 * @returns A summary, or undefined if the old primary did not shut down cleanly or the wait fails in an unplanned failover. If the wait
 *   fails in a planned switchover, the run pauses for an operator's decision.
 */
export async function awaitStreamedWal({ run, steps, plan, mode }: SwitchJob, fence: FenceSummary): Promise<DrainSummary | undefined> {
  const { clean, lsn, timeline } = fence
  if (!clean || lsn === undefined || timeline === undefined) return undefined
  const awaitReplay = async (): Promise<DrainSummary> => {
    const input = { group: plan.group, site: plan.to, mustReach: { lsn, timeline }, timeoutMs: STREAMED_REPLAY_TIMEOUT_MS[mode] }
    const { replayedLsn } = await siteWorker(plan.toHost).awaitReplay(input, `${plan.to}, past ${lsn}`)
    return { reachable: true, segments: 0, replayedLsn, detail: 'the standby had received all WAL' }
  }
  const describe = ({ replayedLsn }: DrainSummary) => `replayed up to ${replayedLsn}, past the clean stop at ${lsn}`
  if (mode === 'planned') return steps.required('awaitReplay', awaitReplay, describe)
  return run.step('awaitReplay', awaitReplay, { describe }).catch(
    tolerate(() => {
      run.setStep('awaitReplay', 'waiting', 'the standby has not received all WAL: the rest comes from the archive')
      return undefined
    }),
  )
}

/**
 * Archives the remaining WAL of the old primary, and waits for the standby to replay it. Call this function only once the failover can no
 * longer be rolled back. It archives a partly filled segment, so the old primary must never write to that segment again.
 */
export async function drainWal(job: SwitchJob, fence: FenceSummary): Promise<DrainSummary> {
  const { steps, plan, acceptLoss } = job
  const isReadable = fence.method === 'stop-instance'
  const pushed = isReadable
    ? await pushRemainingWal(job, 'the last writes of the old primary may be missing on the new primary')
    : undefined
  const mustPass = fence.clean ? fence.lsn : pushed?.lastRecord
  const loss = 'the last writes of the old primary are missing on the new primary'
  const replay = await steps.skippable(
    'awaitReplay',
    loss,
    () => siteWorker(plan.toHost).awaitReplay({ group: plan.group, site: plan.to, mayMiss: acceptLoss, mustPass }, plan.to),
    ({ replayedLsn, reached }) => `${replayedLsn}${reached ? '' : ', the end was not reached'}`,
  )
  // The requester accepted data loss in advance, so the run continues and reports the loss.
  if (replay?.reached === false) steps.waive('awaitReplay', loss)
  return {
    reachable: (pushed?.reachable ?? false) && (replay?.reached ?? false),
    segments: pushed?.segments ?? 0,
    replayedLsn: replay?.replayedLsn ?? '',
    detail: pushed?.detail ?? 'the old primary cannot be read',
  }
}

/**
 * Archives the remaining WAL of the old primary after the promotion. The standby has already received that WAL, but point-in-time recovery
 * needs it in the archive.
 */
export async function archiveRemainingWal(job: SwitchJob, drain: DrainSummary): Promise<DrainSummary> {
  const pushed = await pushRemainingWal(job, 'the last writes of the old primary may be missing from the archive', { arrived: true })
  return { ...drain, segments: pushed?.segments ?? 0, detail: `${drain.detail}; ${pushed?.detail ?? 'its remaining WAL was not archived'}` }
}

/**
 * Closes the gap in the WAL archive after a failover in which the old primary could not archive its last segments. The new primary received
 * that WAL by streaming while it was the standby, and archives it now. Does nothing if that WAL was already archived and replayed.
 */
export async function archiveInheritedWal({ steps, plan: { group, to, toHost } }: SwitchJob, drain: DrainSummary): Promise<DrainSummary> {
  if (drain.reachable) return drain
  const archived = await steps.skippable(
    'archiveInherited',
    'the archive may have a gap right before the failover, which point-in-time recovery cannot cross',
    () => siteWorker(toHost).archiveInherited({ group, site: to }, to),
    ({ segments }) => `${segments} WAL segments archived`,
  )
  return { ...drain, segments: drain.segments + (archived?.segments ?? 0) }
}

function pushRemainingWal({ steps, plan: { group, from, fromHost } }: SwitchJob, lostIfSkipped: string, options: { arrived?: true } = {}) {
  const push = () => siteWorker(fromHost).drainArchive({ group, site: from, ...options }, from)
  return steps.skippable('drainArchive', lostIfSkipped, push, ({ detail }) => detail)
}

/** Describes the worst-case data loss of a failover for its report. */
export function describeDataLoss(
  { lag }: FailoverPlan,
  fence: FenceSummary,
  drain: DrainSummary,
  { lastCanary, forkLsn }: PromoteSummary,
): SwitchReport['loss'] {
  if (fence.clean && drain.reachable)
    return { isZero: true, lastCanary, text: 'nothing was lost: the old primary stopped cleanly, and the new primary has all its writes' }
  if (drain.reachable) {
    const text = `only writes that were not in the WAL of the old primary when it failed: ${drain.segments} WAL segments were archived, and replayed up to ${drain.replayedLsn}`
    return { isZero: false, lastCanary, text }
  }
  const text = `the writes of the old primary after ${forkLsn}. Failback counts and exports them when its data can be read. Last test write that arrived: ${lastCanary ?? 'none'}. ${lag.text}`
  return { isZero: false, boundBytes: lag.bytes, lastCanary, text }
}
