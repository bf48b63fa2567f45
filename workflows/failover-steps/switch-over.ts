/** The sequence that failover and failback share: fence, drain, promote, redirect clients and test a write. */
import { CancellationScope, isCancellation } from '@temporalio/workflow'
import {
  type DrainSummary,
  type FenceSummary,
  listFindings,
  type PromoteSummary,
  type SwitchReport,
} from '../../src/contract/failover.ts'
import { plural } from '../../src/core/format.ts'
import { measureRecovery } from '../../src/core/measurement.ts'
import { control, controlWith, siteWorker } from '../lib/activity-options.ts'
import { getDrillRules } from '../lib/drill-child.ts'
import { getTargetChanges, rootFailure, tolerate, workflowFailure } from '../lib/failure.ts'
import { unlessEmpty } from '../lib/run-state.ts'
import { continueUnplanned } from './continue-unplanned.ts'
import { correctTarget } from './correct-target.ts'
import {
  archiveInheritedWal,
  archiveRemainingWal,
  awaitStreamedWal,
  describeDataLoss,
  drainWal,
  reportLeftWal,
} from './drain-and-data-loss.ts'
import {
  describeAbandonedSwitch,
  fenceOldPrimarySite,
  getPromotionRetryOptions,
  watchFence,
} from './fence-or-attest.ts'
import { measureSwitchLoss, type PhaseTimer } from './measure-switch.ts'
import { PlanSteps } from './plan-steps.ts'
import { markUnprotected } from './protect-primary.ts'
import { recordPossibleLoss } from './record-lost-writes.ts'
import { beginRejoin, liftSynchronous, recordEvidence } from './rejoin.ts'
import type { SwitchJob } from './step-runner.ts'
import { joinOtherNodes, recordPromotionOnNodes } from './patroni-nodes.ts'

/**
 * Executes an approved failover plan: fences (stops) the old primary, waits for its WAL, and promotes the standby. A
 * failure or cancellation before the first irreversible step restarts the old primary. From that step on, the run
 * cannot be cancelled. A planned switch also makes the old primary a standby, which rejects clients until `openOldSite`
 * is called.
 */
export async function switchOver(job: SwitchJob, clock: PhaseTimer): Promise<SwitchReport> {
  const { run, operator, steps, plan } = job
  job.isOldHostLost = !plan.fromReachable
  steps.onCorrect((changes) => correctTarget(job, changes))
  if (job.mode === 'planned') {
    steps.onContinue((request) => continueUnplanned(job, request))
    await prepareStop(job)
    clock.mark('approval')
    clock.startPlannedOutage()
  }
  try {
    run.phase('fence')
    const ownSteps = new PlanSteps(job)
    await ownSteps.run('before')
    const fence = await fenceOldPrimarySite(job)
    job.fence = fence
    const requireFence = watchFence(job, fence)
    clock.mark('fence')

    run.phase('drain')
    const streamed = await awaitStreamedWal(job, fence)
    // If the switch has continued as an unplanned failover, the steps of only that mode have not run yet.
    await ownSteps.run('before')

    // The point of no return is passed before any irreversible activity is scheduled. Otherwise a lost reply could lead
    // to unfencing the old primary after a promotion.
    await operator.gate()
    await checkFence(job, fence, requireFence)
    // The run may have been aborted or cancelled during the probe.
    await operator.gate()
    run.passPointOfNoReturn()
    // A cancellation from here on would leave the old primary fenced and no site promoted.
    return CancellationScope.nonCancellable(() =>
      completeSwitchOver(job, clock, { ownSteps, requireFence, fence, streamed }),
    )
  } catch (error) {
    const { code, reason } = rootFailure(error)
    if (code !== 'ABORTED' || !job.isOldHostLost) throw error
    const { state, failover } = describeAbandonedSwitch(plan)
    throw workflowFailure(code, `${reason}. ${state}`, { next: failover })
  }
}

