/** The workflow that restores a whole recovery set after a total loss. */
import type { PlannedSetMember, SetLookupResult } from '../activities/backup/sets.ts'
import type { Preview } from '../src/contract/decisions.ts'
import type { ParsedInput, WorkflowInput } from '../src/contract/inputs.ts'
import type { RecoveredMember, RestoreReport, WorkflowResult } from '../src/contract/results.ts'
import { FALLBACK_ERROR_CODES } from '../src/core/errors.ts'
import { NEW_INSTANCE_FINGERPRINT } from '../src/core/points/ids.ts'
import type { SetMember } from '../src/core/points/sets.ts'
import { attributeWarnings, formatWarning, toWarnings, type Warning } from '../src/core/warnings.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow, runChild } from './lib/define-workflow.ts'
import { explainMissingWorker, rootFailure, tolerate, workflowFailure } from './lib/failure.ts'
import { measureSetRestore } from './lib/measure-restore.ts'
import type { Run } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'
import { holdApplications } from './restore-steps/protect-source.ts'

/**
 * Restores all sources of a recovery set (a group of sources that were backed up together) in dependency order. Needs
 * only the configuration, the keys and the repositories.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is wrong. Without `confirm`, the run lists the systems to overwrite and waits
 *   for a confirmation.
 * @throws SET_INCOMPLETE if a required source could not be restored.
 */
export const recoverSite = defineWorkflow('recoverSite', {
  kind: 'recoverSite',
  async execute(input, run) {
    const { set } = input
    run.phase('check')
    const record = await control.findSet({ set, recoverySet: input.recoverySet })
    const preview = async (): Promise<Preview> => {
      const { targets, digest } = await identifyTargets(input, record)
      return {
        action: `Restore the recovery set ${record.id} over these systems`,
        loss: ['All data that these systems have now.', 'NO SAFETY BACKUP of this data is taken.'],
        notes: record.warnings?.map(formatWarning),
        details: targets.map(({ source, fingerprint }) => `${source}: ${fingerprint}`),
        fingerprint: digest,
      }
    }
    const confirm = input.confirm || (await awaitConfirmation(run, input, preview)).fingerprint
    const lock = {
      resources: [`set/${set}`],
      operation: 'restore' as const,
      wait: true,
      description: `recovery of the set ${set}`,
    }
    return withLocks(run, lock, () => restoreSet(run, { ...input, confirm }, record))
  },
})

async function restoreSet(run: Run, input: ParsedInput<'recoverSite'>, record: SetLookupResult) {
  const { set, confirm, requestedBy, reason, scenario, asOf } = input
  const started = Date.now()
  const { warnings = [] } = record
  const { targets, digest, findPlanned, objectives } = await identifyTargets(input, record)
  if (confirm !== digest) {
    const list = targets.map(({ source, fingerprint }) => `${source}: ${fingerprint}`).join('; ')
    const message = [
      `The confirmation ${confirm} is not valid for restoring ${record.id} over ${list}`,
      ...warnings.map(formatWarning),
    ].join('; ')
    const next = `holdfast set restore ${set} ${record.id}${asOf ? ` --as-of ${asOf}` : ''}`
    throw workflowFailure('CONFIRM_MISMATCH', message, { object: digest, next })
  }

  run.phase('restore')
  run.passPointOfNoReturn()

  // An application of several members must not run between their restores.
  const replaced = targets.filter(({ fingerprint }) => fingerprint !== NEW_INSTANCE_FINGERPRINT)
  const used = replaced.flatMap(({ source }) => findPlanned(source)?.applications ?? [])
  const shared = used.filter((entry) => {
    const [first, second] = used.filter(({ name }) => name === entry.name)
    return entry === first && second
  })
  const restartApplications = await holdApplications(run, shared)

  const members: RecoveredMember[] = []
  for (const member of record.members) {
    const fingerprint = targets.find(({ source }) => source === member.source)?.fingerprint
    // No safety backup is needed: the target systems are new, and the operator has confirmed their fingerprints.
    const inPlace = {
      inPlace: true,
      safetyBackup: false,
      confirm: fingerprint,
      target: findPlanned(member.source)?.endOfLog && ({ endOfLog: true } as const),
    } as const
    members.push(
      await restoreMember(run, member, members, {
        requestedBy,
        reason,
        scenario,
        asOf,
        ...(fingerprint !== NEW_INSTANCE_FINGERPRINT && inPlace),
      }),
    )
  }
  await restartApplications()

  const failed = members.filter(({ problem }) => problem !== undefined)
  const problems = failed.map(({ source, problem }) => `${source} was not restored: ${problem}`)
  if (record.members.some(({ source, required }) => required && failed.some((member) => member.source === source)))
    throw workflowFailure('SET_INCOMPLETE', [...problems, ...warnings.map(formatWarning)].join('; '), {
      object: record.id,
      // A new backup of the set would become the newest set, although the restored systems may be incomplete.
      next: 'fix the reported problem, then restore only the failed source: docs/total-loss.md; do not back up the set before that',
      details: { members },
    })
  run.addWarnings(warnings)
  run.warn('not-restored', ...problems)
  for (const member of members) run.addWarnings(attributeWarnings(member.source, member.warnings))
  const measurement = measureSetRestore(run, objectives, members)
  return {
    set,
    recoverySet: record.id,
    members,
    measurement,
    seconds: (Date.now() - started) / 1000,
    warnings: run.warnings,
  }
}

