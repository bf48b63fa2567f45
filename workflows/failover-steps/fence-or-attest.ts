/**
 * Ensures that the old primary accepts no more writes: by stopping it, by a fence command, or by the confirmation of
 * two people.
 */
import { CancellationScope, condition } from '@temporalio/workflow'
import type { FailoverPlan, FenceSummary } from '../../src/contract/failover.ts'
import type { Attestation } from '../../src/contract/updates-and-signals.ts'
import { control, controlWith, siteWorker } from '../lib/activity-options.ts'
import { getTargetChanges, isActivityTimeout, rootFailure, tolerate, workflowFailure } from '../lib/failure.ts'
import type { RetryOptions, SwitchJob } from './step-runner.ts'
import { listSiteHosts, runOnHosts, unfenceHosts } from './patroni-nodes.ts'

const STEP_NAME = 'fenceOldPrimary'
/**
 * The age after which a fence is probed again, even if the run has not waited for people. Temporal or a worker may have
 * been down.
 */
const MAX_FENCE_AGE_MS = 60_000
/** How long a fence command may run before operators can attest the fence instead. */
const COMMAND_PATIENCE_MS = 6_000
/** How long the worker on the old primary's host may take to start a step. */
const WORKER_TIMEOUT = '10s'

/**
 * The ways in which a run has tried to fence. A failed attempt may have had an effect, so a rollback undoes each of
 * them.
 */
interface FenceAttempts {
  onHost?: boolean
  byCommand?: boolean
  /** True if a fence command has isolated the host. */
  isIsolated?: boolean
}

/**
 * Fences the old primary: ensures that it accepts no more writes. Retries until that succeeds or an operator aborts the
 * failover. If the host is unreachable in an unplanned failover, operators may instead confirm that the server is down.
 * Registers the rollback.
 */
export async function fenceOldPrimarySite(job: SwitchJob): Promise<FenceSummary> {
  const { run, operator, steps } = job
  const attempts: FenceAttempts = {}
  run.onRollback('unfence', () => rollBackFence(job, attempts), 'FENCE_UNVERIFIED')
  let canAutoRetry = true
  if (job.isOldHostLost) await fenceAnsweringNodes(job, attempts)
  while (true) {
    await operator.gate()
    run.setStep(STEP_NAME, 'running', job.plan.from)
    if (job.isOldHostLost) {
      const fence = await fenceLostHost(job, attempts)
      attempts.isIsolated = fence?.method === 'command'
      if (fence) return fence
      // The worker may be running again, and a fence on the host is more reliable than a fence command.
      job.isOldHostLost = false
      continue
    }
    try {
      attempts.onHost = true
      const fence = await fenceOnHost(job)
      run.setStep(STEP_NAME, 'done', describeFence(fence))
      return fence
    } catch (error) {
      const problem = showFailure(job, error)
      if (job.mode === 'unplanned' && isActivityTimeout(error)) {
        // The host has failed since the plan was made, so fall back to the fence command.
        job.isOldHostLost = true
      } else if (job.mode === 'unplanned' && canAutoRetry && rootFailure(error).code === 'FENCE_UNVERIFIED') {
        // Retries once without an operator. Fencing is idempotent, and the second attempt may succeed.
        canAutoRetry = false
      } else {
        const step = {
          name: STEP_NAME,
          action: () => finishFence(job, problem),
          describe: describeFence,
          canContinue: true,
        } as const
        const outcome = await steps.park(step, error)
        if (typeof outcome === 'object') return outcome.result
      }
    }
  }
}

/** Marks the step as failed, and returns the description of the error. Rethrows a cancellation. */
function showFailure({ run }: SwitchJob, error: unknown): string {
  const problem = tolerate(({ code, message }) => `${code}: ${message}`)(error)
  run.setStep(STEP_NAME, 'failed', problem)
  return problem
}

/**
 * Fences an unreachable host with the fence command, or by the confirmation of two operators. They may confirm while a
 * slow command still runs. A confirmation is rejected if probes show that the server is alive.
 *
 * @returns Undefined if an operator retries the step.
 */
async function fenceLostHost(job: SwitchJob, attempts: FenceAttempts): Promise<FenceSummary | undefined> {
  attempts.byCommand = true
  while (true) {
    try {
      return await awaitCommandOrAttestation(job)
    } catch (error) {
      // A confirmation cannot be checked either while the workers refuse the run's target.
      if (!getTargetChanges(error)) throw error
      showFailure(job, error)
      await job.steps.park({ name: STEP_NAME, action: () => fenceByCommand(job.plan), needsOperator: true }, error)
    }
  }
}

