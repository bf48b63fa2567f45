/** Tests the proposed candidates against their replay, until it is clear whether exactly one of them fits a request. */
import type { UndoCandidate, UndoneTransaction } from '../../contract/undo.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { estimateLostRows, isRival, type RepairScope } from './propose-candidates.ts'

/** The result of the replay of a candidate. */
export interface CandidateTrial {
  /** True if something of it is left to undo, and matches the request. */
  isFitting: boolean
  /** The rows that would come back into the requested tables. */
  returningRows: number
  changed?: UndoneTransaction['changed']
}

/** The candidates that were tried. The request is unambiguous if `fitting` has one entry. */
export interface TriedCandidates {
  fitting: UndoneTransaction[]
  skipped: UndoneTransaction[]
}

/**
 * Tries each candidate at most once. After the first that fits, it tries only similarly likely candidates.
 *
 * @param proposed - The most likely mistake first.
 * @throws INPUT_INVALID if `test` has refused every candidate with that code.
 */
export async function chooseCandidate(
  proposed: readonly UndoCandidate[],
  scope: RepairScope,
  test: (candidate: UndoCandidate) => Promise<CandidateTrial>,
): Promise<TriedCandidates> {
  const fitting: UndoneTransaction[] = []
  const skipped: UndoneTransaction[] = []
  let returningRows = 0
  let refusals = 0
  for (const candidate of proposed) {
    // The rows may have been repaired, edited and lost again, and would then come back with outdated values.
    const [likeliest] = fitting
    const isLaterLoss = likeliest !== undefined && candidate.time > likeliest.time && estimateLostRows(candidate) > 0
    const mayLoseAgain = isLaterLoss && returningRows > 0 && estimateLostRows(candidate) >= returningRows
    const isAsLikely = !likeliest || isRival(likeliest, candidate, scope)
    if (!isAsLikely && !mayLoseAgain) continue

    // An older transaction may precede a column that the request names.
    const trial = await test(candidate).catch((error: unknown) => {
      if (!hasErrorCode(error, 'INPUT_INVALID') || ++refusals === proposed.length) throw error
    })
    const tried = { ...candidate, changed: trial?.changed }
    if (!trial?.isFitting) skipped.push(tried)
    else if (likeliest && !(mayLoseAgain && trial.returningRows >= returningRows)) fitting.push(tried)
    else {
      fitting[0] = tried
      returningRows = trial.returningRows
    }
  }
  return { fitting, skipped }
}
