/** What a failover, a failback and a rebuild of a standby came to, in words. */
import type { FailbackReport, FailoverReport, LostWrites, StandbyReport } from '../contract/failover.ts'

function formatRtoObjective({ rtoObjective: wanted }: FailoverReport): string {
  return wanted ? `, ${wanted.met ? 'within' : 'OVER'} the objective of ${wanted.seconds} s` : ''
}

/** Formats the report of a failover. */
export function formatFailoverReport(report: FailoverReport): string[] {
  const phases = Object.entries(report.phases).map(([name, seconds]) => `${name} ${seconds.toFixed(1)} s`)
  return [
    `${report.to} is the primary of ${report.group}; RTO ${report.rtoSeconds.toFixed(1)} s${formatRtoObjective(report)} (${phases.join(', ')})`,
    report.fenceProven
      ? 'The old primary is fenced'
      : `The old primary is fenced according to ${report.fence.attestedBy}; Holdfast could not check it`,
    `Loss: ${report.loss.text}`,
    ...formatFailoverNotes(report),
    ...formatLostGuarantees(report),
  ]
}

/** Formats the report of a standby rebuild. Undefined entries are skipped on output. */
export function formatStandbyReport(report: StandbyReport): (string | undefined)[] {
  const { group, primary, standby, method, lost, kept } = report
  const streams = `${standby} streams from ${primary} in ${group}`
  if (method === 'none') return [`${streams}: there was nothing to do`, formatOldDataDir(standby, kept)]
  return [
    `${streams} again, ${formatRebuildMethod(report)}`,
    ...(lost.transactions === 0 && lost.known ? [] : formatLostWrites(lost)),
    formatOldDataDir(standby, kept),
  ]
}

const formatRebuildMethod = ({ method, methodReason, seconds }: Pick<StandbyReport, 'method' | 'methodReason' | 'seconds'>): string =>
  `by ${method}${methodReason ? ` (${methodReason})` : ''}, in ${seconds.toFixed(1)} s`

const formatOldDataDir = (site: string, kept: string | undefined): string | undefined =>
  kept && `the old data of ${site} is kept in ${kept}: delete it when nobody needs it`

const formatLostWrites = (lost: LostWrites): string[] => [
  lost.known ? `${lost.transactions} transactions existed only on the old primary` : `Holdfast cannot tell what was lost: ${lost.why}`,
  ...lost.tables.map(({ name, rows, deletes }) => `  ${name}: ${rows} rows, ${deletes} deletes`),
  ...lost.exported.map((key) => `  exported ${key}`),
  ...(lost.warnings ?? []).map((warning) => `  not exported: ${warning}`),
]

/** Formats the report of a failback. Undefined entries are skipped on output. */
export function formatFailbackReport(report: FailbackReport): (string | undefined)[] {
  const { kept, backup } = report
  return [
    `${report.to} is the primary of ${report.group} again, ${formatRebuildMethod(report)}`,
    ...formatLostWrites(report.lost),
    formatOldDataDir(report.to, kept),
    backup && `backup ${backup}`,
    ...formatFailoverNotes(report.switch),
    ...formatLostGuarantees(report),
  ]
}

const formatFailoverNotes = ({ notes = [] }: Pick<FailoverReport, 'notes'>) => notes.map((note) => `check: ${note}`)
const formatLostGuarantees = ({ guaranteesLost }: { guaranteesLost: string[] }) => guaranteesLost.map((one) => `guarantee lost: ${one}`)