async function awaitCommandOrAttestation(job: SwitchJob): Promise<FenceSummary | undefined> {
  const { run, operator, plan } = job
  let refusal: unknown
  let fence: FenceSummary | undefined
  let problem: string | undefined
  const scope = new CancellationScope()
  const runCommand = async () => {
    try {
      fence = await fenceByCommand(plan)
    } catch (error) {
      if (scope.consideredCancelled) return
      if (getTargetChanges(error)) refusal = error
      problem = showFailure(job, error)
      operator.showProblem(STEP_NAME, problem)
    }
  }
  const command = scope.run(runCommand).catch(() => {})
  try {
    await condition(() => Boolean(fence ?? problem), COMMAND_PATIENCE_MS)
    while (!fence) {
      const slow = `the command that fences ${plan.from} has not finished. The run continues by itself if the command succeeds`
      if (refusal) throw refusal
      const decision = await operator.awaitAttestation(STEP_NAME, problem ?? slow, () => Boolean(fence ?? refusal))
      if (fence || refusal) continue
      if (decision === 'retry') return undefined
      const people = `${decision.actor} and ${decision.secondPerson}`
      run.setStep(STEP_NAME, 'running', `checking whether ${plan.from} is still running`)
      const contradiction = await probeOldPrimary(plan).catch((error: unknown) => {
        if (getTargetChanges(error)) throw error
        return tolerate(({ message }) => `Holdfast cannot tell whether ${plan.from} still runs: ${message}`)(error)
      })
      if (fence) break
      if (contradiction === undefined) {
        run.setStep(STEP_NAME, 'done', `confirmed by ${people}`)
        return toAttestedFence(decision)
      }
      problem = `FENCE_UNVERIFIED: the confirmation of ${people} is not accepted: ${contradiction}`
      run.setStep(STEP_NAME, 'failed', problem)
    }
    run.setStep(STEP_NAME, 'done', describeFence(fence))
    return fence
  } catch (error) {
    // The rollback releases the fence, so the command must have ended by then.
    scope.cancel()
    await command
    throw error
  } finally {
    scope.cancel()
  }
}

/**
 * Retries a failed fence automatically, unless the primary serves clients. Stopping it would start an outage at a time
 * that no operator has chosen, and the standby may no longer be ready.
 */
async function finishFence(job: SwitchJob, problem: string): Promise<FenceSummary> {
  const { group, from, fromHost } = job.plan
  const facts = await runOnHosts(listSiteHosts(job.plan, from, fromHost), (host) =>
    siteWorker(host).inspect({ group, site: from }, from),
  )
  if (facts.every(({ role }) => role !== 'primary')) return fenceOnHost(job)
  throw workflowFailure(
    'NOT_READY',
    `${from} serves clients, and a retry would stop it. The fence had failed with ${problem}`,
    {
      details: { needsOperator: true },
    },
  )
}

/**
 * Returns a function that throws FENCE_UNVERIFIED if the old primary runs again, because people may undo a fence while
 * the run waits. The function then also marks `fence` as unverified and unclean. It probes nothing in a switch that has
 * not been delayed.
 */
export function watchFence({ run, steps, plan }: SwitchJob, fence: FenceSummary): () => Promise<void> {
  const { group, from, to, toHost } = plan
  const fencedAt = Date.now()
  const waitedSeconds = run.waitingSeconds
  return async () => {
    if (run.waitingSeconds === waitedSeconds && Date.now() - fencedAt < MAX_FENCE_AGE_MS) return
    const { signs } = await siteWorker(toHost).signsOfLife({ group, site: from, standby: to, brief: true }, from)
    if (signs.length === 0) return
    distrustFence({ steps, plan }, fence)
    throw workflowFailure(
      'FENCE_UNVERIFIED',
      `Cannot promote ${to}: ${from} was started again after its fence: ${signs.join('; ')}`,
      {
        object: from,
        details: { needsOperator: true },
        next: run.view.isIrreversible
          ? `stop ${from} and prevent its restart, then retry the step. To keep ${from} as the primary, check that ${to} is a standby, and terminate the run in Temporal`
          : `check the group, then start the failover again if it is still needed: holdfast standby check ${group}`,
      },
    )
  }
}

/**
 * Verifies the fence with the corrected settings of the sites, in the way in which it was made. Does nothing before the
 * fence. After the promotion, the old primary may run as a standby, and is only probed.
 *
 * @throws FENCE_UNVERIFIED if the old primary runs.
 */
