/**
 * Makes the old primary a standby after a switch, and lifts and restores synchronous replication while no standby can
 * confirm commits.
 */
import { CancellationScope, sleep } from '@temporalio/workflow'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import type { Step } from '../../src/contract/steps.ts'
import { siteWorker } from '../lib/activity-options.ts'
import { isActivityTimeout, rootFailure, tolerate, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import { probeSite } from './probe-and-plan.ts'
import { markUnprotected } from './protect-primary.ts'
import type { GroupJob, SwitchJob } from './step-runner.ts'

const REJOIN_OPTIONS = { startToCloseTimeout: '10m', scheduleToStartTimeout: '10s' } as const
/** Short, because the standby's host may be lost. */
const DIAGNOSIS_OPTIONS = {
  scheduleToStartTimeout: '3s',
  startToCloseTimeout: '20s',
  retry: { maximumAttempts: 1 },
} as const
/** How long a switch waits for the old primary to stream, before it checks whether that site's host is lost. */
const STREAMING_TIMEOUT_MS = 30_000

/**
 * Runs a step that needs the old primary's host after the promotion. If that host is cut off, skips the step, so that
 * the run ends and releases its locks.
 *
 * @param options - With `needsApproval`, the step parks instead, because going on would lift synchronous replication.
 */
export function runOnOldHost<T>(
  job: SwitchJob,
  name: Step,
  lostIfSkipped: string,
  action: () => Promise<T>,
  { describe, needsApproval }: { describe?: (result: T) => string; needsApproval?: boolean },
) {
  const { group, from, fromHost } = job.plan
  const shouldSkip = async (error: unknown) => {
    if (!needsApproval && !job.isOldHostLost) {
      const isCutOff = isActivityTimeout(error) || rootFailure(error).code === 'SOURCE_UNREACHABLE'
      job.isOldHostLost = isCutOff || !(await probeSite(group, from, fromHost)).reachable
    }
    if (job.isOldHostLost) markUnprotected(job)
    return Boolean(job.isOldHostLost)
  }
  const attempt = () =>
    job.isOldHostLost ? Promise.reject(workflowFailure('WORKER_UNREACHABLE', `${from} is cut off`)) : action()
  return job.steps.skippable(name, lostIfSkipped, attempt, describe, { shouldSkip, canContinue: needsApproval })
}

/**
 * The result of a rejoin. `oldestUnarchived` is the first WAL file that the site had not archived when it started as a
 * standby.
 */
export interface RejoinOutcome {
  isStarted: boolean
  isStreaming: boolean
  oldestUnarchived?: string
}

/**
 * Begins to start the old primary as a standby after a clean switchover, which needs no rewind. The site stays closed
 * to clients until `openOldSite` is called.
 *
 * @returns A function that waits until the standby streams. A failure parks the run only there, so other steps can run
 *   in between.
 */
export function beginRejoin(job: SwitchJob): () => Promise<RejoinOutcome> {
  const { run, steps, plan } = job
  const { group, from: site, fromHost, to: primary, toHost, epoch, synchronous, traffic } = plan
  const input = { group, site, primary, epoch, isClosed: traffic.length > 0 }
  const rejoin = () => siteWorker(fromHost, REJOIN_OPTIONS).rejoinStandby(input, site)
  const firstAttempt = job.isOldHostLost ? [] : [rejoin()]
  firstAttempt[0]?.catch(() => {})
  const needsApproval = Boolean(synchronous?.names)
  const lostIfSkipped = `the failover group has no standby${needsApproval ? ', and synchronous replication is lifted' : ''}. When ${site} is back: holdfast standby rebuild ${group}`

  return async () => {
    run.phase('rejoin')
    const started = await runOnOldHost(job, ['rejoin', site], lostIfSkipped, () => firstAttempt.pop() ?? rejoin(), {
      needsApproval,
    })
    if (started?.notClosed)
      steps.waive(['rejoin', site], `clients with a cached address may connect to ${site}: ${started.notClosed}`)
    // If the start was skipped, another wait would only keep the clients of a synchronous primary blocked.
    const isPointless = started === undefined && (needsApproval || job.isOldHostLost)
    const awaitStream = () => awaitStreaming(job, { site, primary, timeoutMs: STREAMING_TIMEOUT_MS }, toHost)
    const stream = isPointless
      ? undefined
      : await runOnOldHost(job, ['awaitStreaming', site], lostIfSkipped, awaitStream, {
          describe: ({ slot }) => `slot ${slot}`,
          needsApproval,
        })
    if (!stream) {
      markUnprotected(job)
      await liftSynchronous(job, primary, toHost)
    }
    return {
      isStarted: started !== undefined,
      isStreaming: stream !== undefined,
      oldestUnarchived: started?.oldestUnarchived,
    }
  }
}

/**
 * Waits until `site` streams, and then restores synchronous replication on the primary if it was lifted. Degrades the
 * run if synchronous replication is not restored.
 */
export async function awaitStreaming(
  { steps, plan }: GroupJob,
  sites: { site: string; primary: string; timeoutMs?: number },
  primaryHost: string,
) {
  const { group, epoch } = plan
  // The activity ends by itself once the standby stops catching up.
  const result = await siteWorker(primaryHost, { ...REJOIN_OPTIONS, startToCloseTimeout: '24h' })
    .awaitStreaming({ group, epoch, ...sites }, sites.site)
    .catch(async (error: unknown) => {
      throw await explainStreamingFailure(error, plan, sites)
    })
  if (result.liftedNames)
    steps.waive(
      ['awaitStreaming', sites.site],
      `synchronous_standby_names = '${result.liftedNames}' stays lifted on ${sites.primary}, because too few of those standbys stream`,
    )
  return result
}

/**
 * Adds the cause that the standby's host finds to a STANDBY_UNHEALTHY failure. Returns `error` itself if there is none.
 */
async function explainStreamingFailure(
  error: unknown,
  { group, from, fromHost, toHost }: FailoverPlan,
  { site, primary }: { site: string; primary: string },
): Promise<unknown> {
  const { code, reason } = rootFailure(error)
  if (code !== 'STANDBY_UNHEALTHY') return error
  const { cause, isWalGone } = await siteWorker(site === from ? fromHost : toHost, DIAGNOSIS_OPTIONS)
    .diagnoseStreaming({ group, site, primary }, site)
    .catch(tolerate(() => ({ cause: undefined, isWalGone: undefined })))
  if (!cause) return error
  const repair = isWalGone
    ? 'clone the standby'
    : 'correct this cause; if the standby still does not stream, rebuild it'
  return workflowFailure(code, `${reason}; ${cause}`, {
    object: site,
    next: `${repair}: holdfast standby rebuild ${group}`,
    details: { isWalGone, needsOperator: isWalGone },
  })
}

/**
 * Stops the commits on `site` from waiting for the other site, which is down. Does nothing in an asynchronous group.
 */
export async function liftSynchronous(
  { steps, plan: { group, synchronous } }: GroupJob,
  site: string,
  host: string,
): Promise<void> {
  if (!synchronous?.names) return
  await steps.skippable(
    'liftSynchronous',
    `commits on ${site} wait until a standby streams`,
    () => siteWorker(host).liftSynchronous({ group, site }, site),
    ({ names }) =>
      names ? `'${names}' is lifted on ${site} until its standby streams` : 'other standbys confirm the commits',
  )
}

/**
 * Records the primary's synchronous replication settings on the standby's host, as evidence for a failover after a
 * crash. A failure is ignored: without evidence, that failover asks to accept a loss.
 */
export async function recordEvidence(
  { group, synchronous }: FailoverPlan,
  standby: string,
  host: string,
): Promise<void> {
  if (!synchronous) return
  await siteWorker(host, { scheduleToStartTimeout: '6s' })
    .recordEvidence({ group, site: standby }, standby)
    .catch(tolerate(() => undefined))
}

/** Waits until DNS caches no longer have the address of the old primary `site`. `expiresAt` is an ISO 8601 time. */
export async function awaitDnsExpiry(run: Run, site: string, expiresAt: string | undefined): Promise<void> {
  const remainingMs = Date.parse(expiresAt ?? '') - Date.now()
  if (remainingMs > 0)
    await run.step('awaitDnsExpiry', () => sleep(remainingMs), {
      detail: `${site} is closed to clients until ${expiresAt}`,
    })
}

/**
 * Opens the rejoined site to clients when the DNS caches have expired. A cancellation ends the wait and opens the site
 * at once. Call this function without holding locks, because the wait can be long.
 */
export async function openOldSite(job: SwitchJob, expiresAt: string | undefined): Promise<void> {
  const { run, steps, plan } = job
  const { group, from: site, fromHost, epoch, traffic } = plan
  if (traffic.length === 0 || job.mode === 'unplanned' || job.isOldHostLost) return
  await run.waitCancellably(() => awaitDnsExpiry(run, site, expiresAt))
  // Waits for a worker that has crashed to come back.
  const worker = siteWorker(fromHost, { scheduleToStartTimeout: '30s' })
  await CancellationScope.nonCancellable(() =>
    run.step(['open', site], () => worker.openToClients({ group, site, epoch }, site)),
  ).catch((error: unknown) => {
    steps.waive(
      ['open', site],
      `it rejects clients until Holdfast's lines are removed from its pg_hba.conf: ${rootFailure(error).message}`,
    )
    if (isActivityTimeout(error)) markUnprotected(job)
  })
}
