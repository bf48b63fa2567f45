/** Transfers the last WAL of the fenced primary to the standby and the archive, and reports any data loss. */
import { isCancellation } from '@temporalio/workflow'
import { formatBytes, plural } from '../../src/core/format.ts'
import type {
  ArchiveCatchUp,
  DrainSummary,
  FailoverPlan,
  FenceSummary,
  PromoteSummary,
  SwitchReport,
} from '../../src/contract/failover.ts'
import { siteWorker, WHILE_REPLAYING } from '../lib/activity-options.ts'
import { getTargetChanges, tolerate } from '../lib/failure.ts'
import { getPromotionRetryOptions } from './fence-or-attest.ts'
import { type RejoinOutcome, runOnOldHost } from './rejoin.ts'
import type { SwitchJob } from './step-runner.ts'

/** The timeout for the standby to replay the WAL that it has already received, for each failover mode. */
const STREAMED_REPLAY_TIMEOUT_MS = { planned: 60_000, unplanned: 5_000 }

/**
 * Waits until the standby has replayed all WAL of the old primary through streaming replication. Changes nothing, so
 * the failover can still be rolled back.
 *
 * If the wait fails, a planned switchover pauses for an operator's decision, and an unplanned failover continues.
 *
 * @returns A summary. Undefined if the old primary did not shut down cleanly, or if the run continues after a failed
 *   wait.
 */
export async function awaitStreamedWal(job: SwitchJob, fence: FenceSummary): Promise<DrainSummary | undefined> {
  const { steps, plan } = job
  const { clean, lsn, timeline } = fence
  if (!clean || lsn === undefined || timeline === undefined) return undefined
  const awaitReplay = async (): Promise<DrainSummary> => {
    const input = {
      group: plan.group,
      site: plan.to,
      mustReach: { lsn, timeline },
      timeoutMs: STREAMED_REPLAY_TIMEOUT_MS[job.mode],
    }
    const { replayedLsn } = await siteWorker(plan.toHost).awaitReplay(input, `${plan.to}, past ${lsn}`)
    return { reachable: true, segments: 0, replayedLsn, detail: 'the standby had received all WAL' }
  }
  const tolerateIfUnplanned = (error: unknown) => {
    if (job.mode === 'planned' || isCancellation(error) || getTargetChanges(error)) throw error
    return undefined
  }
  const describe = (drain?: DrainSummary) =>
    drain
      ? `replayed up to ${drain.replayedLsn}, past the clean stop at ${lsn}`
      : 'the standby has not received all WAL yet'
  return steps.required('awaitReplay', () => awaitReplay().catch(tolerateIfUnplanned), describe, { canContinue: true })
}

/**
 * Archives the remaining WAL of the old primary, and waits for the standby to replay that WAL.
 *
 * Call this function only once the failover can no longer be rolled back. A rollback would restart the old primary,
 * which would then append to a WAL segment that is already archived.
 */
export async function drainWal(job: SwitchJob, fence: FenceSummary): Promise<DrainSummary> {
  const { steps, plan, acceptLoss } = job
  const isReadable = fence.method === 'stop-instance' && !job.isOldHostLost
  const pushed = isReadable
    ? await steps.skippable(
        'drainArchive',
        'the last writes of the old primary may be missing on the new primary',
        () => pushRemainingWal(job),
        ({ detail }) => detail,
      )
    : undefined
  const catchUp = plan.streamed && (await catchUpFromArchive(job))
  const mustPass = fence.clean ? fence.lsn : pushed?.lastRecord
  const loss = 'the last writes of the old primary are missing on the new primary'
  // If the last WAL was not archived, the standby can only replay the WAL that it has received.
  const timeoutMs = !pushed && fence.clean ? STREAMED_REPLAY_TIMEOUT_MS.unplanned : undefined
  const replay = await steps.skippable(
    'awaitReplay',
    loss,
    () =>
      siteWorker(plan.toHost, WHILE_REPLAYING).awaitReplay(
        { group: plan.group, site: plan.to, mayMiss: acceptLoss, mustPass, timeoutMs },
        plan.to,
      ),
    ({ replayedLsn, reached }) => `${replayedLsn}${reached ? '' : ', the end was not reached'}`,
    getPromotionRetryOptions(fence),
  )
  // The requester accepted data loss in advance, so the run continues and reports the loss.
  if (replay?.reached === false) steps.waive('awaitReplay', loss)
  return {
    reachable: (pushed?.reachable ?? false) && (replay?.reached ?? false),
    segments: pushed?.segments ?? 0,
    replayedLsn: replay?.replayedLsn ?? '',
    detail: pushed?.detail ?? 'the old primary cannot be read',
    catchUp,
  }
}

/** The activities limit their own waits. No failure of the repository may delay a failover any further. */
const archiveWorker = (host: string) =>
  siteWorker(host, { scheduleToStartTimeout: '6s', startToCloseTimeout: '45s', retry: { maximumAttempts: 1 } })

/**
 * Supplies the standby with the WAL that exists only in the streamed archive. Parks the run only if its target has
 * changed, because the promotion could not run then either.
 */
