/** The drill scope `failover`: fails the production group over, stays at the other site, and fails back. */
import { CancellationScope, isCancellation, sleep } from '@temporalio/workflow'
import type { CheckOutcome, DrillFindings } from '../../src/contract/drills.ts'
import { describeSiteRole, type SwitchReport } from '../../src/contract/failover.ts'
import type { WorkflowInput } from '../../src/contract/inputs.ts'
import { preemptSignal } from '../../src/contract/updates-and-signals.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { probeAllSites } from '../failover-steps/probe-and-plan.ts'
import { control } from '../lib/activity-options.ts'
import { runChild, startChildRun } from '../lib/define-workflow.ts'
import type { DrillRules } from '../lib/drill-child.ts'
import { rootFailure, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import { withLocks } from '../lib/with-locks.ts'

/** Identifies the preemption with which a cancelled drill stops its own failover. */
const CANCELLATION = 'the cancellation of the drill'

/**
 * Runs the workflows `failover` and `failback` as children, each with its own approval. A cancellation shortens the
 * stay, but does not prevent the failback. After a real failover has preempted the drill, the drill changes nothing
 * more.
 *
 * @param request - With `isUnattended`, the failover needs an approval even if the group requires none.
 * @throws NOT_READY if a readiness check fails, or if the group is not at its configured primary site.
 */
export async function runFailoverDrill(
  run: Run,
  { group, stay, scenario }: { group: string; stay: string; scenario?: string },
  { requestedBy, reason, isUnattended }: { requestedBy: string; reason: string; isUnattended: boolean },
): Promise<DrillFindings> {
  run.phase('readiness')
  const { primary, sites } = await control.describeGroup({ group })
  const standby = await run.step('readiness', () => requireReadyGroup(group, primary))
  const findings: DrillFindings = {
    summary: `The failover of ${group} from ${primary} to ${standby} did not complete.`,
    recoveries: [],
    checks: [],
    skipped: ['A crash of the primary: both switches are planned. The scope rehearsal tests a crash.'],
  }
  const input = { group, requestedBy, reason, scenario }
  try {
    const failover = await runSwitch(
      run,
      'failover',
      { ...input, mode: 'planned' },
      { minApprovals: isUnattended ? 1 : 0 },
    )
    recordSwitch(findings, 'failover', failover, failover.guaranteesLost)
    findings.summary = `Failed ${group} over from ${primary} to ${standby}, but not back.`
    const hasStayed = await stayAtOtherSite(run, group, stay)
    const failback = await runSwitch(run, 'failback', input, { minApprovals: 0 })
    recordSwitch(findings, 'failback', failback.switch, failback.guaranteesLost)
    findings.summary = `Failed ${group} over from ${primary} to ${standby}, ${hasStayed ? `stayed for ${stay}, ` : ''}and failed back.`
  } catch (error) {
    recordFailure(run, findings, error)
  }
  if (findings.interruptedBy !== undefined) {
    const detail = `The drill left ${group} to the ${findings.interruptedBy}. When that has ended, run: holdfast standby check ${group}`
    return { ...findings, cleanup: { ok: false, detail } }
  }
  return {
    ...findings,
    cleanup: await CancellationScope.nonCancellable(() => checkReturn(group, sites, primary, standby)),
  }
}

/** Returns the name of the standby site. */
async function requireReadyGroup(group: string, primary: string): Promise<string> {
  const { ready, checks, from, to } = await runChild('evaluateReadiness', 'readiness', { group })
  const refuse = (problem: string, next: string) =>
    workflowFailure('NOT_READY', `Cannot start a failover drill of ${group}: ${problem}. Nothing was changed`, {
      object: group,
      next,
    })
  if (from !== primary)
    throw refuse(`${from} is the primary instead of ${primary}`, `holdfast failback ${group} --reason <text>`)
  if (ready) return to
  const failed = checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
  throw refuse(failed.join('; '), `fix the reported problem, then check again: holdfast standby check ${group}`)
}

/**
 * Runs a switch to its end. A cancellation stops a failover as a preemption does, which means only before its point of
 * no return.
 */
function runSwitch<T extends 'failover' | 'failback'>(
  run: Run,
  type: T,
  input: WorkflowInput<T> & { group: string },
  drill: DrillRules,
) {
  const { cancelRequested } = CancellationScope.current()
  run.phase(type)
  const execute = async () => {
    // Terminating the drill must not terminate a switch halfway.
    const child = await startChildRun(type, type, input, { memo: { drill }, parentClosePolicy: 'ABANDON' })
    const id = child.workflowId
    run.setStep(
      type,
      'running',
      `to watch it: holdfast run follow ${id}; to approve it: holdfast run approve ${id} --reason <text>`,
    )
    const stop = () =>
      child.signal(preemptSignal, { resource: `group/${input.group}`, by: CANCELLATION }).catch(() => undefined)
    let hasEnded = false
    cancelRequested.catch(() => (type === 'failover' && !hasEnded ? CancellationScope.nonCancellable(stop) : undefined))
    const request = { title: `Waiting for the ${type}`, text: `It runs as the workflow ${id}.`, updates: [] }
    const loss = ['While that workflow waits for an approval, its Current Details show the loss and the command.']
    return run
      .showWait({ request, loss }, () => child.result())
      .finally(() => {
        hasEnded = true
      })
  }
  return run.step(type, () => CancellationScope.nonCancellable(execute))
}

/**
 * Waits while the other site serves. Holds the lock of the group, so that the drill learns of any real failover or
 * failback. Returns false if a cancellation ended the stay early.
 *
 * @throws PREEMPTED or BUSY if another run has taken the group.
 */
async function stayAtOtherSite(run: Run, group: string, stay: string): Promise<boolean> {
  const ms = parseDurationMs(stay)
  const lock = { resources: [`group/${group}`], operation: 'drill' as const, description: `failover drill of ${group}` }
  run.phase('stay')
  try {
    await withLocks(run, lock, () => run.step('stay', () => sleep(ms), { detail: `the failback begins after ${stay}` }))
    return true
  } catch (error) {
    if (isCancellation(error)) return false
    throw error
  }
}

function recordSwitch(findings: DrillFindings, name: string, report: SwitchReport, guaranteesLost: string[]): void {
  const { from, to, fenceVerified, loss, firstWrite, measurement } = report
  const hasWritten = firstWrite.at !== ''
  const checks: CheckOutcome[] = [
    {
      name: `${from} is fenced`,
      ok: fenceVerified,
      expected: 'verified',
      found: fenceVerified ? 'verified' : 'not verified',
    },
    { name: 'no write is lost', ok: loss.isZero, expected: 'no loss', found: loss.text },
    {
      name: `${to} accepts writes`,
      ok: hasWritten,
      expected: 'a test write',
      found: hasWritten ? 'a test write' : 'no test write',
    },
    ...firstWrite.checks.map(({ name, ok, detail }) => ({ name, ok, expected: 'success', found: detail })),
    ...guaranteesLost.map((found) => ({ name: 'no step is skipped', ok: false, expected: 'all steps', found })),
  ]
  findings.checks.push(...checks.map((check) => ({ ...check, name: `${name}: ${check.name}` })))
  findings.recoveries.push({ kind: 'switch', name: `${name} from ${from} to ${to}`, measurement })
}

function recordFailure(run: Run, findings: DrillFindings, error: unknown): void {
  const { code, message, details } = rootFailure(error)
  const { phase } = run.view
  if (code === 'PREEMPTED' && (phase === 'failover' || phase === 'stay' || phase === 'failback'))
    run.setStep(phase, 'stopped')
  if (code === 'PREEMPTED' && details.object === CANCELLATION) return
  if (code === 'PREEMPTED' || code === 'BUSY')
    findings.interruptedBy = (details as { holder?: string }).holder ?? String(details.object)
  else if (phase === 'failover' && ['REJECTED', 'ABORTED'].includes(code)) findings.cancelledBy = String(details.object)
  else findings.checks.push({ name: `the ${phase} completes`, ok: false, expected: 'no error', found: message })
}

/** Probes both sites to find out whether the group is in the state in which the drill found it. */
async function checkReturn(group: string, sites: Record<string, string | string[]>, primary: string, standby: string) {
  const facts = await probeAllSites(group, sites)
  if (facts[standby]?.role === 'primary')
    return {
      ok: false,
      detail: `${standby} is still the primary of ${group}. To return: holdfast failback ${group} --reason <text>`,
    }
  if (facts[primary]?.role === 'primary' && facts[standby]?.role === 'standby')
    return { ok: true, detail: `${primary} is the primary of ${group}, and ${standby} is its standby.` }
  const found = `${primary} ${describeSiteRole(facts[primary])}, and ${standby} ${describeSiteRole(facts[standby])}`
  return { ok: false, detail: `${group} is not in its normal state: ${found}. Run: holdfast standby check ${group}` }
}
