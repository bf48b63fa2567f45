/** The workflow that recovers a source to a point in time on a new instance. */
import { type ActivityInterfaceFor, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { PitrActivities, SelectedBaseBackup } from '../activities/restore/point-in-time.ts'
import type { VerifyActivities } from '../activities/verify/verify.ts'
import type { PitrInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { RecoveryReport } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { withCleanupDeadline, CONTROL_OPTIONS, dataOptions, rollbackOptions } from './lib/activities.ts'
import { type RepositorySelection, withReplicaFallback } from './lib/replica-fallback.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createSaga, type Saga, withRollback } from './lib/saga.ts'
import { requireReadable, withRetrieval } from './lib/retrieve.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Restores a base backup to a new instance and replays WAL up to the target. The report shows where replay stopped, and the commands that
 * copy tables back.
 */
export async function pointInTimeRecovery(given: PitrInput): Promise<RecoveryReport & RunCompletion> {
  const input = parseInput('pointInTimeRecovery', given)
  const { source } = input
  const view = createProgressReporter({ source, kind: 'pitr' })
  const saga = createSaga((name) => view.step(name, 'undone'))
  view.phase('recover')
  return withAuditRecord(
    view,
    { workflow: 'pointInTimeRecovery', source },
    () =>
      withRetrieval(view, () =>
        withLocks([`points/${source}`], { work: 'restore', wait: true, what: `point-in-time recovery of ${source}`, view }, () =>
          withRollback(saga, () => recover(input, view, saga)),
        ),
      ),
    ({ warnings = [] }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

type ParsedPitrInput = ReturnType<typeof parseInput<'pointInTimeRecovery'>>
type BaseBackupOrigin = RepositorySelection & { base: SelectedBaseBackup }
type RecoveryActivityProxy = ActivityInterfaceFor<PitrActivities & VerifyActivities>

async function recover(input: ParsedPitrInput, view: ProgressReporter, saga: Saga): Promise<RecoveryReport> {
  const { source, target } = input
  const { host } = await resolveSource({ source, repositoryOnly: true })
  const dataActivities = proxyActivities<PitrActivities & VerifyActivities>(dataOptions(host, 'restore'))
  const cleanupActivities = proxyActivities<PitrActivities>(withCleanupDeadline(rollbackOptions(host)))
  const { workflowId, runId } = workflowInfo()
  const run = async (instance: string, origin: BaseBackupOrigin) => {
    saga.undoBy('discardInstance', () => cleanupActivities.discardInstance({ source, instance }))
    view.step('recoverToPoint', 'running', JSON.stringify(target))
    const recovered = await dataActivities.recoverToPoint.executeWithOptions({ summary: JSON.stringify(target) }, [
      { ...input, ...origin, instance, workflowId, runId },
    ])
    view.step('recoverToPoint', 'done', `stopped at ${describeStopPosition(recovered.stoppedAt)}`)
    return recovered
  }
  return recoverWithFallback(input, dataActivities, `pitr-${runId.slice(-12)}`, run)
}

/** Selects the base backup, and runs the recovery from the first repository that has it intact. */
async function recoverWithFallback(
  input: ParsedPitrInput,
  dataActivities: RecoveryActivityProxy,
  instance: string,
  run: (instance: string, origin: BaseBackupOrigin) => Promise<RecoveryReport>,
): Promise<RecoveryReport> {
  const { source, target, repository: named } = input
  const found = await dataActivities.planRecovery.executeWithOptions({ summary: JSON.stringify(target) }, [
    { source, target, ...(named !== undefined && { repository: named }) },
  ])
  const { repository, instead, archived, ...base } = found
  const first: RepositorySelection = repository === undefined ? {} : { repository }
  if (archived !== undefined) await requireReadable({ source, id: base.id, ...first, archived }, true)
  let attempts = 0
  const { result, location, warnings } = await withReplicaFallback(
    { source, id: base.id, location: first, fixed: named !== undefined },
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    (at) => run(`${instance}${attempts++ || ''}`, { base, ...at }),
  )
  const allWarnings = [...(instead === undefined ? [] : [instead]), ...warnings, ...(result.warnings ?? [])]
  return { ...result, ...location, warnings: allWarnings }
}

const describeStopPosition = ({ time, lsn, sequence }: RecoveryReport['stoppedAt']) =>
  sequence === undefined ? (time ?? lsn) : `event ${sequence}`