/**
 * Identifies the systems that restoring a recovery set would overwrite. `digest` is the fingerprint of the set and all
 * these systems.
 */
async function identifyTargets({ set, scenario }: ParsedInput<'recoverSite'>, record: SetLookupResult) {
  const plan = await control.planSet({ set, restored: true, scenario })
  const findPlanned = (source: string) => plan.members.find(({ name }) => name === source)
  const backedUp = record.members.filter(({ id }) => id !== undefined)
  const targets = await Promise.all(backedUp.map(({ source }) => identifyTarget(source, findPlanned(source))))
  const { digest } = await control.computeConfirmationDigest({ recoverySet: record.id, targets })
  return { targets, digest, findPlanned, objectives: plan.objectives }
}

/**
 * Returns the fingerprint of the live system that restoring `source` will overwrite. The operator enters this
 * identifier to confirm the restore. Throws if the system is unreachable.
 */
async function identifyTarget(
  source: string,
  planned: PlannedSetMember | undefined,
): Promise<{ source: string; fingerprint: string }> {
  try {
    return { source, fingerprint: await dataWorker(planned?.host, 'restore').readTargetFingerprint({ source }, source) }
  } catch (error) {
    throw explainMissingWorker(error, source, planned?.host)
  }
}

/**
 * Restores one source of a recovery set. Skips the source if it has no recovery point or depends on a source that was
 * not restored.
 */
async function restoreMember(
  run: Run,
  { source, id, alternatives = [], after, problem }: SetMember,
  earlier: readonly RecoveredMember[],
  input: Omit<WorkflowInput<'restore'>, 'source' | 'recoveryPoint'>,
): Promise<RecoveredMember> {
  const skip = (reason: string) => {
    run.setStep(['named', source], 'skipped', reason)
    return { source, seconds: 0, warnings: [], problem: reason }
  }
  const missing = after.find((name) => earlier.some((member) => member.source === name && member.problem !== undefined))
  if (missing !== undefined) return skip(`it needs ${missing}, which was not restored`)
  if (id === undefined) return skip(`the set has no recovery point of this source: ${problem ?? 'not taken'}`)

  const started = Date.now()
  const restoreFrom = (recoveryPoint: string, [next, ...others]: string[]): Promise<WorkflowResult<'restore'>> =>
    runChild('restore', recoveryPoint === id ? source : `${source}/${recoveryPoint}`, {
      source,
      recoveryPoint,
      ...input,
    }).catch((error) => {
      const { code, reason } = rootFailure(error)
      if (next === undefined || !FALLBACK_ERROR_CODES.includes(code)) throw error
      run.warn('point-choice', `${source}: ${next} is used instead of ${recoveryPoint}: ${reason}`)
      return restoreFrom(next, others)
    })
  const restore = async () => {
    const report = await restoreFrom(id, alternatives)
    const warnings = [...(report.warnings ?? []), ...(input.inPlace ? [] : await keepNewInstance(report))]
    return { warnings, recoveryPoint: report.id, measurement: report.measurement }
  }
  const outcome = await run
    .step(['named', source], restore, { detail: id, describe: () => id })
    .catch(tolerate(({ message }) => ({ warnings: [], problem: message })))
  return { source, recoveryPoint: id, seconds: (Date.now() - started) / 1000, ...outcome }
}

/**
 * Stops the new instance of a source from expiring, because it replaces the lost system. Returns the warnings for the
 * operator.
 */
async function keepNewInstance(report: RestoreReport): Promise<Warning[]> {
  const { source, instance, host } = report
  const warnings = toWarnings('dependents', describeNewInstance(report))
  if (instance === undefined) return warnings
  await dataWorker(host, 'restore')
    .keepInstance({ source, instance, keptBecause: 'it was restored with a recovery set' }, instance)
    .catch(
      tolerate(({ message }) =>
        warnings.push({
          id: 'step-failed',
          message: `${instance} may expire: ${message}. Run: holdfast instance keep ${source} ${instance}`,
        }),
      ),
    )
  return warnings
}

/**
 * Builds the warning for a source that was restored to a new instance. The instance is isolated until an operator makes
 * it the primary.
 */
const describeNewInstance = ({ instance, host, connection }: RestoreReport): string =>
  `restored to the new instance ${instance}${host === undefined ? '' : ` on ${host}`} (${connection}). Make it the new primary by hand: docs/total-loss.md`
