/**
 * Converts the recorded result of each workflow to the findings that all reports share: measurements, checks and
 * omissions.
 */
import type {
  CheckOutcome,
  DrillFindings,
  DrillReport,
  MeasuredRecovery,
  RecoveryMeasurement,
} from '../../contract/drills.ts'
import type { FailbackReport, FailoverReport, SwitchReport } from '../../contract/failover.ts'
import type { RecoveryReport, RestoreReport, SiteRecoveryResult } from '../../contract/results.ts'
import { capitalize, formatBytes, formatStopPosition, plural } from '../../core/format.ts'
import { formatWarning } from '../../core/warnings.ts'
import type { RecordedRun } from './find-run.ts'
import {
  describeFailback,
  describeFailover,
  describeRestore,
  describeSiteRecovery,
} from '../../results/summarize-result.ts'

/** A failed advisory check does not stop a failover. */
export type ReportedCheck = CheckOutcome & { isAdvisory?: boolean }

/** A problem that needs attention, and the command or action that addresses it. */
export interface Fix {
  problem: string
  next?: string
}

export interface RunFindings extends DrillFindings {
  checks: ReportedCheck[]
  /** The work that the run leaves to people, even if it succeeded. */
  followUps: Fix[]
  /** Information that needs no action. */
  notes: string[]
}

type Measured<Result> = Result & { measurement?: RecoveryMeasurement }

/** Returns the findings of a run. A failed run has no result, so its findings come from its trace. */
export function collectFindings(run: RecordedRun): RunFindings {
  const { workflow, report, trace } = run
  const own: Partial<RunFindings> =
    workflow === 'drill'
      ? collectDrillFindings(report as Partial<DrillReport>)
      : trace.failure
        ? collectFailureFindings(run)
        : collectResultFindings(run)
  const {
    summary = '',
    recoveries = [],
    checks = [],
    skipped = [],
    host,
    answers,
    cleanup = describeRollback(run),
  } = own
  const { followUps = [], notes = [], interruptedBy } = own
  return {
    summary,
    recoveries,
    checks: [...listTracedChecks(run), ...checks],
    skipped,
    host,
    answers,
    cleanup,
    followUps,
    notes,
    interruptedBy,
  }
}

/** A drill that ended before any recovery shows its objectives as not measured, instead of omitting them. */
function collectDrillFindings(report: Partial<DrillReport>): Partial<RunFindings> {
  if (report.scope === 'tabletop' || report.recoveries?.length) return report
  return { ...report, recoveries: toRecoveries('drill', {}, 'no recovery completed') }
}

function collectResultFindings({ workflow, report }: RecordedRun): Partial<RunFindings> {
  if (workflow === 'failover') return collectFailoverFindings(report as FailoverReport)
  if (workflow === 'failback') return collectFailbackFindings(report as FailbackReport)
  if (workflow === 'restore') return collectRestoreFindings(report as RestoreReport)
  if (workflow === 'pointInTimeRecovery') return collectPointInTimeRecoveryFindings(report as RecoveryReport)
  return collectSiteRecoveryFindings(report as SiteRecoveryResult)
}

function collectFailureFindings({ workflow, trace }: RecordedRun): Partial<RunFindings> {
  const name = workflow === 'failover' || workflow === 'failback' ? workflow : 'restore'
  const unchanged = name === 'restore' ? 'No live data was replaced.' : 'The standby was not promoted.'
  return {
    summary: trace.irreversibleAt
      ? `The ${name} ended after its point of no return, so check the state of ${trace.subject}.`
      : unchanged,
    recoveries: toRecoveries(name, {}, 'the run did not complete'),
  }
}

function toRecoveries(
  name: 'drill' | 'restore' | 'failover' | 'failback',
  result: Measured<object>,
  basis = 'the audit record has no measurement',
) {
  const { measurement = { rto: { waitingSeconds: 0, basis }, rpo: { basis } } } = result
  return [{ kind: name === 'restore' ? 'restore' : 'switch', name, measurement } satisfies MeasuredRecovery]
}

function listTracedChecks(run: RecordedRun): ReportedCheck[] {
  const checks = (run.trace.readiness ?? []).map(({ name, ok, blocking, detail }) => ({
    name: `readiness: ${name}`,
    ok,
    expected: blocking ? 'yes (required)' : 'yes (advised)',
    found: detail,
    isAdvisory: !blocking,
  }))
  return [...checks, ...checkStoredObjects(run)]
}

/**
 * The check before a restore compares only sizes and the store's checksums, so the restore itself can still find
 * damage.
 */
function checkStoredObjects({ trace: { storedObjects, failure }, report }: RecordedRun): ReportedCheck[] {
  if (!storedObjects) return []
  const skipped = report.warnings?.find(({ id }) => id === 'damaged-skipped')?.message
  const damage = report.code === 'INTEGRITY' ? failure?.reason : (storedObjects.damage ?? skipped)
  const expected = 'the sizes and checksums of the manifest'
  return [{ name: 'the stored objects are intact', ok: damage === undefined, expected, found: damage ?? 'all match' }]
}

function describeRollback({ trace: { rollbacks } }: RecordedRun): RunFindings['cleanup'] {
  if (rollbacks.length === 0) return undefined
  const failed = rollbacks.filter(({ problem }) => problem !== undefined)
  if (failed.length === 0) return { ok: true, detail: 'The changes of the run were rolled back.' }
  return {
    ok: false,
    detail: `The rollback failed: ${failed.map(({ name, problem }) => `${name}: ${problem}`).join('; ')}`,
  }
}