export async function verifyFenceAgain(job: SwitchJob): Promise<void> {
  const { run, steps, plan, fence } = job
  const { group, from, to, toHost } = plan
  if (!fence) return
  await run.step('checkFence', async () => {
    const isPromoted = (await siteWorker(toHost).identifySite({ group, site: to }, to)).role === 'primary'
    const problem = isPromoted
      ? (await isAcceptingWrites(plan)) && `${from} accepts writes`
      : await probeOldPrimary(plan)
    if (problem) throw workflowFailure('FENCE_UNVERIFIED', problem, { object: from })
    if (isPromoted) return
    if (fence.method === 'command') await fenceByCommand(plan)
    if (fence.method !== 'stop-instance' || job.isOldHostLost) return

    // A host that was lost after its fence must not block the promotion. Its server still cannot start.
    const again = await fenceOnHost({ ...job, mode: 'unplanned' }).catch((error: unknown) => {
      if (!isActivityTimeout(error)) throw error
    })
    if (again && again.lsn !== fence.lsn) distrustFence({ steps, plan }, fence)
  })
}

/** Records that the old primary has run since its fence. */
function distrustFence({ steps, plan: { from, to } }: Pick<SwitchJob, 'steps' | 'plan'>, fence: FenceSummary): void {
  if (fence.verified) steps.waive(STEP_NAME, `${from} was started after its fence, so ${to} may lack its later writes`)
  Object.assign(fence, { verified: false, clean: false })
}

function describeFence({ clean, disconnected = [] }: FenceSummary): string {
  return `${clean ? 'clean stop, confirmed' : 'verified'}${disconnected.length > 0 ? `; disconnected ${disconnected.join(', ')}` : ''}`
}

/**
 * Returns the retry options of the steps that lead to the promotion. Only a fence on the host blocks a restart. After
 * any other fence, the old primary may come back while the run is parked, so a person must decide to continue.
 */
export const getPromotionRetryOptions = ({ method }: FenceSummary): RetryOptions => ({
  needsOperator: method !== 'stop-instance',
})

/**
 * Checks an operator's claim that the old primary is down, by probing it from the standby's host and from the control
 * worker. Returns a message if the old primary still runs, and otherwise undefined.
 */
async function probeOldPrimary({ group, from, fromHost, to, toHost }: FailoverPlan): Promise<string | undefined> {
  const input = { group, site: from, standby: to }
  const probes = await Promise.all([
    siteWorker(toHost).signsOfLife(input, from),
    control.signsOfLife({ ...input, brief: true }, from),
  ])
  const signs = [...new Set(probes.flatMap((probe) => probe.signs))]
  if (signs.length === 0) return undefined
  return `${from} still runs: ${signs.join('; ')}. Start a worker there with --roles host:${fromHost}, then retry the step; or power off its host, then confirm again`
}

/**
 * Stops the old primary and blocks further writes (fencing), through the Holdfast worker on its host. Only that worker
 * can shut the server down cleanly.
 */
function fenceOnHost(job: SwitchJob): Promise<FenceSummary> {
  return job.plan.nodes?.[job.plan.from] ? fenceAllNodes(job) : fenceServer(job, job.plan.fromHost)
}

function fenceServer({ plan: { group, from, epoch }, mode }: SwitchJob, host: string): Promise<FenceSummary> {
  const worker = siteWorker(host, { scheduleToStartTimeout: WORKER_TIMEOUT })
  return worker.fenceOldPrimary({ group, site: from, epoch, mode }, `${from}, epoch ${epoch}`)
}

/**
 * Fences every node of a Patroni cluster. Returns the result of its last leader, which becomes `plan.fromHost`: it may
 * have changed.
 */
async function fenceAllNodes(job: SwitchJob): Promise<FenceSummary> {
  const { plan, mode } = job
  const fences = await runOnHosts(listSiteHosts(plan, plan.from, plan.fromHost), async (host) => ({
    host,
    ...(await fenceServer(job, host)),
  }))
  const leaders = fences.filter(({ isReplica }) => !isReplica).sort((a, b) => (b.timeline ?? 0) - (a.timeline ?? 0))
  if (mode === 'planned' && leaders.length === 0)
    throw workflowFailure(
      'FENCE_UNVERIFIED',
      `${plan.from} is fenced, but had no leader, so the end of its WAL is unknown`,
      {
        next: 'holdfast run continue-unplanned <run> --reason <text>',
      },
    )
  const { host, ...fence } = (leaders[0] ?? fences[0]) as (typeof fences)[number]
  plan.fromHost = host
  return fence
}

/**
 * Fences the nodes of a partly lost cluster that still answer, because Patroni could promote them. The probes find any
 * that fails.
 */
