/**
 * The drill scope `rehearsal`: clones a failover group from its backup, and runs the real failover and failback on the
 * clone.
 */
import { CancellationScope, executeChild, workflowInfo } from '@temporalio/workflow'
import type { RehearsalActivities } from '../../activities/rehearsal/clone-group.ts'
import type { ScratchGroupRef, SwitchObservation } from '../../activities/rehearsal/scratch-steps.ts'
import type { CheckOutcome, DrillFindings } from '../../src/contract/drills.ts'
import type { SwitchReport } from '../../src/contract/failover.ts'
import type { WorkflowInput } from '../../src/contract/inputs.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { getStepTitle } from '../../src/contract/steps.ts'
import { plural } from '../../src/core/format.ts'
import { measureRecovery, type RecoveryMeasurement } from '../../src/core/measurement.ts'
import { precheckStep } from '../failover-steps/plan-steps.ts'
import { cleanupWorker, control, controlWith, dataWorker, scratchWorker } from '../lib/activity-options.ts'
import { explainMissingWorker, rootFailure } from '../lib/failure.ts'
import { getOutage } from '../lib/run-context.ts'
import type { Run } from '../lib/run-state.ts'
import type { RehearsedWorkflow } from '../rehearse-switch.ts'

type RehearsalPlan = Awaited<ReturnType<RehearsalActivities['planRehearsal']>>

interface Rehearsal {
  run: Run
  plan: RehearsalPlan
  request: { requestedBy: string; reason: string }
  /** The findings so far. They are reported even if a later step fails. */
  findings: DrillFindings
}

/**
 * Rehearses the crash of the primary, the failover and the failback under a writer, on scratch servers. Always removes
 * these servers.
 *
 * @throws NOT_FOUND, SPACE_SHORT, TOOL_MISSING or the errors of `planRehearsal`, before anything is created.
 */
export async function runRehearsalDrill(
  run: Run,
  drill: { group: string; host?: string; scenario?: string },
  request: { requestedBy: string; reason: string },
): Promise<DrillFindings> {
  const { group, scenario } = drill
  run.phase('check')
  const hasOutage = getOutage() !== undefined
  const plan = await control.planRehearsal({ group, scenario, host: drill.host, hasOutage }, group)
  const { source, host, settings, skipped } = plan
  const { id, repository } = await control.resolvePoint({ source, recoveryPoint: 'latest', readable: true })
  const point = { source, id, repository }
  const worker = dataWorker(host, 'verify')
  await worker.checkRehearsalHost(point, host).catch((error: unknown) => {
    throw explainMissingWorker(error, group, host)
  })

  const kind = plan.isSynchronous ? 'synchronous' : 'asynchronous'
  const subject = `a clone of ${group} (${kind}, from the backup ${id}${hasOutage ? ' and its archived WAL' : ''})`
  const summary = `Rehearsed a crash of the primary, the failover and the failback on ${subject}.`
  const findings: DrillFindings = { summary, recoveries: [], checks: await precheckOwnSteps(plan), skipped, host }
  const requested = { host, source, instance: `rehearsal-${workflowInfo().runId.slice(-12)}` }
  const rehearse = async () => {
    run.phase('restore')
    const clone = () =>
      worker.cloneGroup({ ...point, group, settings, instance: requested.instance, replaysWal: hasOutage }, id)
    const { instance } = await run.step('clone', clone, { detail: id, describe: () => `from ${id}, on ${host}` })
    await switchUnderWriter({ run, plan, request, findings }, { ...requested, instance })
  }
  try {
    await yieldToRealFailover(group, findings, rehearse)
  } catch (error) {
    const last = run.view.steps.findLast(({ status }) => status !== 'done')
    const step = last ? getStepTitle(last) : 'unknown'
    findings.summary = `The rehearsal on ${subject} ended early, at the step "${step}".`
    if (!run.isCancelled && findings.interruptedBy === undefined)
      findings.checks.push({
        name: `${step} completes`,
        ok: false,
        expected: 'no error',
        found: rootFailure(error).message,
      })
  }
  return { ...findings, cleanup: await CancellationScope.nonCancellable(() => removeScratchGroup(run, requested)) }
}

