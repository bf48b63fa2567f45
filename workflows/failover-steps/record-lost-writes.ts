/** Records in the repositories which writes a failover has discarded. A failure is only a warning. */
import { patched } from '@temporalio/workflow'
import type { LostWrites, LostWritesNotice, SwitchReport } from '../../src/contract/failover.ts'
import { controlWith } from '../lib/activity-options.ts'
import { tolerate } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'
import type { GroupJob } from './step-runner.ts'

/**
 * Records the period from the last commit that survived to the fence, unless the new primary has all writes.
 *
 * @param fencedAt - Epoch milliseconds.
 */
export async function recordPossibleLoss(
  job: GroupJob,
  { loss, drain, promote }: Pick<SwitchReport, 'loss' | 'drain' | 'promote'>,
  fencedAt: number,
): Promise<void> {
  if (loss.isZero || (drain.reachable && !loss.isUnknown)) return
  const { group, from: site, to: primary } = job.plan

  // The time of a commit has microseconds, and the commit itself has survived.
  const lastCommit = Date.parse(promote.lastCommitAt ?? promote.lastCanary ?? '') + 1
  const format = (time: number) => new Date(time).toISOString()
  const period = lastCommit < fencedAt ? { from: format(lastCommit), to: format(fencedAt) } : undefined
  await record(job, { group, site, primary, period })
}

/** Records what the rebuild of the site `plan.to` has found there. */
export function recordExport(job: GroupJob, { known, transactions, period, location }: LostWrites): Promise<void> {
  const { group, to: site, from: primary } = job.plan
  const rebuild = { transactions: known ? transactions : undefined, exported: location }
  return record(job, { group, site, primary, period, rebuild })
}

async function record({ run }: GroupJob, notice: LostWritesNotice): Promise<void> {
  if (isRehearsal() || !patched('record-lost-writes')) return
  const warnings = await controlWith({ scheduleToCloseTimeout: '30s' })
    .recordLostWrites(notice, notice.site)
    .catch(tolerate(({ reason }) => [`Cannot record the lost writes, so a restore may not mention them: ${reason}`]))
  run.warn('not-recorded', ...warnings)
}