async function fenceAnsweringNodes(job: SwitchJob, attempts: FenceAttempts): Promise<void> {
  const { nodes, from, silentHosts = [] } = job.plan
  const hosts = nodes?.[from]?.filter((host) => !silentHosts.includes(host)) ?? []
  if (hosts.length === 0) return
  await job.operator.gate()
  attempts.onHost = true
  await job.run
    .step(['fence', hosts.join(', ')], () => runOnHosts(hosts, (host) => fenceServer(job, host)))
    .catch(tolerate(() => undefined))
}

/**
 * Runs the user's fence command, which must stop the old primary, and then probes the old primary from the standby's
 * host. The probe detects a misconfigured command that stopped the wrong host and reported success.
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

function toAttestedFence({ actor, secondPerson, reason }: Attestation): FenceSummary {
  const attestedBy = `${actor} and ${secondPerson}: ${reason}`
  return {
    verified: false,
    method: 'attested',
    clean: false,
    killed: 0,
    preparedTransactions: [],
    attestedBy,
    seconds: {},
  }
}

/**
 * Lets the old primary accept writes again when a failover is rolled back. First increments the epoch (fencing token)
 * on the standby. The standby then rejects any delayed promotion request from this failover, which would otherwise
 * create a second primary.
 *
 * @throws PAST_NO_RETURN if the standby is already promoted.
 */
async function rollBackFence({ run, steps, plan }: SwitchJob, attempts: FenceAttempts): Promise<void> {
  const { group, from, fromHost, to, toHost } = plan
  const epoch = plan.epoch + 1
  const consequence = `Until this step succeeds, ${from} stays stopped, and skipping the step ends the run in that state`
  const undo = <T>(action: () => Promise<T>, waitsAt?: string[]) => steps.undo('unfence', consequence, action, waitsAt)

  // A standby that runs but does not answer may have another port than the configured one.
  const revoke = () => siteWorker(toHost).revokePromotion({ group, site: to, epoch })
  const { promoted } = await undo(revoke, ['STANDBY_UNHEALTHY', 'SOURCE_UNREACHABLE']).catch((error: unknown) => {
    const { state, failover } = describeAbandonedSwitch(plan)
    throw workflowFailure(
      'FENCE_UNVERIFIED',
      `Cannot undo the fence of ${from}: ${rootFailure(error).reason}. ${state}`,
      {
        object: from,
        next: `make ${to} and its worker reachable with the settings in holdfast.yaml; then, ${failover}`,
      },
    )
  })
  if (promoted) throw workflowFailure('PAST_NO_RETURN', `${to} is promoted`, { object: to })

  // One failure does not prevent the other undo.
  const failures: unknown[] = []
  const collect = (error: unknown) => failures.push(error)
  if (attempts.byCommand)
    await undo(() => controlWith({ scheduleToCloseTimeout: '1m' }).releaseFence({ group, site: from })).catch(collect)
  const hosts = listSiteHosts(plan, from, fromHost).sort(
    (a, b) => Number(isSilent(plan, a)) - Number(isSilent(plan, b)),
  )
  if (attempts.onHost) await undo(() => unfenceHosts(hosts, { group, site: from, epoch })).catch(collect)
  if (failures.length === 0) return

  // A fence that never took effect needs no undo.
  const [error] = failures
  const { reason, next } = rootFailure(error)
  if (!attempts.isIsolated && (await isAcceptingWrites(plan))) {
    const advice = `Check that no part of the fence remains, such as a masked service, because its undo failed: ${reason}`
    return run.setStep(['note', 'fence'], 'done', `${from} accepts writes, and is still the primary. ${advice}`)
  }
  const { state, failover } = describeAbandonedSwitch(plan)
  throw workflowFailure('FENCE_UNVERIFIED', `Cannot undo the fence of ${from}: ${reason}. ${state}`, {
    object: from,
    next: isActivityTimeout(error) ? failover : `${next}; or ${failover}`,
  })
}

const isSilent = ({ silentHosts = [] }: FailoverPlan, host: string): boolean => silentHosts.includes(host)

/**
 * Probes the old primary from the control worker and from the standby's host, because either may be cut off from it.
 */
async function isAcceptingWrites({ group, from, toHost }: FailoverPlan): Promise<boolean> {
  const once = { retry: { maximumAttempts: 1 } }
  const probes = [controlWith(once), siteWorker(toHost, once)].map((worker) =>
    worker.isAcceptingWrites({ group, site: from }, from).catch(() => false),
  )
  return (await Promise.all(probes)).includes(true)
}

/**
 * Describes a group whose switch has ended before the promotion and without contact to the old primary, and the way
 * forward.
 */
export const describeAbandonedSwitch = ({ group, from, to }: FailoverPlan) => ({
  state: `${to} was not promoted, and it is unknown whether ${from} accepts writes`,
  failover: `if no site accepts writes: holdfast failover ${group} --accept-loss --reason <text>`,
})