function listSwitchChecks({ from, to, fence, firstWrite }: SwitchReport): CheckOutcome[] {
  const fenced = fence.method === 'command' ? 'the fence command stopped it' : 'it is stopped, and cannot be started'
  return [
    {
      name: `${from} accepts no more writes`,
      ok: fence.verified,
      expected: 'verified by Holdfast',
      found: fence.verified ? `verified: ${fenced}` : `not verified, but confirmed by ${fence.attestedBy}`,
    },
    {
      name: `${to} accepts writes`,
      ok: firstWrite.at !== '',
      expected: 'a test write commits',
      found: firstWrite.at ? 'it committed' : 'not tested',
    },
    ...firstWrite.checks.map(({ kind, name, ok, detail }) => ({
      name,
      ok,
      expected: kind === 'http' ? 'the configured status' : 'true',
      found: detail,
    })),
  ]
}

function collectFailoverFindings(report: FailoverReport): Partial<RunFindings> {
  const { group, mode, from, guaranteesLost } = report
  const state = report.fence.verified
    ? 'is fenced, so'
    : 'may have accepted further writes, so the data loss is unknown, and'
  const rebuild = {
    problem: `${from} ${state} ${group} has no standby`,
    next: `holdfast standby rebuild ${group}`,
  }
  return {
    summary: `${describeFailover(report)}. Before, it was ${from}.`,
    recoveries: toRecoveries('failover', report),
    checks: listSwitchChecks(report),
    followUps: [...listLostGuarantees(guaranteesLost), ...(mode === 'unplanned' ? [rebuild] : [])],
  }
}

const listLostGuarantees = (guarantees: string[]): Fix[] =>
  guarantees.map((text) => ({ problem: `A guarantee was given up at the step ${text}` }))

function collectFailbackFindings(report: FailbackReport): Partial<RunFindings> {
  const { from, to, method, streaming, lostWrites, keptDataDir, guaranteesLost } = report
  const { known, reason, transactions, tables, exported, warnings = [] } = lostWrites
  const counts = tables
    .map(({ name, rows, deletes }) => `${name}: ${plural(rows, 'row')}, ${plural(deletes, 'delete')}`)
    .join('; ')
  const lost = {
    problem: `${plural(transactions, 'transaction')} of ${to} did not reach ${from} before the earlier failover${counts && ` (${counts})`}`,
    next:
      exported.length > 0
        ? `review the exported rows in the repository, and apply those that are needed: ${exported.join(', ')}`
        : undefined,
  }
  const kept = {
    problem: `The old data of ${to} is kept in ${keptDataDir}`,
    next: 'delete it when it is no longer needed',
  }
  return {
    summary: `${describeFailback(report)}. It was ${method === 'rewind' ? 'rewound' : 'cloned'}.`,
    recoveries: toRecoveries('failback', report.switch),
    checks: [
      {
        name: `the writes that only ${to} had are known`,
        ok: known,
        expected: 'counted',
        found: known ? plural(transactions, 'transaction') : (reason ?? 'unknown'),
      },
      ...listSwitchChecks(report.switch),
      {
        name: `${from} is a standby`,
        ok: streaming,
        expected: 'streaming',
        found: streaming ? 'streaming' : 'not streaming',
      },
    ],
    followUps: [
      ...(transactions > 0 ? [lost] : []),
      ...warnings.map((warning) => ({ problem: `Not exported: ${formatWarning(warning)}` })),
      ...(keptDataDir ? [kept] : []),
      ...listLostGuarantees(guaranteesLost),
    ],
  }
}

const NOT_COMPARED =
  'A comparison of the restored contents with the source. Only a verification or a restore drill makes it.'

function collectRestoreFindings(report: RestoreReport): Partial<RunFindings> {
  const { target, bytes, host, safetyBackup, notes = [] } = report
  const isInPlace = target === 'in-place'
  const saved = safetyBackup ? ` The replaced data is in the recovery point ${safetyBackup}.` : ''
  return {
    summary: `${capitalize(describeRestore(report))} (${formatBytes(bytes)}).${saved}`,
    recoveries: toRecoveries('restore', report),
    skipped: [
      ...(target === 'server' ? [] : [NOT_COMPARED]),
      ...(isInPlace && !safetyBackup ? ['The safety backup of the replaced data.'] : []),
    ],
    host,
    notes,
  }
}

function collectPointInTimeRecoveryFindings(report: RecoveryReport): Partial<RunFindings> {
  const { instance, target, stoppedAt, host, notes } = report
  const expected = Object.entries(target).map(([kind, value]) =>
    kind === 'endOfLog' ? 'the end of the archive' : `${kind} ${value}`,
  )
  return {
    summary: `${capitalize(describeRestore(report))}. Its name is ${instance}.`,
    recoveries: toRecoveries('restore', report),
    checks: [
      {
        name: 'the replay reaches its target',
        ok: true,
        expected: expected.join(', '),
        found: `stopped at ${formatStopPosition(stoppedAt)}`,
      },
    ],
    skipped: [NOT_COMPARED],
    host,
    notes,
  }
}

function collectSiteRecoveryFindings(report: SiteRecoveryResult): Partial<RunFindings> {
  const { members } = report
  return {
    summary: `${describeSiteRecovery(report)}.`,
    recoveries: toRecoveries('restore', report),
    checks: members.map(({ source, recoveryPoint, problem }) => ({
      name: `${source} is restored`,
      ok: problem === undefined,
      expected: 'restored',
      found: problem ?? `restored from ${recoveryPoint}`,
    })),
    skipped: [NOT_COMPARED],
  }
}
