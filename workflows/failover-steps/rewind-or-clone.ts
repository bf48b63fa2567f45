/**
 * Turns a fenced site into a streaming standby. Exports the writes that exist only on that site, and then rewinds the
 * site. If the rewind fails, or the WAL after it is gone, clones the primary instead.
 */
import type { LostWrites } from '../../src/contract/failover.ts'
import { siteWorker } from '../lib/activity-options.ts'
import { rootFailure, workflowFailure } from '../lib/failure.ts'
import { recordExport } from './record-lost-writes.ts'
import { awaitDnsExpiry, awaitStreaming, liftSynchronous, recordEvidence } from './rejoin.ts'
import { EXPENSIVE_STEP, type GroupJob } from './step-runner.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { joinOtherNodes, listSiteHosts, runOnHosts } from './patroni-nodes.ts'

/**
 * Returns the activities that rebuild a site on `host`. An activity may copy a whole data directory, and a worker can
 * need a minute to reconnect after a partition.
 */
const rebuildWorker = (host: string) => siteWorker(host, { scheduleToStartTimeout: '90s', startToCloseTimeout: '12h' })

/** The export report for a site that has no writes missing from the primary. */
export const NO_LOST_WRITES: LostWrites = { known: true, transactions: 0, tables: [], exported: [], bytes: 0 }

/** Stops the site `plan.to`, and keeps it from starting until it is rebuilt. */
export async function fenceStandbySite(job: GroupJob): Promise<void> {
  const { steps, plan } = job
  const { group, from: primary, fromHost, to: site, toHost, epoch } = plan
  const fence = () =>
    runOnHosts(listSiteHosts(plan, site, toHost), (host) =>
      siteWorker(host).fenceStandby({ group, site, epoch }, `${site}, epoch ${epoch}`),
    )
  // The fence fails if the site has become a primary. An automatic retry could then fence that primary while it restarts.
  await steps.required(['fence', site], fence, undefined, { needsOperator: true })
  // Only after the stop, which invalidates the evidence that the standby confirms every commit.
  await liftSynchronous(job, primary, fromHost)
}

/**
 * Rebuilds the site `plan.to` as a standby of the primary `plan.from`. First exports any transactions that exist only
 * on `plan.to`.
 *
 * Set `isDisposable` if the data on `plan.to` is no longer needed. The export is then skipped, and the data may be
 * deleted.
 */
export async function rebuildSite(job: GroupJob, { isDisposable = false } = {}) {
  const { run, steps, plan } = job
  const { group, epoch, from: primary, fromHost, to: site, toHost } = plan
  run.phase('export')
  const { lost, isComplete } = isDisposable ? { lost: NO_LOST_WRITES, isComplete: true } : await exportLostWrites(job)

  run.phase('rebuild')
  await awaitDnsExpiry(run, site, plan.dnsCacheExpiresAt)
  const input = { group, site, primary, epoch, isDisposable }
  // Outlives a retry by an operator: after a clone was started, the rewind may find the site already rebuilt.
  let methodReason: string | undefined
  const clone = () => rebuildWorker(toHost).recloneOldPrimary(input, site)
  const rewindOrClone = async () => {
    try {
      return await rebuildWorker(toHost).rewindOldPrimary(input, site)
    } catch (error) {
      const { code, message } = rootFailure(error)
      if (code !== 'REWIND_FAILED') throw error
      methodReason = message
      return clone()
    }
  }
  const getMethod = (): 'rewind' | 'reclone' => (methodReason === undefined ? 'rewind' : 'reclone')
  const awaitStream = () => awaitStreaming(job, { site, primary }, fromHost)

  // Only the replay shows whether a `restore_command` delivers all WAL since the rewind.
  let isWalGone = false
  const noteGoneWal = (error: unknown): undefined => {
    const { reason, details } = rootFailure(error)
    if (!details.isWalGone || methodReason !== undefined) throw error
    methodReason = reason
    isWalGone = true
  }
  let rebuilt = await steps.required(
    'rebuildStandby',
    () => rewindOrClone().catch(noteGoneWal),
    getMethod,
    EXPENSIVE_STEP,
  )
  if (!isWalGone) await steps.required(['awaitStreaming', site], () => awaitStream().catch(noteGoneWal))
  if (isWalGone) {
    await fenceStandbySite(job)
    rebuilt = await steps.required('rebuildStandby', clone, getMethod, EXPENSIVE_STEP)
    await steps.required(['awaitStreaming', site], awaitStream)
  }
  await recordEvidence(plan, site, toHost)

  // Deletes the old data as soon as the site streams. If a later step ended the run first, the leftover would block the
  // next rebuild.
  const kept = isComplete ? await removeOldData(job) : rebuilt?.kept
  await joinOtherNodes(job, { site, primary }, toHost)
  return { method: getMethod(), methodReason, lostWrites: lost, keptDataDir: kept }
}

/**
 * Exports the writes that exist only on the site being rebuilt. If the export is incomplete, waits for an operator to
 * retry or skip the step.
 */
async function exportLostWrites(job: GroupJob) {
  const { steps, plan } = job
  const { group, epoch, from: primary, to: site, toHost } = plan
  const skipped = { ...NO_LOST_WRITES, known: false, reason: 'skipped by an operator' }
  let lost: LostWrites = skipped
  const complete = await steps.skippable(
    'exportLostWrites',
    'some writes that only the old primary has were not exported; its old data is kept',
    async () => {
      lost = skipped
      lost = await rebuildWorker(toHost).exportLostWrites({ group, site, primary, epoch }, site)
      requireCompleteExport(site, lost)
      return lost
    },
    ({ transactions }) => `${transactions} transactions`,
    EXPENSIVE_STEP,
  )
  await recordExport(job, lost)
  return { lost, isComplete: complete !== undefined }
}

function requireCompleteExport(site: string, { known, reason, transactions, warnings = [] }: LostWrites): void {
  const next =
    'fix the reported problem, then run: holdfast run retry-step <run> <step> --reason <text>; or skip the export and keep the old data: holdfast run skip-step <run> <step> --reason <text>'
  if (!known)
    throw workflowFailure('SOURCE_UNFIT', `Holdfast cannot tell which writes exist only on ${site}: ${reason}`, {
      object: site,
      next,
    })
  if (warnings.length === 0) return
  const message = `Cannot export all of the ${transactions} transactions that exist only on ${site}: ${warnings.map(formatWarning).join('; ')}`
  throw workflowFailure('SOURCE_UNFIT', message, { object: site, next, details: { warnings } })
}

/**
 * Deletes the old data directory of a rebuilt site. If the export of lost writes was incomplete, keeps the directory
 * and returns its path.
 */
export async function removeOldData({
  steps,
  plan: { group, to: site, toHost },
}: GroupJob): Promise<string | undefined> {
  const removal = await steps.skippable(
    'removeOldData',
    'the copy of the old data was not deleted: it uses disk space and blocks the next failback',
    () => rebuildWorker(toHost).removeOldData({ group, site }, site),
    (result) => (result?.kept === undefined ? 'removed' : `${result.kept} is kept, because not all of it was exported`),
  )
  return removal?.kept
}