/** Checks the group's own steps against production, as the readiness check does. A rehearsal never runs them. */
async function precheckOwnSteps({ direction, steps }: RehearsalPlan): Promise<CheckOutcome[]> {
  const results = await Promise.all(steps.map((step) => precheckStep(direction, step, 'planned')))
  return results.map(({ name, ok, detail }) => ({
    name: `precheck of the ${name}`,
    ok,
    expected: 'ready to run',
    found: detail,
  }))
}

/**
 * Cancels `body` if a real failover of the group starts, which may need the disk of the scratch host. A rehearsal holds
 * no lock of the group, so it has to watch for the failover.
 */
async function yieldToRealFailover(group: string, findings: DrillFindings, body: () => Promise<void>): Promise<void> {
  const scope = new CancellationScope()
  const watcher = controlWith({ startToCloseTimeout: '10m', retry: { maximumInterval: '20s' } })
  const watch = async () => {
    let workflowId: string | undefined
    while (!workflowId) ({ workflowId } = await watcher.awaitRealFailover({ group }, group))
    if (scope.consideredCancelled) return
    findings.interruptedBy = `failover of ${group} (${workflowId})`
    scope.cancel()
  }
  await scope.run(() => {
    // The watch is retried until it is cancelled.
    watch().catch(() => {})
    return body().finally(() => scope.cancel())
  })
}

async function switchUnderWriter(rehearsal: Rehearsal, scratch: ScratchGroupRef): Promise<void> {
  const writerScope = new CancellationScope()
  const write = () => scratchWorker(scratch).write({ group: scratch.instance, site: rehearsal.plan.primary })
  // A writer that has failed is noticed by the steps that wait for its writes.
  const writing = writerScope.run(write).catch(() => {})
  try {
    await failBack(rehearsal, scratch, await crashAndFailOver(rehearsal, scratch))
  } finally {
    writerScope.cancel()
    await writing
  }
}

async function crashAndFailOver(rehearsal: Rehearsal, scratch: ScratchGroupRef): Promise<SwitchObservation> {
  const { run, plan, request, findings } = rehearsal
  const { primary, standby, acceptLoss } = plan
  const group = scratch.instance
  run.phase('recover')
  // A synchronous group must show that nothing is lost. As in production, a readiness check records the evidence for
  // that.
  if (!acceptLoss) await run.step('readiness', () => runOnScratchGroup(scratch, 'evaluateReadiness', { group }))
  const { at } = await run.step(['crash', primary], () => scratchWorker(scratch).crash({ group, site: primary }))
  const failover = { ...request, group, mode: 'unplanned', failedAt: new Date(at).toISOString(), acceptLoss } as const
  const report = await run.step('failover', () => runOnScratchGroup(scratch, 'failover', failover), {
    describe: describePhases,
  })
  const seen = await run.step('checkFailover', () =>
    scratchWorker(scratch).observeSwitch({ group, site: standby, since: 0 }),
  )
  recordSwitch(rehearsal, 'failover', report, seen)
  if (!acceptLoss) findings.checks.push(checkNoLoss('failover', seen))
  return seen
}

async function failBack(rehearsal: Rehearsal, scratch: ScratchGroupRef, afterCrash: SwitchObservation): Promise<void> {
  const { run, plan, request, findings } = rehearsal
  const group = scratch.instance
  const report = await run.step('failback', () => runOnScratchGroup(scratch, 'failback', { ...request, group }), {
    describe: (result) =>
      [`${result.method} of ${plan.primary}, then ${describePhases(result.switch)}`, result.methodReason]
        .filter(Boolean)
        .join('. '),
  })
  const observe = () => scratchWorker(scratch).observeSwitch({ group, site: plan.primary, since: afterCrash.resumedAt })
  const seen = await run.step('checkFailback', observe)
  const exported = report.lostWrites.tables.find(({ name }) => name.endsWith('.holdfast_rehearsal.writes'))?.rows ?? 0
  findings.checks.push({
    name: 'failback: the writes that the crash lost are exported',
    ok: report.lostWrites.known && exported >= afterCrash.lostRows,
    expected: `at least the ${afterCrash.lostRows} missing of ${afterCrash.acknowledged} acknowledged writes`,
    found: `${plural(exported, 'row')} exported`,
  })
  recordSwitch(rehearsal, 'failback', report.switch, seen)
  findings.checks.push(checkNoLoss('failback', seen), {
    name: `failback: ${plan.standby} streams again`,
    ok: seen.isStreaming,
    expected: 'streaming',
    found: seen.isStreaming ? 'streaming' : 'not streaming',
  })
}