/**
 * Probes the fence before the point of no return. If the target has changed, the run waits here, where it can still be
 * rolled back.
 */
async function checkFence({ steps }: SwitchJob, fence: FenceSummary, requireFence: () => Promise<void>): Promise<void> {
  const probe = () =>
    requireFence().then(
      () => undefined,
      (error: unknown) => (getTargetChanges(error) || isCancellation(error) ? Promise.reject(error) : error),
    )
  const failure = await probe().catch(() =>
    steps.required('checkFence', probe, undefined, getPromotionRetryOptions(fence)),
  )
  // A probe that could not run is repeated before the promotion.
  if (rootFailure(failure).code === 'FENCE_UNVERIFIED') throw failure
}

/**
 * Prepares the primary for a quick shutdown, to shorten a planned switchover. A failure is ignored, because it only
 * costs time.
 *
 * @throws NOT_READY if the standby no longer receives WAL. A stop of the primary would then be an outage without a
 *   switch.
 */
async function prepareStop({ run, plan: { group, from: site, fromHost, to } }: SwitchJob): Promise<void> {
  const prepared = await run
    .step(
      'prepareStop',
      () => siteWorker(fromHost, { scheduleToStartTimeout: '6s' }).prepareStop({ group, site }, site),
      {
        detail: site,
        describe: ({ waiting }) =>
          waiting > 1 ? `${waiting} WAL segments will be archived after the switchover` : undefined,
      },
    )
    .catch(tolerate(() => undefined))
  if (prepared?.isStandbyCutOff)
    throw workflowFailure(
      'NOT_READY',
      `Cannot switch: ${to} has stopped receiving the WAL of ${site}, which is still the primary`,
      {
        object: to,
        next: `repair the replication, and start again: holdfast standby check ${group}`,
      },
    )
}

/**
 * Promotes the standby. The run can be rolled back again while a worker's refusal is on record for every attempt, and
 * no other irreversible step has run.
 */
function promoteStandby(
  { run, operator, steps, plan, mode }: SwitchJob,
  { requireFence, fence, streamed }: { requireFence(): Promise<void>; fence: FenceSummary; streamed?: DrainSummary },
): Promise<PromoteSummary> {
  const { group, to, toHost, epoch } = plan
  const mustReach = streamed && fence.lsn && fence.timeline ? { lsn: fence.lsn, timeline: fence.timeline } : undefined
  // Otherwise the run has archived the last WAL or lifted synchronous replication. A drill could lose its lock.
  let isUntouched = streamed !== undefined && (mode === 'planned' || !plan.synchronous?.names) && !getDrillRules()

  const send = async () => {
    await requireFence()
    // Nothing is awaited from here until the activity is scheduled, so no abort request can arrive in between.
    operator.throwIfAborted()
    run.passPointOfNoReturn()
    const pendingFence = fence.verified ? (fence.method === 'command' ? 'command' : undefined) : 'attested'
    return siteWorker(toHost)
      .promoteReplica(
        { group, site: to, epoch, mustReach, attested: !fence.verified, pendingFence },
        `${to}, epoch ${epoch}`,
      )
      .catch((error: unknown) => {
        // Temporal records only the last attempt of an activity. `canReschedule` says that it was also the first.
        isUntouched &&= getTargetChanges(error) !== undefined && rootFailure(error).details.canReschedule === true
        throw error
      })
  }
  const attempt = () =>
    send().catch((error: unknown) => {
      if (isUntouched && getTargetChanges(error)) run.returnBeforePointOfNoReturn()
      throw error
    })
  const describe = ({ timeline, isArchiveSkipped }: PromoteSummary) =>
    `timeline ${timeline}${isArchiveSkipped ? '; restore_command hung, so the standby was restarted and promoted without the archive' : ''}`
  return steps.required('promoteReplica', attempt, describe, getPromotionRetryOptions(fence))
}

