/** Compares the recovery time and the data loss of a recovery with their objectives, and formats the result. */
import { formatDuration, plural } from './format.ts'

/**
 * A measured value and its objective, in seconds. `met` is absent if either is absent, and must then not be shown as
 * met.
 */
export interface ObjectiveResult {
  seconds?: number
  objectiveSeconds?: number
  met?: boolean
  /** True if the real value may be smaller than `seconds`. */
  isUpperBound?: boolean
  /** How the value was measured, or why it could not be measured. */
  basis: string
}

/** The recovery time (RTO) and data loss (RPO) of one restore, failover or drill. */
export interface RecoveryMeasurement {
  /** The scenario whose objectives apply. If absent, the source or failover group sets the objectives. */
  scenario?: string
  /**
   * `waitingSeconds` is the part of `seconds` that was spent waiting for people. `since` describes the start of a
   * switch's outage.
   */
  rto: ObjectiveResult & { waitingSeconds: number; since?: string }
  /** `rows` is the number of lost rows, if they were counted. */
  rpo: ObjectiveResult & { rows?: number }
}

/** The objectives that apply to one recovery. */
export interface RecoveryObjectives {
  scenario?: string
  rtoSeconds?: number
  rpoSeconds?: number
}

/**
 * A measured value before it is compared with its objective. `seconds` is absent if the value could not be measured.
 */
type Measured<T> = Omit<T, 'objectiveSeconds' | 'met'>
export type RecoveryTime = Measured<RecoveryMeasurement['rto']>
export type DataLoss = Measured<RecoveryMeasurement['rpo']>

/** Compares a recovery time and a data loss with the objectives. A value that equals its objective meets it. */
export function measureRecovery(
  objectives: RecoveryObjectives | undefined,
  time: RecoveryTime,
  loss: DataLoss,
): RecoveryMeasurement {
  const { scenario, rtoSeconds, rpoSeconds } = objectives ?? {}
  return { scenario, rto: compare(time, rtoSeconds), rpo: compare(loss, rpoSeconds) }
}

function compare<T extends { seconds?: number }>(value: T, objectiveSeconds: number | undefined) {
  const { seconds } = value
  return {
    ...value,
    objectiveSeconds,
    met: seconds === undefined || objectiveSeconds === undefined ? undefined : seconds <= objectiveSeconds,
  }
}

/**
 * Selects the loss that decides for several sources: a missed objective, otherwise an unmeasured loss, otherwise the
 * largest loss.
 */
export function selectWorstLoss<T extends ObjectiveResult>(losses: readonly T[]): T | undefined {
  const largestFirst = losses.toSorted((a, b) => (b.seconds ?? 0) - (a.seconds ?? 0))
  return (
    largestFirst.find(({ met }) => met === false) ??
    losses.find(({ seconds }) => seconds === undefined) ??
    largestFirst[0]
  )
}

/**
 * Formats a measurement as two lines: the recovery time and the data loss, each with its objective.
 *
 * @param isCopy - True if the live data was left alone. Nothing was lost then, so the second line shows the age of the
 *   restored data.
 */
export function formatMeasurement({ scenario, rto, rpo }: RecoveryMeasurement, isCopy = false): [string, string] {
  const format = (result: ObjectiveResult, detail: string) => {
    const { seconds, objectiveSeconds, met, basis, isUpperBound } = result
    const measured = `${formatSeconds(seconds ?? 0)}${detail}`
    const known = isUpperBound ? `at most ${measured} (${basis})` : measured
    const value = seconds === undefined ? `not measured (${basis})` : known
    if (objectiveSeconds === undefined) return value
    const verdict =
      met === undefined ? 'not checked against' : met ? 'within' : `${isUpperBound ? 'possibly ' : ''}OVER`
    return `${value}; ${verdict} the objective of ${formatSeconds(objectiveSeconds)}${scenario ? ` (scenario ${scenario})` : ''}`
  }
  const waiting = rto.waitingSeconds > 0 ? `, including ${formatSeconds(rto.waitingSeconds)} of waiting for people` : ''
  const rows = rpo.rows === undefined ? ' of writes, rows not counted' : ` of writes, ${plural(rpo.rows, 'row')}`
  return [
    `Recovery time: ${format(rto, waiting)}${rto.since ? `; counted from ${rto.since}` : ''}`,
    isCopy ? `Age of the restored data: ${format(rpo, '')}` : `Data loss: ${format(rpo, rows)}`,
  ]
}

/**
 * Formats a duration without rounding it to the objective that it is compared with: `0.35 s`, `42.1 s`, `15 min 4 s`.
 */
export function formatSeconds(seconds: number): string {
  if (seconds < 60) return `${Number(seconds < 1 ? seconds.toPrecision(2) : seconds.toFixed(1))} s`
  const whole = Math.round(seconds)
  const rest = whole % (whole < 3600 ? 60 : whole < 86_400 ? 3600 : 86_400)
  return rest === 0 ? formatDuration(whole) : `${formatDuration(whole - rest)} ${formatDuration(rest)}`
}
