/** Runs the restore sequence in a workflow: under the locks of the source, with activities as its steps. */
import { isLiveDestination, type RestoreSteps, runRestoreSequence } from '../../src/contract/restore-sequence.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { RecoveryMeasurement } from '../../src/core/measurement.ts'
import { isTemporaryRepository } from '../../src/contract/wal-recovery.ts'
import { prepareStandbyForRestore } from '../failover-steps/standby-during-restore.ts'
import { withLocksAndRetrieval } from '../lib/await-retrieval.ts'
import { measureRestore, measureRestoreLoss } from '../lib/measure-restore.ts'
import { requireNamedPoint } from '../lib/retry-on-replica.ts'
import { withWorkerFallback } from '../lib/retry-on-worker.ts'
import type { Run } from '../lib/run-state.ts'
import { deferPreemption, withLocks } from '../lib/with-locks.ts'
import { holdApplications, safetyBackupError, takeSafetyBackup } from './protect-source.ts'
import { replacesSourceData, resolveRestoreJob, type RestoreJob, type RestoreRequest } from './request.ts'
import { checkRequest, checkStoredObjects, getLastingName, type RestorePoint, selectPoint } from './select-and-check.ts'
import {
  commitData,
  getCleanupActivity,
  requireNoGreaterLoss,
  rollBackData,
  type StagedData,
  stageData,
  type StagingArea,
} from './stage-and-commit.ts'
import { preparePatroniForRestore } from './patroni.ts'
import { undoTransaction, warnIfTimeIsLate } from './undo.ts'

interface RestoreOutcome {
  point: RestorePoint
  report: RestoreReport & { measurement: RecoveryMeasurement }
}

/** Runs a restore. Returns its report and its recovery point. The warnings and notes are in `run`. */
export function executeRestore(run: Run, request: RestoreRequest) {
  const { source, destination, replay } = request

  // The first lock keeps retention from pruning the recovery point. The second blocks backups and other restores of the
  // destination.
  const lock = {
    operation: 'restore',
    wait: true,
    description: `${replay ? 'point-in-time recovery' : 'restore'} of ${source}`,
  } as const
  const resources = [`points/${source}`]
  if (destination.kind === 'in-place') resources.push(`source/${source}`)
  if (destination.kind === 'server') resources.push(`server/${destination.server.name}/${destination.server.database}`)

  const beforeWait = () => requireNamedPoint(request)
  return withLocksAndRetrieval(
    run,
    { ...lock, resources, beforeWait },
    async (recoveryPoint = request.recoveryPoint): Promise<RestoreOutcome> => {
      const job = await resolveRestoreJob(run, { ...request, recoveryPoint })
      const undone = await undoTransaction(job)
      if (undone) return { point: { source, id: undone.id, isFixed: true }, report: undone }
      if (destination.kind !== 'in-place' || job.group === undefined) return runSteps(job)
      return withLocks(run, { ...lock, resources: [`group/${job.group}`] }, () => runSteps(job))
    },
  )
}

async function runSteps(job: RestoreJob) {
  const { run, request, host, group, patroniHosts } = job
  const { source, destination, credentials } = request

  // The state that earlier steps leave for later ones.
  let area: StagingArea = { host, restarts: 0 }
  let standby: Awaited<ReturnType<typeof prepareStandbyForRestore>> | undefined
  let patroni: Awaited<ReturnType<typeof preparePatroniForRestore>> | undefined
  let restartApplications: Awaited<ReturnType<typeof holdApplications>> | undefined
  let safetyBackup: string | undefined
  let allowPreemption: (() => string | undefined) | undefined

  const steps: RestoreSteps<RestorePoint, StagedData, Awaited<ReturnType<typeof commitData>>> = {
    select: () => selectPoint(job),

    // The selection of a base backup has checked the request already.
    check: request.replay ? undefined : async (point) => checkStoredObjects(job, await checkRequest(job, point)),

    async protectSource(point) {
      const { id, dependents, isMissing } = point
      if (group !== undefined) standby = await prepareStandbyForRestore(run, group, host)
      // Applications stop before the safety backup, so that it contains their last writes.
      restartApplications = await holdApplications(run, dependents?.applications ?? [], group ?? source)
      if (patroniHosts) patroni = await preparePatroniForRestore(job, patroniHosts)
      const backup = { source, description: `before the restore of ${id} by ${request.requestedBy}` }
      if (request.safetyBackup && !isMissing)
        safetyBackup = await takeSafetyBackup(run, backup, (cause) =>
          safetyBackupError(request, getLastingName(point), cause),
        )
    },

    stage: (point) => stageData(job, point, area),

    async commit(point, staged) {
      await requireNoGreaterLoss(job, point, area)
      await standby?.fence()
      await patroni?.pause()
      // A cancelled commit could leave the data replaced, but the server only half set up.
      allowPreemption = deferPreemption()
      return commitData(job, point, area, staged).catch((error: unknown) => {
        allowPreemption?.()
        throw error
      })
    },

    rollBack: (point) => rollBackData(job, point, area),

    async resumeSource({ dependents, postChecks = [] }) {
      standby?.markCommitted()
      await patroni?.returnLeader()
      const checks = postChecks.map((name) => ({ name, host, check: { source, credentials } }))
      await restartApplications?.([...(dependents?.projections ?? []), ...checks])

      const preemptedBy = allowPreemption?.()
      if (preemptedBy)
        run.warn(
          'failover-group',
          `the ${preemptedBy} began during the commit, which was finished: check that the current primary has the restored data`,
        )
      await patroni?.resume()
      await standby?.rebuild(request.requestedBy ?? '')
    },

    // The run executes the rollback actions if it fails, also after a cancellation.
    withRollback: (undo, body) =>
      withWorkerFallback(run, job.host, (placement) => {
        area = placement
        run.onRollback(getCleanupActivity(job), undo)
        return body()
      }),
  }
  const { point, staged, committed } = await runRestoreSequence(destination, steps)
  await warnIfTimeIsLate(job, staged.report)

  // The host matters only to the user of a new instance.
  const { replacedAt, ...result } = { ...staged.report, ...committed }
  if (isTemporaryRepository(result.repository)) result.repository = undefined
  const report = { ...result, safetyBackup, ...(isLiveDestination(destination) && { host: undefined }) }

  // The source accepts writes until the commit, and the restore discards those too.
  const end =
    replacesSourceData(request) && !point.isMissing && replacedAt
      ? { at: replacedAt, event: 'the replacement of the old data' }
      : undefined
  const losslessBasis =
    (point.isDerivedOnly && 'only lenses were restored, and the event log is unchanged') ||
    (point.endsAtDrop && !end && 'the restored state has every commit before the drop')
  const loss = losslessBasis ? { seconds: 0, basis: losslessBasis } : measureRestoreLoss(run, report.dataTime, end)
  return {
    point,
    report: {
      ...report,
      measurement: measureRestore(run, job.objectives, loss),
    },
  }
}
