/** The report of a quickstart run. It determines the exit code, and `--json FILE` writes it to a file. */

import type { RestoreScenarioResult } from '../sources/restore-scenario.ts'

export interface StepRow {
  name: string
  ok: boolean
  seconds: number
  detail: string
}
export interface QuickstartReport {
  ok: boolean
  steps: StepRow[]
  backups: { source: string; id: string; driver: string; storedBytes: number; seconds: number }[]
  verifications: { source: string; id: string; depth: string; ok: boolean; checks: number; seconds: number }[]
  pitr?: { target: string; stoppedAt: string; rowsExpected: number; rowsFound: number }
  rehearsal?: { verdict: string; reportUrl: string }
  failover?: {
    rtoSeconds: number
    phases: Record<string, number>
    acknowledged: number
    lost: number
    reportedLost: number
    unknown: number
    fenceVerified: boolean
  }
  failback?: { method: string; seconds: number; acknowledged: number; lost: number }
  /** Results of the sources that were restored in place, with `--all` or `--in-place`. */
  sources?: RestoreScenarioResult[]
}

export const emptyReport = (): QuickstartReport => ({ ok: false, steps: [], backups: [], verifications: [] })

/** Returns one message for each expectation that the run did not meet. An empty list means success. */
export function findUnmetExpectations({
  steps,
  pitr,
  failover,
  failback,
  backups,
  verifications,
  sources = [],
}: QuickstartReport): string[] {
  const failures: string[] = []
  const expect = (ok: boolean, failureMessage: string) => void (ok || failures.push(failureMessage))
  for (const step of steps) expect(step.ok, `${step.name}: ${step.detail}`)
  if (verifications.length > 0)
    expect(
      verifications.every((p) => p.ok) && backups.length >= 2,
      'expected two backups, and every verification to pass',
    )
  if (pitr)
    expect(
      pitr.rowsFound === pitr.rowsExpected && pitr.rowsFound > 0,
      `recovered ${pitr.rowsFound} of ${pitr.rowsExpected} rows`,
    )
  if (failover) expect(failover.fenceVerified, 'fencing of the old primary was not verified')
  if (failover && failback) {
    const { lost, reportedLost, unknown } = failover
    expect(lost > 0, 'the simulated crash lost no writes, so the loss report was not tested')
    expect(
      lost <= reportedLost && reportedLost <= lost + unknown,
      `reported ${reportedLost} lost writes, expected ${lost} to ${lost + unknown}`,
    )
    expect(failback.lost === 0, `the failback lost ${failback.lost} acknowledged writes`)
    expect(
      failback.acknowledged >= 10_000,
      `only ${failback.acknowledged} writes were acknowledged during the failback`,
    )
  }
  for (const { source, verification, restoredEqual } of sources) {
    expect(verification, `the verification of ${source} failed`)
    expect(restoredEqual, `the restored contents of ${source} differ from its backup`)
  }
  return failures
}

export function formatSteps(steps: StepRow[]): string {
  const width = Math.max(...steps.map((step) => step.name.length), 4)
  return steps
    .map(
      (step) =>
        `${step.ok ? '✔' : '✘'} ${step.name.padEnd(width)} ${step.seconds.toFixed(1).padStart(7)} s  ${step.detail}`,
    )
    .join('\n')
}