async function completeSwitchOver(
  job: SwitchJob,
  clock: PhaseTimer,
  {
    ownSteps,
    requireFence,
    fence,
    streamed,
  }: { ownSteps: PlanSteps; requireFence(): Promise<void>; fence: FenceSummary; streamed?: DrainSummary },
): Promise<SwitchReport> {
  const { run, steps, plan, mode } = job
  const { group, from, to, toHost, epoch } = plan
  const drained = streamed ?? (await drainWal(job, fence))
  clock.mark('drain')

  run.phase('promote')
  if (mode === 'unplanned') await liftSynchronous(job, to, toHost)
  const promote = await promoteStandby(job, { requireFence, fence, streamed })
  clock.mark('promote')
  if (mode === 'unplanned') markUnprotected(job)

  // Synchronous commits wait for the old primary, so it starts while the clients are redirected.
  const finishRejoin = mode === 'planned' && plan.synchronous?.names ? beginRejoin(job) : undefined

  run.phase('traffic')
  // A name server that did not answer for the plan gets one attempt before the run asks an operator.
  const dnsWorker = plan.traffic.includes(null) ? controlWith({ retry: { maximumAttempts: 1 } }) : control
  const unchanged = plan.traffic.length > 0 ? 'already up to date' : 'no DNS record is configured'
  const traffic = await steps.skippable(
    'updateDns',
    'clients are not sent to the new primary',
    () => dnsWorker.updateDns({ group, to, previous: plan.traffic }, `to ${to}`),
    ({ changed, confirmedBy }) => (changed ? `confirmed by ${confirmedBy.join(', ')}` : unchanged),
  )
  await ownSteps.releaseClients(traffic?.dnsCacheExpiresAt)
  // The user's steps may write to the database, so they need the standby too.
  let rejoined = await finishRejoin?.()
  await ownSteps.run('after')
  clock.mark('traffic')

  run.phase('first successful write')
  const testWrite = await steps.skippable(
    'checks',
    'no write on the new primary was tested',
    () => control.firstWrite({ group, site: to, epoch }, to),
    ({ checks }) => plural(checks.length, 'check'),
  )
  clock.mark('firstWrite')

  const recoveryTime = clock.measure(testWrite !== undefined)
  await recordPromotionOnNodes(plan)
  const drain = streamed ? await archiveRemainingWal(job, streamed, rejoined) : await archiveInheritedWal(job, drained)
  await reportLeftWal(job, drain, promote)
  if (mode === 'planned') rejoined ??= await beginRejoin(job)()
  if (rejoined?.isStreaming) await recordEvidence(plan, from, plan.fromHost)
  if (rejoined?.isStreaming) await joinOtherNodes(job, { site: from, primary: to }, plan.fromHost)
  const loss = describeDataLoss(plan, fence, drain, promote)
  await recordPossibleLoss(job, { loss, drain, promote }, clock.getFenceTime())

  // Even without a lost acknowledged commit, logical replication may have passed on WAL that the new primary lacks.
  const outcome = { lostWrites: !fence.verified || !drain.reachable, noStandby: !rejoined?.isStreaming }
  for (const finding of listFindings(plan.checks.filter(({ appliesIf }) => appliesIf && outcome[appliesIf])))
    steps.waive('promoteReplica', finding)
  return {
    group,
    mode: job.mode,
    from,
    to,
    epoch,
    measurement: measureRecovery(
      job.objectives,
      recoveryTime,
      measureSwitchLoss({ loss, drain, promote }, clock.getFenceTime()),
    ),
    phases: clock.phases,
    fence,
    fenceVerified: fence.verified,
    drain,
    promote,
    loss,
    firstWrite: testWrite ?? { at: '', site: to, checks: [] },
    dnsCacheExpiresAt: traffic?.dnsCacheExpiresAt || undefined,
    isStandbyStreaming: rejoined?.isStreaming ?? false,
    notes: unlessEmpty(listFindings(plan.checks.filter(({ appliesIf }) => !appliesIf))),
  }
}
