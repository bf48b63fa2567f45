/** The workflows that keep a warm standby equal to the newest backup, and that promote it. */
import { CancellationScope, upsertMemo } from '@temporalio/workflow'
import { type WarmStandbyState, describeUnfinishedKeys } from '../src/contract/warm-standby.ts'
import { toWarnings } from '../src/core/warnings.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { PlanSteps } from './failover-steps/plan-steps.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { dataWorker, lookup } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { rootFailure, workflowFailure } from './lib/failure.ts'
import { measureRestore, measureRestoreLoss } from './lib/measure-restore.ts'
import { withLocks } from './lib/with-locks.ts'

/** Every listing of runs carries the memo, so it has fewer differences than the result of the update. */
const MAX_DIFFERENCES_IN_MEMO = 10

/** The status reads the state of a standby from the memo of its last run. */
function showState(state: WarmStandbyState): void {
  const { server, database, recoveryPoint, dataTime, promotionSeconds, isPromoted, differenceCount } = state
  const differences = state.differences?.slice(0, MAX_DIFFERENCES_IN_MEMO)
  upsertMemo({ warmStandby: { server, database, recoveryPoint, dataTime, promotionSeconds, isPromoted, differences, differenceCount } })
}

/**
 * Brings the warm standby of a source to the newest backup that is not held back. Each backup starts this workflow, and does not wait for
 * it. It takes no lock that a backup, a verification or retention needs.
 *
 * @throws SOURCE_UNFIT if the standby was promoted, or its server cannot hold the database.
 * @throws PREEMPTED if a promotion begins.
 */
export const updateWarmStandby = defineWorkflow('updateWarmStandby', {
  kind: 'warm standby',
  isAudited: false,
  lock: ({ source }) => ({
    resources: [`warm-standby/${source}`],
    operation: 'verify',
    wait: true,
    description: `update of the warm standby of ${source}`,
  }),
  async execute(input, run) {
    run.phase('standby')
    const { host } = await lookup.resolveWarmStandby({ source: input.source })
    const result = await run.step('updateWarmStandby', () => dataWorker(host, 'verify').updateWarmStandby(input, input.source), {
      describe: ({ recoveryPoint, reason }) => (reason ? `${recoveryPoint}, rebuilt because ${reason}` : recoveryPoint),
    })
    showState(result)
    run.addWarnings(result.warnings)
    return { ...result, outcome: run.outcome }
  },
})

/**
 * Promotes the warm standby of a source: shows the loss and waits for a confirmation, applies newer backups, creates the remaining
 * objects, opens the database, and runs the user's steps. It does not fence the source. A run that failed can be started again.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is not the name of the source.
 * @throws NOT_FOUND if the source has no standby.
 */
export const promoteWarmStandby = defineWorkflow('promoteWarmStandby', {
  kind: 'promotion',
  async execute(input, run) {
    const { source, recoveryPoint, scenario, confirm } = input
    if (confirm !== undefined && confirm !== source)
      throw workflowFailure('CONFIRM_MISMATCH', `Cannot promote the warm standby of ${source}: the confirmation names ${confirm}`, {
        object: source,
        next: 'repeat the name of the source, or leave the confirmation out to see a preview',
      })
    const { host, server, objectives, steps: planned } = await lookup.resolveWarmStandby({ source, scenario })
    const worker = dataWorker(host, 'restore')
    const operator = createOperatorControl(run)

    // A confirmation is valid only while the recovery point stays the same, so the last preview has the confirmed one.
    let plan = undefined as Awaited<ReturnType<typeof worker.previewPromotion>> | undefined
    const preview = async () => {
      plan = await worker.previewPromotion({ source, recoveryPoint }, source)
      return plan.preview
    }
    await (confirm ? run.step('preview', preview) : awaitConfirmation(run, input, preview))
    const { target, warnings, sourceNote, maySourceAcceptWrites } = plan as NonNullable<typeof plan>
    run.addWarnings(warnings)

    // The lock on the standby's server stops an update or a drill at once. This lock only keeps a second promotion out.
    const lock = {
      resources: [`promotion/${source}`],
      operation: 'restore' as const,
      description: `promotion of the warm standby of ${source}`,
    }
    return withLocks(run, lock, async () => {
      run.phase('promote')
      const completed = await run.step('completeStandby', () => worker.preparePromotion(target, target.id))
      await operator.gate()
      run.passPointOfNoReturn()
      const opened = await run.step('openStandby', () =>
        CancellationScope.nonCancellable(() => worker.openPromotion({ source, completed }, completed.database)),
      )
      showState(opened)
      run.addWarnings(opened.warnings)

      // The application need not wait for the keys, nor the keys for a step that waits for a person.
      const { database, pendingKeys } = completed
      const cleanUp = run
        .step('validateKeys', () => worker.cleanUpPromotion({ source, database, pendingKeys }, database))
        .catch((error: unknown) => toWarnings('restored-differently', describeUnfinishedKeys(pendingKeys, rootFailure(error).message)))
      run.phase('traffic')
      const steps = createStepRunner(run, operator)
      const direction = { group: source, from: source, to: server, isWarmStandby: true, steps: planned } as const
      await new PlanSteps({ run, operator, steps, plan: direction, mode: 'unplanned' }).run('after')
      run.warn('step-failed', ...steps.guaranteesLost)

      // Nothing fences the source, so it can receive writes until the steps have moved the applications.
      const end = maySourceAcceptWrites ? { at: new Date().toISOString(), event: 'the end of the promotion' } : undefined
      const measurement = measureRestore(run, objectives, measureRestoreLoss(run, opened.dataTime, end))
      measurement.rto.basis = 'from the request until the database was open and the steps had run'

      run.addWarnings(await cleanUp)
      return { ...opened, notes: [sourceNote, ...opened.notes], warnings: run.warnings, measurement }
    })
  },
})
