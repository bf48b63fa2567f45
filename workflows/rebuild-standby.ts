/** The workflow that rebuilds the standby site of a failover group. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { HostActivities } from '../activities/failover/host-steps.ts'
import type { FailoverActivities } from '../activities/failover/dns-and-probes.ts'
import type { FailoverPlan, StandbyReport } from '../src/contract/failover.ts'
import type { RebuildStandbyInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import { workflowFailure, parseInput, rootFailure } from './lib/failure.ts'
import { activitiesOnHost, CONTROL_OPTIONS } from './lib/activities.ts'
import { withLocks } from './lib/lock.ts'
import { probeAndPlan } from './failover-steps/probe-and-plan.ts'
import { NO_LOST_WRITES, rebuildSite, removeOldData } from './failover-steps/rewind-or-clone.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { createStepRunner, createUnattendedStepRunner, type StepRunner } from './failover-steps/step-runner.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

type SiteDataKind = Awaited<ReturnType<HostActivities['lookAtRetired']>>['had']
const DATA_KIND_LABELS: Record<SiteDataKind, string> = {
  nothing: 'new data',
  standby: 'a standby',
  own: 'data that may exist nowhere else',
}
/** Time within which a standby that was merely stopped resumes streaming. */
const RESTART_TIMEOUT_MS = 30_000

const { describeGroup } = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

/**
 * Makes the non-primary site a streaming standby, while the primary keeps serving clients. Use it after a restore in place, a lost disk,
 * missing WAL, or a failover to the configured primary site.
 */
export async function rebuildStandby(given: RebuildStandbyInput): Promise<StandbyReport & RunCompletion> {
  const { group, requestedBy, streamed } = parseInput('rebuildStandby', given)
  const view = createProgressReporter({ group, kind: 'rebuildStandby' })
  const lost: string[] = []
  // A child run never waits for an operator. Its parent reports the failure.
  const run = workflowInfo().parent ? createUnattendedStepRunner(view) : createStepRunner(view, createOperatorControl(view), lost)
  return withAuditRecord(
    view,
    { workflow: 'rebuildStandby', group, requestedBy },
    async () => {
      const started = Date.now()
      const { sites } = await describeGroup({ group })
      const resource = `group/${group}`
      const what = `rebuild of the standby of ${group}`
      return withLocks([resource], { work: 'rebuild', wait: false, what }, async () => {
        view.phase('readiness')
        const plan = await probeAndPlan(group, sites, 'rebuild')
        const rebuilt = await rebuildIfNeeded(plan, { view, run, streamed })
        view.phase('ended')
        return { group, primary: plan.from, standby: plan.to, ...rebuilt, seconds: (Date.now() - started) / 1000 }
      })
    },
    ({ lost: writes }) => (lost.length > 0 || !writes.known ? 'degraded' : 'success'),
  )
}

type RebuildOutcome = Pick<StandbyReport, 'method' | 'methodReason' | 'lost' | 'kept'>

interface RebuildStandbyOptions {
  view: ProgressReporter
  run: StepRunner
  /** True if the site streamed until it was fenced, so all its data came from the primary. */
  streamed: boolean
}

async function rebuildIfNeeded(plan: FailoverPlan, { view, run, streamed }: RebuildStandbyOptions): Promise<RebuildOutcome> {
  const { group, to: site, toHost, checks } = plan
  const broken = checks.filter(({ ok }) => !ok)
  if (broken.length === 0) return finishWithoutRebuild(plan, run)
  const unreachable = broken.find(({ name }) => name === 'host answers')
  if (unreachable)
    throw workflowFailure('NOT_READY', `${group}: ${unreachable.detail}`, {
      object: site,
      next: `start a worker there: holdfast worker --roles host:${toHost}`,
    })
  view.phase('fence')
  await fenceStandby(plan, run)
  if (streamed) return rebuildSite(plan, { view, run, worthless: true })
  const dataKind = await classifySiteData(plan, run)
  if (dataKind === 'standby' && (await tryRestartStandby(plan, view))) return finishWithoutRebuild(plan, run)
  if (dataKind === 'standby') await fenceStandby(plan, run)
  return rebuildSite(plan, { view, run, worthless: dataKind !== 'own' })
}

const fenceStandby = ({ group, to: site, toHost, epoch }: FailoverPlan, run: StepRunner) =>
  run<void>({
    name: `fence ${site}`,
    act: () => activitiesOnHost(toHost).retireStandby.executeWithOptions({ summary: `${site}, epoch ${epoch}` }, [{ group, site, epoch }]),
  })

/** Classifies the data of the fenced site. If an operator skips this step, assumes that the data exists nowhere else. */
async function classifySiteData({ group, from: primary, to: site, toHost }: FailoverPlan, run: StepRunner): Promise<SiteDataKind> {
  const found = await run<{ had: SiteDataKind }>({
    name: `check ${site}`,
    lostWhenSkipped: 'data that only this site has is exported if possible; otherwise its old data is kept',
    act: () => activitiesOnHost(toHost).lookAtRetired.executeWithOptions({ summary: site }, [{ group, site, primary }]),
    say: ({ had }) => DATA_KIND_LABELS[had],
  })
  return found?.had ?? 'own'
}

/** Starts the standby and returns true if it streams. This can save hours of copying. */
async function tryRestartStandby(
  { group, from: primary, fromHost, to: site, toHost, epoch }: FailoverPlan,
  view: ProgressReporter,
): Promise<boolean> {
  const step = `start ${site}`
  view.step(step, 'running')
  try {
    await activitiesOnHost(toHost).unfence.executeWithOptions({ summary: site }, [{ group, site, epoch }])
    await activitiesOnHost(fromHost, { close: '1m' }).awaitStreaming.executeWithOptions({ summary: site }, [
      { group, site, primary, epoch, timeoutMs: RESTART_TIMEOUT_MS },
    ])
    view.step(step, 'done', 'it streams')
    return true
  } catch (error) {
    if (isCancellation(error)) throw error
    view.step(step, 'failed', rootFailure(error).message)
    return false
  }
}

/** Handles a healthy standby. Only deletes old data that an interrupted rebuild may have left. */
async function finishWithoutRebuild(plan: FailoverPlan, run: StepRunner): Promise<RebuildOutcome> {
  const kept = await removeOldData(plan, run)
  return { method: 'none', lost: NO_LOST_WRITES, ...(kept !== undefined && { kept }) }
}
