/** Compares the outages of Holdfast and of the script, and formats the results of the rounds. */
import { formatColumns } from '../../src/core/format.ts'
import { median } from '../bench/rows.ts'
import type { ClientOutage } from './measure-switch.ts'
import type { RoundReport } from './round.ts'

/** The highest acceptable ratio between the outages of Holdfast's planned switch and of the script. */
const GOAL = 2.5

/** Median outages of the planned switches, in seconds, and their ratio. */
export interface OutageComparison {
  holdfast: number
  script: number
  ratio: number
  goal: number
  isMet: boolean
}

/** Compares the switches of the planned rounds, in which Holdfast and the script each switch in both directions. */
export function compareOutages(reports: RoundReport[]): OutageComparison | undefined {
  const planned = reports.filter(({ scripted }) => scripted.length > 0)
  if (planned.length === 0) return undefined
  const holdfast = median(planned.flatMap(({ failover, failback }) => [failover.seconds, failback.seconds]))
  const script = median(planned.flatMap(({ scripted }) => scripted.map(({ seconds }) => seconds)))
  const ratio = holdfast / script
  return { holdfast, script, ratio, goal: GOAL, isMet: ratio <= GOAL }
}

const formatOutage = ({ seconds }: Pick<ClientOutage, 'seconds'>): string => `${seconds.toFixed(2)} s`

/** Formats the progress line for a round that has passed. */
export function formatRound({ round, failureMode, failover, failback, failbackMethod, backup }: RoundReport): string {
  const outages = `outage ${formatOutage(failover)}; failback by ${failbackMethod}, outage ${formatOutage(failback)}`
  return `round ${round}: ${failureMode}, ${outages}; ${backup} verified`
}

/** Formats the table of outages, and the comparison with the goal. */
export function formatSummary(seed: number, reports: RoundReport[]): string {
  const rows = reports.map(({ round, failureMode, failover, failback, scripted, acknowledged }) => [
    String(round),
    failureMode,
    formatOutage(failover),
    formatOutage(failback),
    scripted.map(formatOutage).join(', ') || '-',
    String(failover.errors + failback.errors),
    String(acknowledged),
  ])
  const heading = ['round', 'primary', 'failover', 'failback', 'script', 'client errors', 'writes, none lost']
  const lines = [`Outages of a client behind PgBouncer, seed ${seed}:`, '', ...formatColumns([heading, ...rows])]
  const comparison = compareOutages(reports)
  if (!comparison) return lines.join('\n')
  const { holdfast, script, ratio, isMet } = comparison
  const medians = `Holdfast ${formatOutage({ seconds: holdfast })}, script ${formatOutage({ seconds: script })}`
  const verdict = `Ratio ${ratio.toFixed(2)}: the goal of ${GOAL} is ${isMet ? 'met' : 'MISSED'}.`
  return [...lines, '', `Median of the planned rounds: ${medians}. ${verdict}`].join('\n')
}
