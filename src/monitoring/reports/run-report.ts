/**
 * Builds the content of a run's report from its audit records: the verdict, the findings and what to fix. This is the
 * JSON format.
 */
import type { DrillIdentity, DrillVerdict } from '../../contract/drills.ts'
import type { RunTrace } from '../../contract/run-trace.ts'
import { capitalize, plural } from '../../core/format.ts'
import { formatSeconds } from '../../core/measurement.ts'
import { formatWarning } from '../../core/warnings.ts'
import type { RecordedRun } from './find-run.ts'
import { collectFindings, type Fix, type RunFindings } from './run-findings.ts'
import { buildTimeline, secondsUntilEnd, type TimelineEvent } from './run-timeline.ts'
import { runName } from '../../results/run-name.ts'

/**
 * A drill passes or fails. Any other run has `succeeded`, or is `degraded` if it completed with a warning or missed an
 * objective.
 */
export type RunVerdict = DrillVerdict | 'succeeded' | 'degraded'

/** Times are in ISO 8601 format. */
export interface RunReport extends Omit<RunFindings, 'followUps'> {
  title: string
  verdict: RunVerdict
  runId: string
  workflowId: string
  workflow: string
  /** The source, set, failover group or scenario. */
  subject?: string
  drill?: Pick<DrillIdentity, 'scope' | 'planHash' | 'dueAt'> & { name?: string }
  scenario?: string
  startedAt: string
  endedAt: string
  seconds: number
  requestedBy?: string
  /** How the requester was identified. `declared` means not authenticated. */
  authentication?: string
  schedule?: string
  reason?: string
  /** The accepted approvals and confirmations, from this run and its child runs. */
  approvals: { actor: string; authentication?: string; at: string; reason?: string; run?: string }[]
  plan?: RunTrace['plan']
  failure?: RunTrace['failure'] & { code?: string }
  fixes: Fix[]
  timeline: TimelineEvent[]
  /** The position of the run's audit record, whose signature is valid, and the problems of related records. */
  evidence: { repository: string; writer: string; number: number; gaps: string[] }
}

/** Builds the report of a run. Performs no I/O. */
export function buildRunReport(run: RecordedRun, gaps: string[] = []): RunReport {
  const { runId, workflowId, workflow, repository, writer, number, trace } = run
  const { requestedBy, authentication, reason, code, warnings = [] } = run.report
  const { startedAt, schedule, plan = run.children[0]?.trace.plan } = trace
  // The report in an early record has no `subject`, but its trace always has one.
  const drill = workflow === 'drill' ? ({ subject: trace.subject, ...run.report } as DrillIdentity) : undefined
  const { followUps, ...findings } = collectFindings(run)
  const timeline = buildTimeline(run)
  const skippedSteps = timeline
    .filter(({ status }) => status === 'skipped')
    .map(({ title, detail }) => `${title}${detail ? `: ${detail}` : ''}`)
  const report: RunReport = {
    title: formatTitle(run, drill),
    verdict: drill?.verdict ?? findVerdict(run, findings),
    ...{ runId, workflowId, workflow, subject: drill?.subject ?? trace.subject },
    drill: drill && { name: drill.drill, scope: drill.scope, planHash: drill.planHash, dueAt: drill.dueAt },
    scenario: drill?.scenario ?? findings.recoveries[0]?.measurement.scenario,
    ...{ startedAt, endedAt: run.at, seconds: secondsUntilEnd(run, startedAt), schedule, reason, plan },
    ...{ requestedBy, authentication },
    approvals: timeline
      .filter(({ action, status }) => (action === 'approve' || action === 'confirm') && status !== 'refused')
      .map(({ actor = '', authentication, at, detail, run }) => ({ actor, authentication, at, reason: detail, run })),
    failure: trace.failure && {
      code,
      ...(code === 'CancelledFailure' ? { reason: 'The run was cancelled' } : trace.failure),
    },
    ...findings,
    skipped: [...skippedSteps, ...findings.skipped],
    fixes: [],
    timeline,
    evidence: { repository, writer, number, gaps },
  }
  return {
    ...report,
    fixes: listFixes(report, [...warnings.map((warning) => ({ problem: formatWarning(warning) })), ...followUps]),
  }
}

const DRILL_TITLES = {
  restore: 'Restore drill of',
  'warm-standby': 'Warm standby drill of',
  rehearsal: 'Failover rehearsal of',
  failover: 'Failover drill of',
  tabletop: 'Tabletop exercise:',
}

function formatTitle(
  { workflow, trace: { subject, kind, restore } }: RecordedRun,
  drill: DrillIdentity | undefined,
): string {
  if (drill?.scope) return `${DRILL_TITLES[drill.scope]} ${drill.subject}`
  if (workflow === 'failover' && kind) return `${capitalize(kind)} failover of ${subject}`
  return runName({ type: workflow, subject, restore, isInPlace: kind === 'restore in-place' })
}

