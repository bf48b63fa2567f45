/** Measures the recovery time and the data loss of a restore. */
import {
  type DataLoss,
  measureRecovery,
  type RecoveryMeasurement,
  type RecoveryObjectives,
  selectWorstLoss,
} from '../../src/core/measurement.ts'
import type { Run } from './run-state.ts'

/**
 * Measures a restore that has just finished. The recovery time starts with the request, because the run knows no
 * earlier time.
 */
export function measureRestore(
  run: Run,
  objectives: RecoveryObjectives | undefined,
  loss: DataLoss,
): RecoveryMeasurement {
  const { seconds, waitingSeconds } = run
  return measureRecovery(
    objectives,
    { seconds, waitingSeconds, basis: 'from the request to the end of the restore' },
    loss,
  )
}

/**
 * Returns the loss of a restore: the time from the restored state to the last moment at which the source may have
 * accepted a write that is now gone.
 *
 * @param dataTime - The ISO time up to which the restored data has the writes of the source, if it is known.
 * @param end - That last moment, as an ISO time and a noun phrase. By default the request, for a restore that discards
 *   nothing.
 */
export function measureRestoreLoss(
  run: Run,
  dataTime: string | undefined,
  end?: { at: string; event: string },
): DataLoss {
  const ageMs = (end ? Date.parse(end.at) : run.startedAt) - Date.parse(dataTime ?? '')
  if (Number.isNaN(ageMs)) return { basis: 'the time of the last restored write is unknown' }
  return {
    seconds: Math.max(0, ageMs / 1000),
    basis: `from the restored state of ${dataTime} to ${end?.event ?? 'the request'}`,
  }
}

/**
 * Measures the restore of a set. Its loss is the worst loss of its sources, each against its own objective.
 *
 * @param members - The sources of the set. A source without a measurement was not restored.
 */
export function measureSetRestore(
  run: Run,
  objectives: RecoveryObjectives | undefined,
  members: readonly { source: string; measurement?: RecoveryMeasurement }[],
): RecoveryMeasurement {
  const losses = members.map(({ source, measurement }) => {
    const loss = measurement?.rpo ?? { basis: 'not restored', objectiveSeconds: objectives?.rpoSeconds }
    return { ...loss, basis: `${source}: ${loss.basis}` }
  })
  const rpo = selectWorstLoss(losses) ?? { basis: 'the set has no source' }
  return { ...measureRestore(run, objectives, rpo), rpo }
}
