/** The workflow that tests a recovery plan, and records the verdict. */
import { CancellationScope, workflowInfo } from '@temporalio/workflow'
import type { DrillConfig, DrillSelection, ResolvedDrill } from '../activities/drills/resolve-drill.ts'
import {
  type DrillFindings,
  type DrillIdentity,
  type DrillScope,
  type DrillVerdict,
  formatDrillName,
  listDrillProblems,
} from '../src/contract/drills.ts'
import type { WorkflowInput } from '../src/contract/inputs.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { runFailoverDrill } from './drill-scopes/failover.ts'
import { runRehearsalDrill } from './drill-scopes/rehearsal.ts'
import { runRestoreDrill } from './drill-scopes/restore.ts'
import { runTabletopDrill } from './drill-scopes/tabletop.ts'
import { type Announce, createAnnouncer } from './drill-steps/announce.ts'
import { awaitStart } from './drill-steps/await-start.ts'
import { handleDrillUpdate } from './drill-steps/updates.ts'
import { control } from './lib/activity-options.ts'
import { withAuditRecord } from './lib/audit.ts'
import { parseInput } from './lib/define-workflow.ts'
import { getFailureOutcome, rootFailure, workflowFailure } from './lib/failure.ts'
import { setRunContext } from './lib/run-context.ts'
import { Run, unlessEmpty } from './lib/run-state.ts'
import { runWarmStandbyDrill } from './drill-scopes/warm-standby.ts'

interface DrillJob {
  run: Run
  selection: DrillSelection
  request: { requestedBy: string; reason: string }
  resolved: ResolvedDrill
  announce: Announce
  /** The content of the audit record so far. */
  report: DrillIdentity & Partial<DrillFindings>
}

type ScopeRunner<Settings> = (
  run: Run,
  drill: Settings,
  request: DrillJob['request'],
  job: DrillJob,
) => Promise<DrillFindings>

/**
 * The implementation of each scope. It throws only before it changes anything, and cleans up even after a cancellation.
 */
const SCOPES: { [Scope in DrillScope]: ScopeRunner<Extract<DrillConfig, { scope: Scope }>> } = {
  restore: runRestoreDrill,
  'warm-standby': runWarmStandbyDrill,
  rehearsal: runRehearsalDrill,
  failover: (run, drill, request, { report }) =>
    runFailoverDrill(run, drill, { ...request, isUnattended: report.dueAt !== undefined }),
  tabletop: (run, drill, _, { resolved, announce }) =>
    runTabletopDrill(run, drill, { questions: resolved.questions, announce }),
}

/**
 * Runs a drill. The result has the verdict `passed`, `failed` or `interrupted`. A refused or cancelled drill throws. In
 * all these cases, the audit record has the drill's identity, and any findings.
 *
 * @throws NOT_FOUND if the drill or its subject is not configured. No audit record is written then.
 */
export async function drill(rawInput: WorkflowInput<'drill'>): Promise<WorkflowResult<'drill'>> {
  const { requestedBy, reason, dueAt: requestedAt, ...selection } = parseInput('drill', rawInput)
  const resolved = await control.resolveDrill(selection)
  const { settings, subject } = resolved
  const { dueAt, isTakenOver } = (await findScheduledDrill(selection.drill)) ?? {
    dueAt: requestedAt,
    isTakenOver: false,
  }
  const labels = 'source' in settings && settings.source ? { source: subject } : { group: subject }
  const run = new Run({ ...labels, kind: settings.scope })
  if (isTakenOver) {
    run.showOutcome('skipped')
    throw workflowFailure('ABORTED', `The drill that is due at ${dueAt} was already postponed or cancelled`, {
      next: 'holdfast drill list',
    })
  }
  const report: DrillJob['report'] = { drill: selection.drill, ...identifyPlan(resolved), verdict: 'failed', dueAt }
  const announce = createAnnouncer(run, formatDrillName(report), resolved)
  const job = { run, selection, request: { requestedBy, reason }, resolved, announce, report }
  const audited = { workflow: 'drill', ...labels, requestedBy, reason, details: report } as const
  const result = await withAuditRecord(run, audited, () => runAndAnnounce(job))
  if (report.verdict === 'failed') run.showOutcome('failed')
  return result as WorkflowResult<'drill'>
}

async function findScheduledDrill(drill: string | undefined) {
  const scheduledAt = workflowInfo().searchAttributes['TemporalScheduledStartTime']?.[0]
  if (drill === undefined || !(scheduledAt instanceof Date)) return undefined
  return control.findDueDrill({ drill, scheduledAt: scheduledAt.toISOString() })
}

