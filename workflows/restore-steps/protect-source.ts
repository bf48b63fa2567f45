/**
 * The steps around a restore in place: they stop and start the applications of the source, and back up its live data.
 */
import { workflowInfo } from '@temporalio/workflow'
import type { FollowUp } from '../../src/contract/application-holds.ts'
import { identifyStep, type Step } from '../../src/contract/steps.ts'
import type { SourceDependents } from '../../activities/restore/applications.ts'
import { attributeWarnings } from '../../src/core/warnings.ts'
import { dataWorker, rollbackWorker } from '../lib/activity-options.ts'
import { createApplicationHold } from '../lib/application-holds.ts'
import { runChild } from '../lib/define-workflow.ts'
import { toErrorCode, tolerate, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import { formatRequestCommand, type RestoreRequest } from './request.ts'

/**
 * Keeps other runs from starting the applications. A rollback releases them.
 *
 * @param subject - The failover group or source whose data is replaced. If it is set, the applications are also
 *   stopped, in order. A parent workflow omits it, and leaves the stop to its restores.
 * @returns A function to call after the live data has been replaced. It starts the applications in reverse order, and
 *   then runs the given follow-ups. If another run still needs an application stopped, that run starts it and takes
 *   over the follow-ups.
 */
export async function holdApplications(run: Run, applications: SourceDependents['applications'], subject?: string) {
  const releases: ((followUps: FollowUp[]) => Promise<void>)[] = []
  for (const { name: application, host } of applications) {
    const worker = dataWorker(host, 'restore')
    const hold = createApplicationHold(run, application, subject)

    // A rollback must be short, so it only lists the follow-ups that other runs have left.
    run.onRollback(['start', application], async () => {
      const inherited: FollowUp[] = []
      await hold.release(rollbackWorker(host), inherited)
      for (const followUp of inherited)
        run.setStep(toStep(followUp), 'skipped', 'another restore left this step to this run')
    })
    releases.unshift(async (followUps) => {
      const names = followUps.map((followUp) => identifyStep(toStep(followUp)).name).join(', ')
      const holder = await runStepAfterCommit(run, ['start', application], () => hold.release(worker, followUps))
      if (holder === undefined) return
      run.setStep(['start', application], 'skipped', `left to ${holder}`)
      if (holder === workflowInfo().parent?.workflowId) return
      run.notes.push(`${application} stays stopped, because ${holder} needs that. The last restore starts it.`)
      if (names)
        run.warn(
          'dependents',
          `These steps need ${application}, and have not run yet: ${names}. Check them: holdfast run show ${holder}`,
        )
    })

    const stop = async () => {
      const state = await hold.acquire(worker)
      await worker.stopApplication({ application }, application)
      return state?.replicas === undefined ? undefined : `${state.replicas} replicas before`
    }
    await (subject === undefined
      ? hold.acquire()
      : run.step(['stop', application], stop, { describe: (detail) => detail }))
  }

  return async (ownFollowUps: FollowUp[] = []): Promise<void> => {
    const followUps = [...ownFollowUps]
    if (releases.length + followUps.length > 0) run.phase('applications')
    for (const release of releases) await release(followUps)

    // Several sources can have the same projection, which is rebuilt once.
    for (const followUp of new Map(followUps.map((entry) => [JSON.stringify(entry), entry])).values())
      await runStepAfterCommit(run, toStep(followUp), async () => {
        const { name, host, check } = followUp
        const worker = dataWorker(host, 'restore')
        if (check) await worker.runPostCheck({ ...check, name }, name)
        else run.addWarnings((await worker.rebuildProjection({ projection: name }, name)).warnings)
      })
  }
}

const toStep = ({ name, check }: FollowUp): Step => [check ? 'named' : 'rebuild', name]

/**
 * Runs a step that follows the commit of a restore. A failure becomes a warning, because the restore itself has
 * succeeded.
 */
function runStepAfterCommit<T>(run: Run, step: Step, action: () => Promise<T>): Promise<T | undefined> {
  return run
    .step(step, action)
    .catch(tolerate(({ message }) => void run.warn('step-failed', `${identifyStep(step).name} failed: ${message}`)))
}

/** Backs up the live data that is about to be replaced, and returns the id of that recovery point. */
export async function takeSafetyBackup(
  run: Run,
  input: { source: string; description: string },
  toError: (cause: { code: string; reason: string; next?: string }) => Error,
): Promise<string> {
  run.phase('safety backup')
  const backUp = () => runChild('backup', 'safety', { ...input, kind: 'pre_restore' })
  const backup = await run.step('safetyBackup', backUp, { describe: ({ id }) => id }).catch(
    tolerate((failure) => {
      throw toError(failure)
    }),
  )
  if (backup.repository) run.addWarnings(attributeWarnings('safety backup', backup.warnings))
  return backup.id
}

/**
 * Builds the error for a restore in place that cannot back up the live data first. The error has the same code as its
 * cause, and suggests the command that restores without that safety backup. That command asks again, because the
 * confirmation assumed a safety backup.
 */
export function safetyBackupError(
  request: RestoreRequest,
  id: string,
  cause: { code: string; reason: string; next?: string },
): Error {
  const message = `Cannot restore ${request.source} in place, and nothing was replaced: the safety backup cannot be taken: ${cause.reason}`
  const command = formatRequestCommand({ ...request, safetyBackup: false, confirm: undefined }, id)
  return workflowFailure(toErrorCode(cause.code, 'PROCESS_FAILED'), message, {
    object: request.source,
    details: { isSafetyBackup: true },
    next: `${cause.next ?? 'fix that, then start the restore again'}. To restore without a backup of the live data: ${command}`,
  })
}
