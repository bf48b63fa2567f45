/** Small maintenance workflows: delete a recovery point, hold or release one, and switch the WAL segment. */
import { proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { RetentionActivities } from '../activities/retention/retention.ts'
import type { DeleteInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { RetentionReport, WorkflowResult } from '../src/contract/results.ts'
import { workflowFailure, parseInput } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter, withFailureOutcome } from './lib/run.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const controlActivities = proxyActivities<RetentionActivities>(CONTROL_OPTIONS)

/**
 * Deletes one recovery point.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is not its id.
 * @throws POINT_PROTECTED if it is on hold, another recovery point depends on it, or it is the last verified one.
 */
export async function deleteRecoveryPoint(given: DeleteInput): Promise<RetentionReport & RunCompletion> {
  const { source, recoveryPoint, repository, confirm, requestedBy } = parseInput('deleteRecoveryPoint', given)
  const place = repository === undefined ? {} : { repository }
  const view = createProgressReporter({ source, kind: 'delete' })
  return withAuditRecord(
    view,
    { workflow: 'deleteRecoveryPoint', source, requestedBy },
    async () => {
      if (confirm !== recoveryPoint)
        throw workflowFailure('CONFIRM_MISMATCH', `Cannot delete "${recoveryPoint}": it was confirmed as "${confirm}"`, {
          object: recoveryPoint,
          next: `holdfast point delete ${source} ${recoveryPoint} --confirm ${recoveryPoint}${repository === undefined ? '' : ` --repository ${repository}`}`,
          details: { fingerprint: recoveryPoint },
        })
      return withLocks([`points/${source}`], { work: 'retention', wait: false, what: `delete ${recoveryPoint}` }, async () => {
        const { label } = await controlActivities.checkDeletable({ source, id: recoveryPoint, ...place })
        const { host } = await resolveSource({ source, repositoryOnly: true })
        return proxyActivities<RetentionActivities>(dataOptions(host, 'retention')).deletePoints.executeWithOptions(
          { summary: recoveryPoint },
          [
            {
              source,
              ...place,
              keep: [],
              delete: [{ id: recoveryPoint, reason: `requested by ${requestedBy}`, ...(label !== undefined && { label }) }],
              locked: [],
              held: [],
            },
          ],
        )
      })
    },
    getDeletionOutcome,
  )
}

/** Degraded if the recovery point still exists because it turned out to be locked, held or needed. */
const getDeletionOutcome = ({ locked, held, needed }: RetentionReport) =>
  locked.length + held.length > 0 || needed ? 'degraded' : 'success'

/** Places or releases a hold, which protects a recovery point from deletion. With `acceptShrink`, accepts the shrink that caused a hold. */
export async function holdRecoveryPoint(given: unknown): Promise<WorkflowResult<'holdRecoveryPoint'>> {
  const { source, recoveryPoint, repository, acceptShrink, actor, reason, ...input } = parseInput('holdRecoveryPoint', given)
  const held = input.held && !acceptShrink
  const place = repository === undefined ? {} : { repository }
  const view = createProgressReporter({ source, kind: 'hold' })
  return withFailureOutcome(view, async () => {
    await withLocks([`points/${source}`], { work: 'verify', wait: true, what: `hold ${recoveryPoint}`, view }, () =>
      controlActivities.holdPoint({
        source,
        id: recoveryPoint,
        ...place,
        held,
        ...(acceptShrink && { acceptShrink }),
        actor,
        reason,
        at: new Date(Date.now()).toISOString(),
      }),
    )
    view.outcome('success')
    return { source, recoveryPoint, held }
  })
}

/** Archives the current WAL segment, which bounds the data loss of a mostly idle source. */
export async function walSwitch(given: { source: string }): Promise<WorkflowResult<'walSwitch'>> {
  const { source } = parseInput('walSwitch', given)
  const view = createProgressReporter({ source, kind: 'wal-switch' })
  return withFailureOutcome(view, async () => {
    const { host } = await resolveSource({ source })
    const result = await proxyActivities<BackupActivities>(dataOptions(host, 'backup')).switchWal({ source })
    view.outcome('success')
    return result
  })
}
