/** Formats the result of a drill for the terminal, the web UI and notifications. */
import { type DrillReport, formatDrillName, listDrillProblems } from '../contract/drills.ts'
import { plural } from '../core/format.ts'
import { formatMeasurement } from '../core/measurement.ts'
import { formatWarning, type Warning } from '../core/warnings.ts'

/** Formats the verdict of a drill, its measurements, and the problems to fix. */
export function formatDrillReport(report: DrillReport & { warnings?: Warning[] }): string[] {
  const { verdict, summary, recoveries, checks, skipped, cleanup, interruptedBy, warnings = [] } = report
  const problems = listDrillProblems(report)
  return [
    `${formatDrillName(report)}: ${verdict === 'passed' ? verdict : verdict.toUpperCase()}${interruptedBy ? ` by ${interruptedBy}` : ''}`,
    summary,
    ...recoveries.flatMap(({ name, measurement }) => [
      `  ${name}`,
      ...formatMeasurement(measurement).map((line) => `    ${line}`),
    ]),
    `  ${checks.filter(({ ok }) => ok).length} of ${plural(checks.length, 'check')} passed`,
    ...(cleanup?.ok ? [`  ${cleanup.detail}`] : []),
    ...(skipped.length > 0 ? ['Not tested:', ...skipped.map((part) => `  ${part}`)] : []),
    ...warnings.map((warning) => `warning: ${formatWarning(warning)}`),
    ...(problems.length > 0 ? ['To fix:', ...problems.map((problem) => `  ${problem}`)] : []),
  ]
}
