/** Benchmark results, one row per performance goal, and their text format. */

export interface BenchRow {
  name: string
  against: string
  /**
   * Holdfast's median time or bytes divided by the baseline's median. Absent if the row reports an absolute `value`.
   */
  ratio?: number
  /** An absolute result, such as MB or a number of events. */
  value?: number
  /**
   * The highest `ratio` or `value` that meets the performance goal. For a goal of "1.5 times the baseline plus 2 s" and
   * a baseline of 10 s, the limit is 1.7.
   */
  goal: number
  goalText: string
  /** Text that explains what limits the performance, with supporting measurements such as CPU time. */
  limit: string
  /**
   * Median seconds of Holdfast and of the baseline. `spread` is the lowest and highest ratio of any round; a wide
   * spread indicates noise.
   */
  seconds?: number
  againstSeconds?: number
  spread?: [number, number]
  /** Median bytes of Holdfast and of the baseline, if the row compares bytes instead of seconds. */
  bytes?: number
  againstBytes?: number
}

export interface BenchGoal {
  factor: number
  plusSeconds?: number
}

/**
 * Builds a result row that compares Holdfast's times with the baseline's. Both arrays have one entry per round, in
 * seconds.
 */
export function buildComparisonRow(
  names: { name: string; against: string; limit: string },
  measured: readonly number[],
  baseline: readonly number[],
  { factor, plusSeconds = 0 }: BenchGoal,
): BenchRow {
  const [seconds, againstSeconds] = [median(measured), median(baseline)]
  const ratios = measured.map((value, round) => value / (baseline[round] as number))
  return {
    ...names,
    ratio: round(seconds / againstSeconds, 3),
    goal: round(factor + plusSeconds / againstSeconds, 3),
    goalText: `${factor}${plusSeconds ? ` plus ${plusSeconds} s` : ''}`,
    seconds: round(seconds, 2),
    againstSeconds: round(againstSeconds, 2),
    spread: [round(Math.min(...ratios), 2), round(Math.max(...ratios), 2)],
  }
}

/** Like `buildComparisonRow`, for sizes in bytes. */
export function buildBytesRow(
  names: { name: string; against: string; limit: string },
  measured: readonly number[],
  baseline: readonly number[],
  factor: number,
): BenchRow {
  const {
    seconds: bytes,
    againstSeconds: againstBytes,
    ...row
  } = buildComparisonRow(names, measured, baseline, { factor })
  return { ...row, bytes, againstBytes }
}

export function median(values: readonly number[]): number {
  const sorted = [...values].sort((a, b) => a - b)
  const middle = sorted.length / 2
  const upper = sorted[Math.floor(middle)]
  if (upper === undefined) throw new Error('Cannot compute the median of an empty list')
  return sorted.length % 2 ? upper : (upper + (sorted[middle - 1] as number)) / 2
}

export function round(value: number, digits: number): number {
  return Number(value.toFixed(digits))
}

/** Formats the results for the terminal. Each has three lines: the measurement, the baseline and the bottleneck. */
export function formatResults(rows: readonly BenchRow[]): string {
  const lines = rows.flatMap((row) => [
    `${isGoalMet(row) ? '✔' : '✘'} ${row.name}: ${formatMeasurement(row)}   goal ${row.goalText}${row.ratio !== undefined && row.goalText !== String(row.goal) ? ` (${row.goal}× in this run)` : ''}`,
    `    baseline:   ${row.against}`,
    `    bottleneck: ${row.limit}`,
  ])
  return lines.join('\n')
}

function formatMeasurement({
  ratio,
  value,
  seconds,
  againstSeconds,
  bytes,
  againstBytes = 0,
  spread,
}: BenchRow): string {
  if (ratio === undefined) return String(value ?? 'not measured')
  const [measured, baseline] =
    bytes === undefined
      ? [`${seconds} s`, `${againstSeconds} s`]
      : [bytes, againstBytes].map((size) => `${round(size / 1e6, 3)} MB`)
  return `${ratio}×   ${measured} against ${baseline}, rounds ${spread?.[0]} to ${spread?.[1]}`
}

/** A row without a measurement misses its goal. */
export const isGoalMet = ({ ratio, value, goal }: BenchRow): boolean =>
  (ratio ?? value ?? Number.POSITIVE_INFINITY) <= goal
