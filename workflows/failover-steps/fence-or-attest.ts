/** Ensures that the old primary accepts no more writes: by stopping it, by a fence command, or by the confirmation of two people. */
import { ActivityFailure, TimeoutFailure } from '@temporalio/common'
import { isCancellation } from '@temporalio/workflow'
import type { FailoverPlan, FenceSummary } from '../../src/contract/failover.ts'
import type { Attestation } from '../../src/contract/updates-and-signals.ts'
import { control, siteWorker } from '../lib/activity-options.ts'
import { rootFailure, tolerate, workflowFailure } from '../lib/failure.ts'
import type { RetryOptions, SwitchJob } from './step-runner.ts'

const STEP_NAME = 'fenceOldPrimary'
/** The age after which a fence is probed again, even if the run has not waited for people. Temporal or a worker may have been down. */
const MAX_FENCE_AGE_MS = 60_000

/**
 * Fences the old primary: ensures that it accepts no more writes. Retries until that succeeds or an operator aborts the failover. If the
 * host is unreachable in an unplanned failover, operators may instead confirm that the server is down.
 */
export async function fenceOldPrimarySite(job: SwitchJob): Promise<FenceSummary> {
  const { run, operator, steps, plan, mode } = job
  let isHostReachable = plan.fromReachable
  let canAutoRetry = mode === 'unplanned'
  while (true) {
    await operator.gate()
    run.setStep(STEP_NAME, 'running', plan.from)
    try {
      const fence = await (isHostReachable ? fenceOnHost(job) : fenceByCommand(plan))
      run.setStep(STEP_NAME, 'done', describeFence(fence))
      return fence
    } catch (error) {
      if (isCancellation(error)) throw error
      const { code, message } = rootFailure(error)
      const problem = `${code}: ${message}`
      run.setStep(STEP_NAME, 'failed', problem)
      if (mode === 'unplanned' && isHostReachable && isActivityTimeout(error)) {
        // The host has failed since the plan was made, so fall back to the fence command.
        isHostReachable = false
      } else if (isHostReachable && canAutoRetry && code === 'FENCE_UNVERIFIED') {
        // Retries once without an operator. Fencing is idempotent, and the second attempt may succeed.
        canAutoRetry = false
      } else if (mode === 'planned' || isHostReachable) {
        const outcome = await steps.park({ name: STEP_NAME, action: () => finishFence(job, problem), describe: describeFence }, error)
        if (typeof outcome === 'object') return outcome.result
      } else {
        const decision = await awaitManualConfirmation(job, problem)
        if (decision !== 'retry') return toAttestedFence(decision)
        // The worker may be running again, and a fence on the host is more reliable than a fence command.
        isHostReachable = true
      }
    }
  }
}

/**
 * Retries a failed fence automatically, unless the primary serves clients. Stopping it would start an outage at a time that nobody has
 * chosen, and the standby may no longer be ready.
 */
async function finishFence(job: SwitchJob, problem: string): Promise<FenceSummary> {
  const { group, from, fromHost } = job.plan
  if ((await siteWorker(fromHost).inspect({ group, site: from }, from)).role !== 'primary') return fenceOnHost(job)
  throw workflowFailure('NOT_READY', `${from} serves clients, and a retry would stop it. The fence had failed with ${problem}`, {
    details: { needsOperator: true },
  })
}

/**
 * Returns a function that throws FENCE_UNVERIFIED if the old primary runs again, because people may undo a fence while the run waits. The
 * function then also marks `fence` as unverified and unclean. It probes nothing in a switch that has not been delayed.
 */
export function watchFence({ run, steps, plan: { group, from, to, toHost } }: SwitchJob, fence: FenceSummary): () => Promise<void> {
  const [fencedAt, waitedSeconds] = [Date.now(), run.waitingSeconds]
  return async () => {
    if (run.waitingSeconds === waitedSeconds && Date.now() - fencedAt < MAX_FENCE_AGE_MS) return
    const { signs } = await siteWorker(toHost).signsOfLife({ group, site: from, standby: to, brief: true }, from)
    if (signs.length === 0) return
    if (fence.verified) steps.waive(STEP_NAME, `${from} was started after its fence, so ${to} may lack its later writes`)
    Object.assign(fence, { verified: false, clean: false })
    throw workflowFailure('FENCE_UNVERIFIED', `Cannot promote ${to}: ${from} was started again after its fence: ${signs.join('; ')}`, {
      object: from,
      details: { needsOperator: true },
      next: run.view.isIrreversible
        ? `stop ${from} and prevent its restart, then retry the step. To keep ${from} as the primary, check that ${to} is a standby, and terminate the run in Temporal`
        : `check the group, then start the failover again if it is still needed: holdfast standby check ${group}`,
    })
  }
}

function describeFence({ clean, disconnected = [] }: FenceSummary): string {
  return `${clean ? 'clean stop, confirmed' : 'verified'}${disconnected.length > 0 ? `; disconnected ${disconnected.join(', ')}` : ''}`
}

