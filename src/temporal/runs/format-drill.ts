/** Formats the result of a drill for the terminal, the web UI and notifications. */
import { type DrillIdentity, type DrillReport, listDrillProblems, type ObjectiveResult } from '../../contract/drills.ts'
import { capitalize, formatDuration, plural } from '../../core/format.ts'

/** Returns the name of a drill for people, such as `Failover drill half-yearly of shop`. */
export const formatDrillName = ({ drill, scope, target }: Pick<DrillIdentity, 'drill' | 'scope' | 'target'>): string =>
  `${capitalize(scope)} drill ${drill === undefined ? '' : `"${drill}" `}of ${target}`

/** Formats the verdict of a drill, its measurements, and the problems to fix. */
export function formatDrillReport(report: DrillReport): string[] {
  const { verdict, summary, recoveries, checks, skipped, cleanup, interruptedBy } = report
  const problems = listDrillProblems(report)
  return [
    `${formatDrillName(report)}: ${verdict === 'passed' ? verdict : verdict.toUpperCase()}${interruptedBy ? ` by ${interruptedBy}` : ''}`,
    summary,
    ...recoveries.map(({ name, measurement: { rto, rpo } }) => {
      const waiting = rto.waitingSeconds > 0 ? `, of which ${formatDuration(rto.waitingSeconds)} waiting for people` : ''
      const rows = rpo.rows === undefined ? '' : `, ${plural(rpo.rows, 'row')} lost`
      return `  ${name}: RTO ${formatObjective(rto)}${waiting}; RPO ${formatObjective(rpo)}${rows}`
    }),
    `  ${checks.filter(({ ok }) => ok).length} of ${plural(checks.length, 'check')} passed`,
    ...(cleanup?.ok ? [`  ${cleanup.detail}`] : []),
    ...(skipped.length > 0 ? ['Skipped:', ...skipped.map((part) => `  ${part}`)] : []),
    ...(problems.length > 0 ? ['To fix:', ...problems.map((problem) => `  ${problem}`)] : []),
  ]
}

function formatObjective({ seconds, objectiveSeconds }: ObjectiveResult): string {
  const objective = objectiveSeconds === undefined ? '' : ` (objective ${formatDuration(objectiveSeconds)})`
  return `${seconds === undefined ? 'not measured' : formatDuration(seconds)}${objective}`
}