function catchUpFromArchive({ run, steps, plan: { group, to, toHost } }: SwitchJob): Promise<ArchiveCatchUp> {
  const describe = ({ bytes, problem }: ArchiveCatchUp) =>
    `${formatBytes(bytes)} fetched${problem ? `; ${problem}` : ''}`
  const fetch = () => archiveWorker(toHost).catchUpFromArchive({ group, site: to }, to)
  const goOn = (error: unknown) => {
    if (getTargetChanges(error)) throw error
    return tolerate(({ reason }) => ({ bytes: 0, problem: reason }))(error)
  }
  return run
    .step('catchUpFromArchive', fetch, { describe })
    .catch(goOn)
    .catch(() => steps.required('catchUpFromArchive', () => fetch().catch(goOn), describe))
}

/** Degrades the run if the archive has WAL that the new primary lacks, or may have, and says how to recover it. */
export async function reportLeftWal(
  { steps, plan: { group, to, toHost, source } }: SwitchJob,
  { catchUp }: DrainSummary,
  { previousTimeline: timeline, forkLsn }: PromoteSummary,
): Promise<void> {
  if (!catchUp || timeline === undefined) return
  // The receiver may have stored its last piece after the catch-up.
  const position = { timeline, lsn: catchUp.endLsn ?? forkLsn }
  const finding = await archiveWorker(toHost)
    .hasWalBeyond({ group, site: to, ...position }, to)
    .then(
      (hasMore) => hasMore && `the archive has later WAL than ${to}${catchUp.problem ? ` (${catchUp.problem})` : ''}`,
    )
    .catch(tolerate(({ reason }) => `the archive may have later WAL than ${to}, but cannot be read (${reason})`))
  const command = `holdfast restore ${source} --target end-of-log --target timeline=${timeline}`
  if (finding) steps.waive('catchUpFromArchive', `${finding}. To get its commits in a new instance: ${command}`)
}

/**
 * Archives the remaining WAL of the old primary after the promotion. The standby has already received that WAL, but
 * point-in-time recovery needs it in the archive.
 */
export async function archiveRemainingWal(
  job: SwitchJob,
  drain: DrainSummary,
  rejoined?: RejoinOutcome,
): Promise<DrainSummary> {
  const options = { arrived: true, rejoined: rejoined?.isStarted ? rejoined : undefined }
  const lostIfSkipped = 'the last writes of the old primary may be missing from the archive'
  const pushed = await runOnOldHost(job, 'drainArchive', lostIfSkipped, () => pushRemainingWal(job, options), {
    describe: ({ detail }) => detail,
  })
  if (!pushed && job.isOldHostLost)
    return { ...(await archiveInheritedWal(job, { ...drain, reachable: false })), reachable: true }
  return {
    ...drain,
    segments: pushed?.segments ?? 0,
    detail: `${drain.detail}; ${pushed?.detail ?? 'its remaining WAL was not archived'}`,
  }
}

/**
 * Makes the new primary archive the WAL that it received from the old primary by streaming. This closes the gap in the
 * archive if the old primary could not archive its last segments. Does nothing if `drain` reports that no WAL is
 * missing.
 */
export async function archiveInheritedWal(
  { steps, plan: { group, to, toHost } }: SwitchJob,
  drain: DrainSummary,
): Promise<DrainSummary> {
  if (drain.reachable) return drain
  const archived = await steps.skippable(
    'archiveInherited',
    'the archive may have a gap right before the failover, which point-in-time recovery cannot cross',
    () => siteWorker(toHost).archiveInherited({ group, site: to }, to),
    ({ segments }) => `${plural(segments, 'WAL segment')} archived`,
  )
  return { ...drain, segments: drain.segments + (archived?.segments ?? 0) }
}

const pushRemainingWal = (
  { plan: { group, from, fromHost } }: SwitchJob,
  options: { arrived?: boolean; rejoined?: RejoinOutcome } = {},
) => siteWorker(fromHost, { scheduleToStartTimeout: '10s' }).drainArchive({ group, site: from, ...options }, from)

/** Describes the worst-case data loss of a failover for its report. */
export function describeDataLoss(
  { group, from, lag }: FailoverPlan,
  fence: FenceSummary,
  drain: DrainSummary,
  { lastCommitAt, lastCanary, forkLsn }: PromoteSummary,
): SwitchReport['loss'] {
  // Unlike a failback, a rebuild also works after a failover to the configured primary site.
  const lastCommit = lastCommitAt ?? lastCanary
  const survivor = lastCommit ? `the last commit that survived is from ${lastCommit}` : 'its time is unknown'
  const lacking = `after the WAL position ${forkLsn}; ${survivor}. To count and export them when ${from} can be read: holdfast standby rebuild ${group}`
  // This also applies to a synchronous group: a primary that still runs can be made to commit without its standby.
  if (!fence.verified) {
    const text = `unknown, because the fence was not verified: ${from} may have accepted writes, and may still accept them, ${lacking}`
    return { isZero: false, isUnknown: true, lastCanary, text }
  }
  if (fence.clean && drain.reachable)
    return {
      isZero: true,
      lastCanary,
      text: 'nothing was lost: the old primary stopped cleanly, and the new primary has all its writes',
    }
  if (lag.isConfirmed) return { isZero: true, lastCanary, text: `no acknowledged commit was lost: ${lag.text}` }
  if (drain.reachable) {
    const text = `only writes that were not in the WAL of the old primary when it failed: ${plural(drain.segments, 'WAL segment')} archived, and replayed up to ${drain.replayedLsn}`
    return { isZero: false, lastCanary, text }
  }
  return { isZero: false, lastCanary, text: `at most the writes of ${from} until its fence, ${lacking}` }
}