function identifyPlan({ settings: { scope, scenario }, subject, planHash, outage }: ResolvedDrill) {
  return { scope, subject, scenario, planHash, lose: outage?.site }
}

async function runAndAnnounce(job: DrillJob): Promise<object> {
  const { run, report } = job
  const scope = CancellationScope.current()
  let hasEnded = false
  handleDrillUpdate(
    'abort',
    () => (hasEnded ? 'the drill has ended' : undefined),
    ({ actor, authentication, reason }) => {
      run.view.log.push({ at: new Date().toISOString(), actor, authentication, action: 'cancel', reason })
      report.cancelledBy ??= `${actor}: ${reason}`
      scope.cancel()
      return run.view.phase === 'notice'
        ? 'the drill is cancelled'
        : 'the drill is cancelled, and ends when it has cleaned up'
    },
  )
  let failure: unknown
  try {
    const findings = await runWhenDue(job)
    Object.assign(report, findings, { cancelledBy: report.cancelledBy ?? findings.cancelledBy })
    // A scope returns its findings after a cancellation, too.
    if (run.isCancelled) await scope.cancelRequested
    report.verdict = judgeFindings(findings)
  } catch (error) {
    failure = error
    report.verdict = judgeFailure(run, error)
  }
  hasEnded = true
  if (report.cancelledBy !== undefined) {
    report.verdict = 'cancelled'
    failure = workflowFailure(
      'ABORTED',
      `Cancelled by ${report.cancelledBy}${report.cleanup ? `. ${report.cleanup.detail}` : ''}`,
      {
        next: `holdfast report ${workflowInfo().runId}`,
      },
    )
  }
  await CancellationScope.nonCancellable(() => announceEnd(job, failure))
  if (failure !== undefined) throw failure
  run.phase('ended')
  run.degradeIf(report.verdict !== 'passed')
  return { ...report, runId: workflowInfo().runId, warnings: unlessEmpty(run.warnings) }
}

async function runWhenDue(job: DrillJob): Promise<DrillFindings> {
  const { run, report } = job
  handleDrillUpdate('answer', () => 'no question is open')
  if (report.dueAt !== undefined) {
    await awaitStart(run, job.resolved.settings, report.dueAt, job.announce)
    // The configuration may have changed while the drill waited.
    job.resolved = await control.resolveDrill(job.selection).catch((error: unknown) => {
      if (rootFailure(error).code === 'NOT_FOUND') report.cancelledBy = 'its removal from the configuration'
      throw error
    })
    Object.assign(report, identifyPlan(job.resolved))
  }
  handleDrillUpdate('postpone', () => 'the drill has started, so it can only be cancelled')
  const { settings, outage, untested = [] } = job.resolved
  if (settings.scenario !== undefined && settings.scope !== 'tabletop') await control.checkScenario(settings)
  setRunContext('outage', outage)
  const runScope = SCOPES[settings.scope] as ScopeRunner<DrillConfig>
  const findings = await runScope(run, settings, job.request, job).catch((error: unknown) => {
    const { code, reason, details } = rootFailure(error)
    throw outage && code === 'NOT_FOUND'
      ? workflowFailure(code, `Cannot recover without ${outage.site}: ${reason}`, details)
      : error
  })
  const summary = outage
    ? `${findings.summary} The recovery used no repository, host or server of ${outage.site}.`
    : findings.summary
  return { ...findings, summary, skipped: [...untested, ...findings.skipped] }
}

/**
 * Tells the people who received a notice or a question how the drill has ended. The cancellation of a scheduled drill
 * is always sent.
 */
async function announceEnd({ report, resolved: { settings }, announce }: DrillJob, failure: unknown): Promise<void> {
  const { verdict, dueAt, summary = '' } = report
  const isAnnounced =
    settings.scope === 'tabletop' || (dueAt !== undefined && (settings.notice !== undefined || verdict === 'cancelled'))
  if (!isAnnounced) return
  await announce({
    summary: `Result: ${verdict}. ${failure === undefined ? summary : rootFailure(failure).reason}`,
    impact: dueAt && `The drill was due at ${dueAt}.`,
    commands: [`holdfast report ${workflowInfo().runId}`],
  })
}

function judgeFindings(findings: DrillFindings): DrillVerdict {
  if (findings.interruptedBy !== undefined) return 'interrupted'
  return listDrillProblems(findings).length > 0 ? 'failed' : 'passed'
}

function judgeFailure(run: Run, error: unknown): DrillVerdict {
  if (rootFailure(error).code === 'PREEMPTED') return 'interrupted'
  return run.isCancelled || getFailureOutcome(error) === 'aborted' ? 'cancelled' : 'failed'
}