function runOnScratchGroup<T extends RehearsedWorkflow>(
  scratch: ScratchGroupRef,
  type: T,
  input: WorkflowInput<T>,
): Promise<WorkflowResult<T>> {
  return executeChild('rehearseSwitch', {
    workflowId: `${workflowInfo().workflowId}/scratch-${type}`,
    args: [{ scratch, type, input }],
  })
}

const describePhases = ({ phases: { fence, drain, promote, traffic } }: SwitchReport): string =>
  Object.entries({ fence, drain, promote, DNS: traffic })
    .map(([phase, seconds]) => `${phase} ${seconds.toFixed(1)} s`)
    .join(', ')

/** Adds the measurement and the checks that apply to both switches. */
function recordSwitch(
  { plan, findings }: Rehearsal,
  name: string,
  report: SwitchReport,
  seen: SwitchObservation,
): void {
  const { from, to, firstWrite } = report
  const checks: CheckOutcome[] = [
    {
      name: `${from} refuses writes`,
      ok: seen.oldPrimaryRefusal !== undefined,
      expected: 'refused',
      found: seen.oldPrimaryRefusal ? `refused: ${seen.oldPrimaryRefusal}` : 'a write was accepted',
    },
    {
      name: 'the DNS record points to the new primary',
      ok: seen.recordTarget === to,
      expected: to,
      found: seen.recordTarget,
    },
    ...firstWrite.checks.map(({ name, ok, detail }) => ({ name, ok, expected: 'true', found: detail })),
  ]
  findings.checks.push(...checks.map((check) => ({ ...check, name: `${name}: ${check.name}` })))
  findings.recoveries.push({
    kind: 'switch',
    name: `${name} from ${from} to ${to}`,
    measurement: measureAtClient(plan, seen),
  })
}

const checkNoLoss = (name: string, { acknowledged, lostRows }: SwitchObservation): CheckOutcome => ({
  name: `${name}: no acknowledged write is lost`,
  ok: lostRows === 0,
  expected: plural(acknowledged, 'row'),
  found: plural(acknowledged - lostRows, 'row'),
})

function measureAtClient({ objectives }: RehearsalPlan, seen: SwitchObservation): RecoveryMeasurement {
  const { outageSeconds, acknowledged, lostRows, lostSeconds } = seen
  const timeBasis =
    "from the client's last write on the old primary to its first write on the new primary, including its DNS cache"
  const lossBasis = `${plural(acknowledged, 'acknowledged write')} of the client, compared with the rows on the new primary`
  return measureRecovery(
    objectives,
    { seconds: outageSeconds, waitingSeconds: 0, basis: timeBasis },
    { seconds: lostSeconds, rows: lostRows, basis: lossBasis },
  )
}

/** Removes the scratch group, and then checks that it is gone. */
async function removeScratchGroup(
  run: Run,
  { host, source, instance }: ScratchGroupRef,
): Promise<NonNullable<DrillFindings['cleanup']>> {
  const worker = cleanupWorker(host, { scheduleToStartTimeout: '90s' })
  const remove = async () => {
    await worker.discardInstance({ source, instance }, instance)
    return worker.findInstance({ source, instance }, instance)
  }
  const problem = await run.step('removeClone', remove).then(
    ({ found }) => (found ? 'its folder still exists' : undefined),
    (error: unknown) => rootFailure(error).reason,
  )
  if (problem === undefined)
    return { ok: true, detail: `The servers and files of ${instance} were removed from ${host}.` }
  const next = `The worker on ${host} removes it when it expires. To remove it now: holdfast instance discard ${source} ${instance} --host ${host}`
  return { ok: false, detail: `Cannot remove ${instance}: ${problem}. ${next}` }
}