function findVerdict(
  { outcome, report: { code } }: RecordedRun,
  { recoveries }: Pick<RunFindings, 'recoveries'>,
): RunVerdict {
  if (code === 'PREEMPTED') return 'interrupted'
  if (outcome === 'aborted' || code === 'REJECTED') return 'cancelled'
  if (outcome !== 'success' && outcome !== 'degraded') return 'failed'
  const hasMissed = recoveries.some(({ measurement: { rto, rpo } }) => rto.met === false || rpo.met === false)
  return outcome === 'degraded' || hasMissed ? 'degraded' : 'succeeded'
}

/** Describes a data loss, such as `12 rows, 0.4 s`. Returns undefined if it was not measured. */
export function formatLoss({ rows, seconds }: { rows?: number; seconds?: number }): string | undefined {
  const parts = [rows !== undefined && plural(rows, 'row'), seconds !== undefined && formatSeconds(seconds)]
  return parts.filter(Boolean).join(', ') || undefined
}

/** Lists the problems of a run, the most severe first. */
function listFixes(report: RunReport, followUps: Fix[]): Fix[] {
  const { verdict, failure, checks, cleanup, drill, subject, scenario } = report
  const isStopped = verdict === 'cancelled' || verdict === 'interrupted'
  const failedChecks = checks.filter(({ ok, found }) => !ok && found !== failure?.reason)
  const scenarioOption = scenario && drill?.scope !== 'tabletop' ? ` --scenario ${scenario}` : ''
  const again = `holdfast drill run ${drill?.name ?? `--scope ${drill?.scope}${scenarioOption} ${subject}`}`
  const fixes = [
    cleanup?.ok === false && { problem: `The clean-up is incomplete. ${cleanup.detail}` },
    failure && !isStopped && { problem: failure.reason, next: failure.next },
    ...failedChecks.map(({ name, expected, found }) => ({
      problem: `The check “${name}” expected ${expected}, and found: ${found}`,
    })),
    ...listMissedObjectives(report),
    ...followUps,
    ...listRetriedSteps(report.timeline),
    drill &&
      verdict !== 'passed' && {
        problem: 'This drill does not count as a test of the plan until it passes',
        next: again,
      },
    suggestObjectives(report),
  ]
  return fixes.filter((fix) => fix !== undefined && fix !== false)
}

function listMissedObjectives({ recoveries, timeline }: RunReport): Fix[] {
  return recoveries.flatMap(({ kind, name, measurement: { rto, rpo } }) => {
    const { seconds = 0, objectiveSeconds = 0, waitingSeconds } = rto
    const isDueToWaiting = seconds - waitingSeconds <= objectiveSeconds
    const slow = {
      problem: `The RTO of ${formatSeconds(objectiveSeconds)} was missed: the ${name} took ${formatSeconds(seconds)}`,
      next: isDueToWaiting
        ? `shorten the wait for people, which took ${formatSeconds(waitingSeconds)}. Without it, the objective would have been met`
        : `speed up the longest ${timeline.some(({ type }) => type === 'wait') ? 'steps and waits' : 'steps'} of the timeline, or agree on a longer objective`,
    }
    const lossy = {
      problem: `The RPO of ${formatSeconds(rpo.objectiveSeconds ?? 0)} was missed: the ${name} lost ${formatLoss(rpo)}`,
      next:
        kind === 'switch'
          ? 'reduce the replication lag, or use a synchronous standby'
          : 'back up more often, or archive the WAL',
    }
    return [...(rto.met === false ? [slow] : []), ...(rpo.met === false ? [lossy] : [])]
  })
}

/** A step that succeeded only after a failure is likely to delay the next recovery, too. */
const listRetriedSteps = (timeline: TimelineEvent[]): Fix[] =>
  timeline
    .filter(
      ({ status, title, run }, at) =>
        status === 'failed' &&
        timeline.slice(at).some((later) => later.status === 'done' && later.title === title && later.run === run),
    )
    .map(({ title, detail }) => ({ problem: `The step “${title}” succeeded only after it had failed: ${detail}` }))

function suggestObjectives({ recoveries, scenario, subject }: RunReport): Fix | undefined {
  const unset = (['rto', 'rpo'] as const).filter((kind) =>
    recoveries.some(
      ({ measurement }) => measurement[kind].seconds !== undefined && measurement[kind].objectiveSeconds === undefined,
    ),
  )
  if (unset.length === 0) return undefined
  return {
    problem: `No ${unset.join(' or ').toUpperCase().replace('OR', 'or')} is set, so this report cannot say whether the result is good enough`,
    next: `set ${unset.join(' and ')} in ${scenario ? `the scenario ${scenario}` : `the objectives of ${subject}`} in holdfast.yaml`,
  }
}