/**
 * Returns the retry options of the steps that lead to the promotion. Only a fence on the host blocks a restart. After any other fence, the
 * old primary may come back while the run is parked, so a person must decide to continue.
 */
export const getPromotionRetryOptions = ({ method }: FenceSummary): RetryOptions => ({ needsOperator: method !== 'stop-instance' })

/** Waits for two operators to confirm that the old primary is down. Rejects the confirmation if probes show that the server still runs. */
async function awaitManualConfirmation({ run, operator, plan }: SwitchJob, firstProblem: string): Promise<Attestation | 'retry'> {
  let problem = firstProblem
  while (true) {
    const decision = await operator.awaitAttestation(STEP_NAME, problem)
    if (decision === 'retry') return decision
    const people = `${decision.actor} and ${decision.secondPerson}`
    run.setStep(STEP_NAME, 'running', `checking whether ${plan.from} is still running`)
    const contradiction = await probeOldPrimary(plan).catch(
      tolerate(({ message }) => `Holdfast cannot tell whether ${plan.from} still runs: ${message}`),
    )
    if (contradiction === undefined) {
      run.setStep(STEP_NAME, 'done', `confirmed by ${people}`)
      return decision
    }
    problem = `FENCE_UNVERIFIED: the confirmation of ${people} is not accepted: ${contradiction}`
    run.setStep(STEP_NAME, 'failed', problem)
  }
}

/**
 * Checks an operator's claim that the old primary is down, by probing it from the standby's host and from the control worker. Returns a
 * message if the old primary still runs, and otherwise undefined.
 */
async function probeOldPrimary({ group, from, fromHost, to, toHost }: FailoverPlan): Promise<string | undefined> {
  const input = { group, site: from, standby: to }
  const probes = await Promise.all([siteWorker(toHost).signsOfLife(input, from), control.signsOfLife(input, from)])
  const signs = [...new Set(probes.flatMap((probe) => probe.signs))]
  if (signs.length === 0) return undefined
  return `${from} still runs: ${signs.join('; ')}. Start a worker there with --roles host:${fromHost}, then retry the step; or power off its host, then confirm again`
}

/**
 * Stops the old primary and blocks further writes (fencing), through the Holdfast worker on its host. Only that worker can shut the server
 * down cleanly. A planned switchover waits up to a minute for the worker to take the task, so that a crashed worker has time to restart.
 */
function fenceOnHost({ plan: { group, from, fromHost, epoch }, mode }: SwitchJob): Promise<FenceSummary> {
  const worker = siteWorker(fromHost, mode === 'planned' ? { scheduleToStartTimeout: '1m' } : {})
  return worker.fenceOldPrimary({ group, site: from, epoch, mode }, `${from}, epoch ${epoch}`)
}

/**
 * Runs the user's fence command, which must stop the old primary, and then probes the old primary from the standby's host. The probe
 * detects a misconfigured command that stopped the wrong host and reported success.
 */
async function fenceByCommand({ group, from, to, toHost }: FailoverPlan): Promise<FenceSummary> {
  const fence = await control.fenceByCommand({ group, site: from }, from)
  const { signs } = await siteWorker(toHost).signsOfLife({ group, site: from, standby: to, brief: true }, from)
  if (signs.length === 0) return fence
  throw workflowFailure(
    'FENCE_UNVERIFIED',
    `the command that fences ${from} reported success, but ${from} still runs: ${signs.join('; ')}`,
    {
      object: from,
      next: `power off the host of ${from} or correct the command, then run: holdfast run retry-step <run> <step> --reason <text>`,
    },
  )
}

const isActivityTimeout = (error: unknown): boolean => error instanceof ActivityFailure && error.cause instanceof TimeoutFailure

function toAttestedFence({ actor, secondPerson, reason }: Attestation): FenceSummary {
  const attestedBy = `${actor} and ${secondPerson}: ${reason}`
  return { verified: false, method: 'attested', clean: false, killed: 0, preparedTransactions: [], attestedBy, seconds: {} }
}

/**
 * Lets the old primary accept writes again when a failover is rolled back. First increments the epoch (fencing token) on the standby. The
 * standby then rejects any delayed promotion request from this failover, which would otherwise create a second primary.
 *
 * @throws PAST_NO_RETURN if the standby is already promoted.
 */
export async function rollBackFence({ group, from, fromHost, fromReachable, to, toHost, epoch }: FailoverPlan): Promise<void> {
  const { promoted } = await siteWorker(toHost).revokePromotion({ group, site: to, epoch: epoch + 1 })
  if (promoted) throw workflowFailure('PAST_NO_RETURN', `${to} is promoted`, { object: to })
  if (fromReachable) await siteWorker(fromHost).unfence({ group, site: from, epoch: epoch + 1 })
  else await control.releaseFence({ group, site: from })
}
