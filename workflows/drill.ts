/** The workflow that tests a recovery plan, and records the verdict. */
import { CancellationScope, workflowInfo } from '@temporalio/workflow'
import type { DrillConfig } from '../activities/drills/resolve-drill.ts'
import { type DrillFindings, type DrillIdentity, type DrillScope, type DrillVerdict, listDrillProblems } from '../src/contract/drills.ts'
import type { WorkflowInput } from '../src/contract/inputs.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { runRehearsalDrill } from './drill-scopes/rehearsal.ts'
import { runRestoreDrill } from './drill-scopes/restore.ts'
import { control } from './lib/activity-options.ts'
import { withAuditRecord } from './lib/audit.ts'
import { parseInput } from './lib/define-workflow.ts'
import { getFailureOutcome, rootFailure, workflowFailure } from './lib/failure.ts'
import { Run } from './lib/run-state.ts'

type ScopeRunner<Settings> = (run: Run, drill: Settings, request: { requestedBy: string; reason: string }) => Promise<DrillFindings>

/** The implementation of each scope. It throws only before it changes anything, and cleans up even after a cancellation. */
const SCOPES: { [Scope in DrillScope]?: ScopeRunner<Extract<DrillConfig, { scope: Scope }>> } = {
  restore: runRestoreDrill,
  rehearsal: runRehearsalDrill,
}

/**
 * Runs a drill. The result has the verdict `passed`, `failed` or `interrupted`. A refused or cancelled drill throws. In all these cases,
 * the audit record has the drill's identity, and any findings.
 *
 * @throws NOT_FOUND if the drill or its target is not configured. No audit record is written then.
 */
export async function drill(rawInput: WorkflowInput<'drill'>): Promise<WorkflowResult<'drill'>> {
  const { requestedBy, reason, ...selection } = parseInput('drill', rawInput)
  const { settings, target, planHash } = await control.resolveDrill(selection)
  const { scope, scenario } = settings
  const subject = settings.scope === 'restore' && settings.source ? { source: target } : { group: target }
  const run = new Run({ ...subject, kind: scope })
  const report: DrillIdentity = { drill: selection.drill, scope, target, scenario, planHash, verdict: 'failed' }

  const execute = async () => {
    try {
      const runScope = SCOPES[scope] as ScopeRunner<DrillConfig> | undefined
      if (!runScope) throw workflowFailure('INPUT_INVALID', `The scope ${scope} is not available`)
      const findings = await runScope(run, settings, { requestedBy, reason })
      Object.assign(report, findings, { verdict: judgeFindings(findings) })
      // A scope returns its findings after a cancellation, too.
      if (run.isCancelled) await CancellationScope.current().cancelRequested
    } catch (error) {
      report.verdict = judgeFailure(run, error)
      throw error
    }
    run.phase('ended')
    run.degradeIf(report.verdict !== 'passed')
    return { ...report, runId: workflowInfo().runId }
  }
  const audited = { workflow: 'drill', ...subject, requestedBy, reason, details: report } as const
  return withAuditRecord(run, audited, execute) as Promise<WorkflowResult<'drill'>>
}

function judgeFindings(findings: DrillFindings): DrillVerdict {
  if (findings.interruptedBy !== undefined) return 'interrupted'
  return listDrillProblems(findings).length > 0 ? 'failed' : 'passed'
}

function judgeFailure(run: Run, error: unknown): DrillVerdict {
  if (rootFailure(error).code === 'PREEMPTED') return 'interrupted'
  return run.isCancelled || getFailureOutcome(error) === 'aborted' ? 'cancelled' : 'failed'
}
