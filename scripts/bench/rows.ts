/** Benchmark results, one row per performance goal, and their text format. */

export interface BenchRow {
  name: string
  against: string
  /** Holdfast's median divided by the baseline's median. Absent if the row has a `value` instead. */
  ratio?: number
  /** An absolute result, such as MB or a number of events. */
  value?: number
  /** The highest ratio or value that meets the goal in this run. A fixed allowance such as "plus 2 s" is already included. */
  goal: number
  goalText: string
  /** Describes the bottleneck, with the related measurements. */
  limit: string
  /** The two medians, and the lowest and highest ratio of any round. A wide spread means that the machine was under other load. */
  seconds?: number
  againstSeconds?: number
  spread?: [number, number]
}

export interface BenchGoal {
  factor: number
  plusSeconds?: number
}

/** Builds a result row from two series that were measured in the same rounds. */
export function buildComparisonRow(
  names: { name: string; against: string; limit: string },
  ours: readonly number[],
  bare: readonly number[],
  { factor, plusSeconds = 0 }: BenchGoal,
): BenchRow {
  const [seconds, againstSeconds] = [median(ours), median(bare)]
  const ratios = ours.map((value, round) => value / (bare[round] as number))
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

export function median(values: readonly number[]): number {
  const sorted = [...values].sort((a, b) => a - b)
  const middle = sorted.length / 2
  const upper = sorted[Math.floor(middle)]
  if (upper === undefined) throw new Error('a median needs a value')
  return sorted.length % 2 ? upper : (upper + (sorted[middle - 1] as number)) / 2
}

export function round(value: number, digits: number): number {
  return Number(value.toFixed(digits))
}

/** Formats the rows as text, each followed by its baseline and its bottleneck. */
export function formatResults(rows: readonly BenchRow[]): string {
  const lines = rows.flatMap((row) => [
    `${statusSymbol(row)} ${row.name}: ${formatMeasurement(row)}   goal ${row.goalText}${row.ratio !== undefined && row.goalText !== String(row.goal) ? ` (here ${row.goal}×)` : ''}`,
    `    against: ${row.against}`,
    `    limit:   ${row.limit}`,
  ])
  return lines.join('\n')
}

function formatMeasurement({ ratio, value, seconds, againstSeconds, spread }: BenchRow): string {
  if (ratio === undefined) return String(value)
  return `${ratio}×   ${seconds} s against ${againstSeconds} s, rounds ${spread?.[0]} to ${spread?.[1]}`
}

const statusSymbol = ({ ratio, value, goal }: BenchRow) => ((ratio ?? value ?? Number.POSITIVE_INFINITY) <= goal ? '✔' : '✘')
