/** The workflows that keep a warm standby equal to the newest backup, and that promote it. */
import { CancellationScope, upsertMemo } from '@temporalio/workflow'
import {
  type PromotionSteps,
  checkPromotionConfirmation,
  runPromotionSequence,
} from '../src/contract/promotion-sequence.ts'
import { applyChanges, describeChange, isStepChange, type TargetChange } from '../src/contract/run-targets.ts'
import type { WarmStandbyState } from '../src/contract/warm-standby.ts'
import type { RecoveryMeasurement } from '../src/core/measurement.ts'
import { toWarnings } from '../src/core/warnings.ts'
import { createOperatorControl } from './failover-steps/operator-actions.ts'
import { PlanSteps } from './failover-steps/plan-steps.ts'
import { createStepRunner } from './failover-steps/step-runner.ts'
import { dataWorker, lookup } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { rootFailure, workflowFailure, tolerate } from './lib/failure.ts'
import { measureRestore, measureRestoreLoss } from './lib/measure-restore.ts'
import { getTargets, setTargets } from './lib/run-context.ts'
import type { Run } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'

/** Every listing of runs carries the memo, so it has fewer differences than the result of the update. */
const MAX_DIFFERENCES_IN_MEMO = 10

/** The status reads the state of a standby from the memo of its last run. */
function showState(state: WarmStandbyState): void {
  const { server, database, recoveryPoint, dataTime, promotionSeconds, isPromoted, differenceCount } = state
  const differences = state.differences?.slice(0, MAX_DIFFERENCES_IN_MEMO)
  upsertMemo({
    warmStandby: {
      server,
      locationDigest: state.locationDigest,
      database,
      recoveryPoint,
      dataTime,
      promotionSeconds,
      isPromoted,
      differences,
      differenceCount,
    },
  })
}

/**
 * Takes over the steps that an operator has corrected and retried. The promoted server stays, because nothing shows that
 * another address leads to it.
 */
function correctSteps(run: Run, changes: TargetChange[]): void {
  if (!changes.every(isStepChange))
    throw workflowFailure(
      'NOT_READY',
      'the standby is promoted, so its server cannot change. Revert the file, or skip the step',
    )
  setTargets(applyChanges(getTargets() ?? {}, changes))
  run.setStep(['note', 'correction'], 'done', changes.map(describeChange).join('; '))
}

/**
 * Brings the warm standby of a source to the newest backup that is not held back. Each backup starts this workflow, and
 * does not wait for it. It takes no lock that a backup, a verification or retention needs.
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
    const result = await run.step(
      'updateWarmStandby',
      () => dataWorker(host, 'verify').updateWarmStandby(input, input.source),
      {
        describe: ({ recoveryPoint, reason }) =>
          reason ? `${recoveryPoint}, rebuilt because ${reason}` : recoveryPoint,
      },
    )
    showState(result)
    run.addWarnings(result.warnings)
    return { ...result, outcome: run.outcome }
  },
})

/**
 * Promotes the warm standby of a source: shows the loss and waits for a confirmation, applies newer backups, creates
 * the remaining objects, opens the database, and runs the user's steps. It does not fence the source. A run that failed
 * can be started again.
 *
 * @throws CONFIRM_MISMATCH if `confirm` names another source or recovery point.
 * @throws NOT_FOUND if the source has no standby.
 */
export const promoteWarmStandby = defineWorkflow('promoteWarmStandby', {
  kind: 'promotion',
  async execute(input, run) {
    const { source, recoveryPoint, scenario, confirm } = input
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
    const mismatch = checkPromotionConfirmation(target, confirm)
    if (mismatch) throw workflowFailure(mismatch.code, mismatch.message, { object: source, next: mismatch.next })
    run.addWarnings(warnings)

    // The lock on the standby's server stops an update or a drill at once. This lock only keeps a second promotion out.
    const lock = {
      resources: [`promotion/${source}`],
      operation: 'restore' as const,
      description: `promotion of the warm standby of ${source}`,
    }
    let measurement!: RecoveryMeasurement
    const steps: PromotionSteps<Awaited<ReturnType<typeof worker.preparePromotion>>> = {
      complete() {
        run.phase('promote')
        return run.step('completeStandby', () => worker.preparePromotion(target, target.id))
      },
      async open(completed) {
        await operator.gate()
        run.passPointOfNoReturn()
        return run.step('openStandby', () =>
          CancellationScope.nonCancellable(() => worker.openPromotion({ source, completed }, completed.database)),
        )
      },
      async announce(opened) {
        showState(opened)
        run.addWarnings(opened.warnings)
        // The note only matters if Temporal loses this run, so a lost repository needs no further warning.
        await worker.recordStandbyPromotion(opened, source).catch(tolerate(() => {}))
        return []
      },
      cleanUp: ({ database, pendingKeys }) =>
        run.step('validateKeys', () => worker.cleanUpPromotion({ source, database, pendingKeys }, database)),
      async runUserSteps({ dataTime }) {
        run.phase('traffic')
        const runner = createStepRunner(run, operator)
        runner.onCorrect(async (changes) => correctSteps(run, changes))
        const direction = { group: source, from: source, to: server, isWarmStandby: true, steps: planned } as const
        await new PlanSteps({ run, operator, steps: runner, plan: direction, mode: 'unplanned' }).run('after')

        // Nothing fences the source, so it can receive writes until the steps have moved the applications.
        const end = maySourceAcceptWrites
          ? { at: new Date().toISOString(), event: 'the end of the promotion' }
          : undefined
        measurement = measureRestore(run, objectives, measureRestoreLoss(run, dataTime, end))
        measurement.rto.basis = 'from the request until the database was open and the steps had run'
        return toWarnings('step-failed', ...runner.guaranteesLost)
      },
      finish: () => worker.endPromotion({ source }, source),
      describeError: (error) => rootFailure(error).message,
    }
    const promoted = await withLocks(run, lock, () => runPromotionSequence(steps))
    run.addWarnings(promoted.warnings)
    return { ...promoted, notes: [sourceNote, ...promoted.notes], warnings: run.warnings, measurement }
  },
})
