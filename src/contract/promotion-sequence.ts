/**
 * The order of the steps that promote a warm standby. The workflow provides them as activities, and `--offline` as
 * direct calls.
 */
import { type HoldfastError, errors } from '../core/errors.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import { type PendingKey, type WarmStandbyPromotion, describeUnfinishedKeys } from './warm-standby.ts'

/**
 * The steps of a promotion. Each can be repeated, so an interrupted promotion continues by running all of them again.
 */
export interface PromotionSteps<Completed> {
  /** Applies the chosen recovery point, and creates the remaining objects. The database stays closed. */
  complete(): Promise<Completed>
  /** Opens the database to clients. This is the point of no return. */
  open(completed: Completed): Promise<WarmStandbyPromotion>
  /** Tells the status that the standby is gone. A failure is a warning. */
  announce(opened: WarmStandbyPromotion): Promise<Warning[]>
  /** Validates the foreign keys of large tables, and removes the temporary roles and databases. */
  cleanUp(completed: Completed): Promise<Warning[]>
  /** Runs the steps that the user has configured. */
  runUserSteps(opened: WarmStandbyPromotion): Promise<Warning[]>
  /** Removes the record by which the promotion can be resumed. */
  finish(): Promise<void>
  describeError(error: unknown): string
}

/** Runs a confirmed promotion. Returns the result of `open`, with the warnings of the later steps added. */
export async function runPromotionSequence<Completed extends { pendingKeys: PendingKey[] }>(
  steps: PromotionSteps<Completed>,
): Promise<WarmStandbyPromotion> {
  const completed = await steps.complete()
  const opened = await steps.open(completed)

  // Nothing that fails from here on can undo the promotion.
  let problem: string | undefined
  const tolerate = (keys: PendingKey[]) => (error: unknown) => {
    problem = `${describeUnfinishedKeys(keys, steps.describeError(error))}. To continue: holdfast warm-standby promote ${opened.source}`
    return []
  }

  // The application need not wait for the keys, nor the keys for a step that waits for a person.
  const warnings = await Promise.all([
    steps.announce(opened),
    steps.cleanUp(completed).catch(tolerate(completed.pendingKeys)),
    steps.runUserSteps(opened),
  ])
  if (problem === undefined) await steps.finish().catch(tolerate([]))
  return {
    ...opened,
    warnings: [...opened.warnings, ...warnings.flat(), ...toWarnings('restored-differently', problem)],
  }
}

/**
 * Returns a CONFIRM_MISMATCH error unless `confirm` is the fingerprint `SOURCE/ID`, or `SOURCE` for a runbook that
 * cannot know the ID.
 */
export function checkPromotionConfirmation(
  { source, id }: { source: string; id: string },
  confirm = source,
): HoldfastError | undefined {
  if (confirm === source || confirm === `${source}/${id}`) return undefined
  return errors.confirmMismatch(
    `Cannot promote the warm standby of ${source}: the confirmation names ${confirm}, not ${source}/${id}`,
    {
      object: source,
      next: 'leave the confirmation out to see a preview',
    },
  )
}
