/** The workflow that rebuilds the standby site of a failover group. */
import { workflowInfo } from '@temporalio/workflow'
import type { StandbyReport } from '../src/contract/failover.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { awaitStreaming, recordEvidence } from './failover-steps/rejoin.ts'
import { fenceStandbySite, NO_LOST_WRITES, rebuildSite, removeOldData } from './failover-steps/rewind-or-clone.ts'
import { startReadinessCheck } from './failover-steps/start-readiness-check.ts'
import { createStepRunner, type GroupJob } from './failover-steps/step-runner.ts'
import { control, siteWorker, WHILE_REPLAYING } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { tolerate, workflowFailure } from './lib/failure.ts'
import { unlessEmpty } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'
import { joinOtherNodes } from './failover-steps/patroni-nodes.ts'

const DATA_KIND_LABELS = { nothing: 'no data', standby: 'a standby', own: 'data that may exist nowhere else' }
/** How long to wait for a restarted standby to resume streaming. After this timeout, the standby is rebuilt. */
const RESTART_TIMEOUT_MS = 30_000

/**
 * Makes the non-primary site a streaming standby, while the primary keeps serving clients. Use it after a restore in
 * place, a lost disk, missing WAL, or a failover to the configured primary site.
 */
export const rebuildStandby = defineWorkflow('rebuildStandby', {
  kind: 'rebuildStandby',
  onEnd: startReadinessCheck,
  async execute({ group, discardOldData }, run) {
    // A child run never waits for an operator. Its parent reports the failure.
    const steps = createStepRunner(run, workflowInfo().parent ? undefined : createOperatorControl(run))
    const { sites } = await control.describeGroup({ group })
    const lock = {
      resources: [`group/${group}`],
      operation: 'rebuild' as const,
      description: `rebuild of the standby of ${group}`,
    }
    return withLocks(run, lock, async () => {
      run.phase('readiness')
      const plan = await probeAndPlan(group, sites, 'rebuild')
      const rebuilt = await rebuildIfNeeded({ run, steps, plan }, discardOldData)
      run.phase('ended')
      run.degradeIf(!rebuilt.lostWrites.known)
      return {
        group,
        primary: plan.from,
        standby: plan.to,
        ...rebuilt,
        guaranteesLost: unlessEmpty(steps.guaranteesLost),
        seconds: run.seconds,
      }
    })
  },
})

type RebuildOutcome = Pick<StandbyReport, 'method' | 'methodReason' | 'lostWrites' | 'keptDataDir'>

/**
 * Rebuilds the standby site, unless the standby is healthy or only needs a restart.
 *
 * @param discardOldData - If true, skips the check for writes that exist only on the standby, and deletes the standby's
 *   data without exporting such writes.
 */
async function rebuildIfNeeded(job: GroupJob, discardOldData: boolean): Promise<RebuildOutcome> {
  const { run, steps, plan } = job
  const { group, from: primary, fromHost, to: site, toHost, checks } = plan
  if (checks.every(({ ok }) => ok)) {
    if (plan.synchronous?.isLifted)
      await steps.required(['awaitStreaming', site], () => awaitStreaming(job, { site, primary }, fromHost))
    return finishWithoutRebuild(job, 'none')
  }
  const unreachable = checks.find(({ id, ok }) => !ok && id === 'host-answers')
  if (unreachable)
    throw workflowFailure('NOT_READY', `${group}: ${unreachable.detail}`, {
      object: site,
      next: `start a worker there: holdfast worker --roles host:${toHost}`,
    })

  run.phase('fence')
  await fenceStandbySite(job)
  if (discardOldData) return rebuildSite(job, { isDisposable: true })
  const data = await steps.skippable(
    ['check', site],
    'data that only this site has is exported if possible; otherwise its old data is kept',
    () => siteWorker(toHost).classifySiteData({ group, site, primary }, site),
    ({ kind }) => DATA_KIND_LABELS[kind],
  )
  // If an operator skipped the check, the data may exist nowhere else.
  const kind = data?.kind ?? 'own'
  if (kind === 'standby') {
    if (await tryRestartStandby(job)) return finishWithoutRebuild(job, 'restart')
    await fenceStandbySite(job)
  }
  return rebuildSite(job, { isDisposable: kind !== 'own' })
}

/**
 * Starts a stopped standby, and returns true if it resumes streaming. A successful restart avoids a rebuild, which can
 * take hours.
 */
function tryRestartStandby(job: GroupJob): Promise<boolean> {
  const { group, from: primary, fromHost, to: site, toHost, epoch } = job.plan
  const restart = async () => {
    await siteWorker(toHost).raiseStandbySettings({ group, site, primary, epoch }, site)
    await siteWorker(toHost, WHILE_REPLAYING).unfence({ group, site, epoch }, site)
    await awaitStreaming(job, { site, primary, timeoutMs: RESTART_TIMEOUT_MS }, fromHost)
    return true
  }
  return job.run.step(['start', site], restart, { describe: () => 'streaming' }).catch(tolerate(() => false))
}

/**
 * Ends the workflow for a standby that needs no rebuild. Deletes any old data directory left by an interrupted rebuild.
 */
async function finishWithoutRebuild(job: GroupJob, method: 'none' | 'restart'): Promise<RebuildOutcome> {
  const { from: primary, to: site, toHost } = job.plan
  await recordEvidence(job.plan, site, toHost)
  await joinOtherNodes(job, { site, primary }, toHost)
  return { method, lostWrites: NO_LOST_WRITES, keptDataDir: await removeOldData(job) }
}
