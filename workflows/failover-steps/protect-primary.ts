/** Backs up the new primary after a failover or failback. */
import { CancellationScope, condition, upsertMemo } from '@temporalio/workflow'
import type { FailoverReport, UnprotectedSource } from '../../src/contract/failover.ts'
import type { StepId } from '../../src/contract/steps.ts'
import { formatShortList } from '../../src/core/format.ts'
import { startChildRun } from '../lib/define-workflow.ts'
import { rootFailure } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'
import type { SwitchJob } from './step-runner.ts'

/**
 * How long a failover waits for the backup. A longer backup continues alone, so that the failover can report its
 * result.
 */
const MAX_WAIT_MS = 120_000
/** How long the backup waits for streamed WAL. A receiver needs 40 seconds to give up a server that has gone silent. */
const RECEIVER_WAIT_MS = 60_000
const INDEPENDENT = { parentClosePolicy: 'ABANDON' } as const

/**
 * Records in the memo of the run that the new primary needs a backup. The status reports a P1 until one exists, however
 * the run ends.
 */
export function markUnprotected(job: SwitchJob): void {
  const { source } = job.plan
  if (source === undefined || isRehearsal() || job.isUnprotected) return
  job.isUnprotected = true
  upsertMemo({ unprotected: { source, since: new Date().toISOString() } satisfies UnprotectedSource })
}

/**
 * Backs up the new primary, and also archives a segment if it has no standby or streams its WAL. A failure degrades the
 * run. Call this function without holding locks, so that the next switch can preempt the backup.
 *
 * @param source - The source to back up. By default, a backup is taken only if `markUnprotected` was called.
 */
export async function protectNewPrimary(
  job: SwitchJob,
  source = job.isUnprotected ? job.plan.source : undefined,
): Promise<FailoverReport['protection']> {
  const { run, steps, plan, isUnprotected } = job
  const { to, epoch, streamed } = plan
  if (source === undefined) return undefined
  run.phase('backup')
  const protection: FailoverReport['protection'] = {}
  const pending = new Set<StepId>()

  /** Resolves when the child has started or failed to, so that it outlives this run. */
  const start = <T>(
    name: StepId,
    startChild: (id: string) => Promise<{ result(): Promise<T> }>,
    record: (result: T) => string,
  ) =>
    new Promise<void>((onStarted) => {
      pending.add(name)
      // The epoch makes the ID unique, because the child of an earlier failover may still run.
      const execute = async () => (await startChild(`${name}-${epoch}`).finally(onStarted)).result()
      CancellationScope.nonCancellable(() => run.step(name, execute, { describe: record }))
        .catch((error: unknown) =>
          steps.waive(name, `${rootFailure(error).reason}. To protect ${to}: holdfast backup ${source}`),
        )
        .finally(() => pending.delete(name))
    })
  if (isUnprotected || streamed)
    void start(
      'walSwitch',
      (id) => startChildRun('walSwitch', id, { source }, INDEPENDENT),
      ({ segment }) => (protection.segment = segment),
    )

  // A base backup needs its WAL from the receiver, and its checkpoint could remove WAL that no slot keeps.
  if (streamed) {
    await run.waitCancellably(() => condition(() => !pending.has('walSwitch'), RECEIVER_WAIT_MS))
    if (protection.segment === undefined) await startDumps(job, streamed.databases)
  }
  const backupStarted = start(
    'backup',
    (id) => startChildRun('backup', id, { source, kind: 'post_failover', wait: true }, INDEPENDENT),
    ({ id }) => (protection.backup = id),
  )

  // With a standby, the backup is not urgent, so a long backup must not degrade the run.
  const isDone = () => pending.size === 0
  await run.waitCancellably(() => (isUnprotected ? condition(isDone, MAX_WAIT_MS) : condition(isDone)))
  await backupStarted
  for (const name of pending)
    steps.waive(name, `it has not finished yet, and continues. To see when ${to} is protected: holdfast status`)
  return protection
}

/** Starts the backups that need no WAL, and warns. They report their own results. */
async function startDumps({ steps, plan: { to, epoch } }: SwitchJob, databases: readonly string[]): Promise<void> {
  const startDump = (source: string) =>
    startChildRun('backup', `dump-${epoch}/${source}`, { source, kind: 'post_failover', wait: true }, INDEPENDENT)
  const results = await CancellationScope.nonCancellable(() => Promise.allSettled(databases.map(startDump)))
  const started = databases.filter((_, index) => results[index]?.status === 'fulfilled')
  const dumps = started.length > 0 ? `, so dumps of ${formatShortList(started)} were started` : ''
  steps.waive('walSwitch', `no WAL of ${to} is stored yet${dumps}. To see why: holdfast status`)
}
