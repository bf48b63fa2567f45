/**
 * A switch that loses contact with the old primary's site: the way forward, the reported loss and the protection of the
 * new primary.
 */
import type { WorkflowHandle } from '@temporalio/client'
import { expect, test } from 'vitest'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { listRunCommands } from '../../src/contract/run-commands.ts'
import { listRuns } from '../../src/monitoring/status/read-temporal.ts'
import { cancelRun, startRun } from '../../src/temporal/runs/control.ts'
import { toFailure } from '../../src/temporal/runs/convert-failure.ts'
import { awaitView, INPUT, stage, start, useStage } from '../support/workflows/operator.ts'
import { FACTS, failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { createGate, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import type { Fakes } from '../support/workflows/stage.ts'

useStage()

const NO_APPROVAL = { approvals: { count: 0, withinMs: 60_000 } }
const PLANNED = { ...INPUT, mode: 'planned' }
const act = (run: WorkflowHandle, update: string, actor: string, fields: object = {}) =>
  run.executeUpdate(update, { args: [{ actor, reason: 'test', ...fields }] })
const parkedAt = (run: WorkflowHandle, step: string, text = '') =>
  awaitView(run, ({ awaiting }) => awaiting?.subject === step && awaiting.reason.includes(text))
const failureOf = (promise: Promise<unknown>) => promise.then(() => undefined, toFailure)
const fail = (code: string) => () => Promise.reject(nonRetryableFailure(code, 'no answer'))
const withSource = (plan: Partial<FailoverPlan>, own: Fakes = {}): Fakes => ({
  ...sourceFakes(),
  ...failoverGroupFakes(
    { ...NO_APPROVAL, source: 'shop', ...plan },
    { switchWal: async () => ({ segment: 'segment-1' }), ...own },
  ),
})

test('a planned switch whose old host is cut off continues as an unplanned failover, with a new approval and an unknown loss', async () => {
  const plan = { ...PLAN, ...NO_APPROVAL, source: 'shop', fromHost: 'cut-off' }
  const unplanned = {
    fromReachable: false,
    epoch: 1,
    hash: 'new',
    approvals: PLAN.approvals,
    lag: { known: false, text: 'unknown lag' },
  }
  const planSwitch = async ({ mode }: { mode: string }) => ({ ...plan, ...(mode === 'unplanned' && unplanned) })
  const describeGroup = async () => ({
    sources: ['shop'],
    sites: { east: 'db1', west: 'db2' },
    objectives: { rpoSeconds: 3600 },
  })
  await stage.play(withSource({}, { planSwitch, describeGroup }), async () => {
    const run = await startRun(stage.client, 'failover', PLANNED)
    const parked = await parkedAt(run, 'fenceOldPrimary')
    const commands = [
      'holdfast run continue-unplanned failover/shop --accept-loss --reason <text>',
      'holdfast run retry-step failover/shop fenceOldPrimary --reason <text>',
      'holdfast run cancel failover/shop --reason <text>',
    ]
    expect(listRunCommands(run.workflowId, parked)).toEqual(commands)
    const next = commands.join('; or ')
    expect(await failureOf(act(run, 'attestFenced', 'bo', { secondPerson: 'cy' }))).toMatchObject({ next })
    expect(await failureOf(startRun(stage.client, 'failover', INPUT))).toMatchObject({ code: 'BUSY', next })
    const failback = await startRun(stage.client, 'failback', { group: 'shop', reason: 'test', requestedBy: 'ana' })
    expect(await failureOf(failback.result())).toMatchObject({ code: 'BUSY', next })

    await act(run, 'continueUnplanned', 'ana')
    await parkedAt(run, 'fenceOldPrimary', 'LAG_TOO_LARGE')
    await act(run, 'continueUnplanned', 'ana', { acceptLoss: true })
    await awaitView(run, ({ decision }) => decision !== undefined)
    await act(run, 'reject', 'bo')
    await parkedAt(run, 'fenceOldPrimary', 'REJECTED')
    await act(run, 'continueUnplanned', 'bo', { acceptLoss: true })
    const { decision, phase } = await awaitView(run, (view) => view.decision !== undefined)
    expect([phase, decision?.preview.loss.at(-1)]).toEqual([
      'fence',
      expect.stringContaining('may still accept writes'),
    ])
    expect(await failureOf(act(run, 'approve', 'bo', { planHash: 'new' }))).toMatchObject({ code: 'APPROVAL_REFUSED' })
    await act(run, 'approve', 'cy', { planHash: 'new' })
    await awaitView(run, ({ awaiting }) => awaiting?.actions[0] === 'attestFenced')
    await act(run, 'attestFenced', 'bo', { secondPerson: 'cy' })

    const report = await run.result()
    expect(report).toMatchObject({
      mode: 'unplanned',
      epoch: PLAN.epoch,
      approvals: ['cy'],
      loss: { isZero: false, isUnknown: true },
    })
    expect(report.measurement.rpo).toEqual({ objectiveSeconds: 3600, basis: expect.stringContaining('unknown') })
    expect(report.protection).toEqual({ segment: 'segment-1', backup: expect.any(String) })
  })
})

test('a switch that continues after a verified fence needs no attestation, and counts its loss up to that fence', async () => {
  const awaitReplay = async ({ mayMiss }: { mayMiss?: boolean }) =>
    mayMiss ? { replayedLsn: '0/0', reached: false } : fail('LAG_TOO_LARGE')()
  const planSwitch = async ({ mode }: { mode: string }) => ({
    ...PLAN,
    ...NO_APPROVAL,
    fromReachable: mode === 'planned',
  })
  await stage.play(failoverGroupFakes({}, { awaitReplay, planSwitch }), async () => {
    const run = await start(PLANNED)
    await parkedAt(run, 'awaitReplay')
    await act(run, 'continueUnplanned', 'bo', { acceptLoss: true })
    expect(await run.result()).toMatchObject({ mode: 'unplanned', fenceVerified: true, loss: { isZero: false } })
    expect(stage.ran.filter((name) => /^fence|drainArchive|rejoin/.test(name))).toEqual(['fenceOldPrimary'])
  })
})

test('after the promotion, a planned switch ends without its lost site, and protects the new primary', async () => {
  await stage.play(withSource({ traffic: [{}] }, { drainArchive: fail('SOURCE_UNREACHABLE') }), async () => {
    const report = await (await start(PLANNED)).result()
    expect(report).toMatchObject({ outcome: 'degraded', loss: { isZero: true }, protection: { segment: 'segment-1' } })
    expect(report.guaranteesLost).toContainEqual(expect.stringContaining('holdfast standby rebuild shop'))
    expect(stage.ran.filter((name) => /Inherited|rejoin|openTo/.test(name))).toEqual(['archiveInherited'])
  })
})

test('a synchronous group lifts its setting without the lost site only after a new approval', async () => {
  const plan = { synchronous: { names: 'east', isLifted: false } }
  await stage.play(failoverGroupFakes(plan, { rejoinStandby: fail('SOURCE_UNREACHABLE') }), async () => {
    const run = await start(PLANNED)
    await awaitView(run, ({ decision }) => decision !== undefined)
    await act(run, 'approve', 'bo', { planHash: PLAN.hash })
    await parkedAt(run, 'rejoin east')
    await act(run, 'continueUnplanned', 'ana')
    const view = await awaitView(run, ({ decision }) => decision !== undefined)
    expect(listRunCommands('run', view).map((command) => command.split(' ')[2])).toEqual(['approve', 'reject'])
    expect(stage.ran).not.toContain('liftSynchronous')
    await act(run, 'approve', 'bo', { planHash: view.plan?.hash })
    expect(await run.result()).toMatchObject({ outcome: 'degraded', loss: { isZero: true } })
    expect(stage.ran).toContain('liftSynchronous')
  })
})

test.each([
  ['FENCE_UNVERIFIED', true],
  ['ABORTED', false],
])('an abort without contact to the old primary ends as %s, and says how to fail over', async (code, fromReachable) => {
  const own = {
    fenceOldPrimary: fail('PROCESS_FAILED'),
    fenceByCommand: fail('FENCE_UNVERIFIED'),
    unfence: fail('PROCESS_FAILED'),
  }
  await stage.play(failoverGroupFakes({ ...NO_APPROVAL, fromReachable }, own), async () => {
    const run = await start()
    await parkedAt(run, 'fenceOldPrimary')
    await act(run, 'abort', 'bo')
    expect(await failureOf(run.result())).toMatchObject({
      code,
      message: expect.stringContaining('west was not promoted, and it is unknown whether east accepts writes'),
      next: expect.stringContaining('holdfast failover shop --accept-loss --reason <text>'),
    })
  })
})

test('a failover waits neither for the worker of a silent site, nor for its steps, nor for a fence command that hangs', async () => {
  const [probe, command] = [createGate(), createGate()]
  const step = {
    name: 'app',
    phase: 'before',
    stage: 0,
    text: 'stop app',
    host: 'db1',
    timeoutSeconds: 60,
    isInLostSite: true,
  }
  const requests: { facts: Record<string, object> }[] = []
  const own: Fakes = {
    inspect: async ({ site }) => (site === 'east' ? probe.wait(async () => FACTS)({}) : FACTS),
    probePorts: async () => ({ east: 'no answer', west: 'answers' }),
    planSwitch: async (request) =>
      requests.push(request) && { ...PLAN, ...NO_APPROVAL, fromReachable: false, steps: [step] },
    fenceByCommand: command.wait(async () => ({})),
  }
  await stage.play(failoverGroupFakes({}, own), async () => {
    const run = await start()
    await parkedAt(run, 'fenceOldPrimary', 'has not finished')
    // A probe that had timed out would have a reason.
    expect(requests[0]?.facts['east']).toEqual(expect.not.objectContaining({ reason: expect.anything() }))
    await act(run, 'attestFenced', 'bo', { secondPerson: 'cy' })
    expect(await run.result()).toMatchObject({
      fence: { method: 'attested' },
      guaranteesLost: ['app: not done: stop app'],
    })
  })
})

test('the backup after a failover holds no lock of the failover, and continues if the run is cancelled', async () => {
  const dump = createGate()
  await stage.play(withSource({}, { dump: dump.wait(sourceFakes()['dump'] as Fakes[string]) }), async () => {
    const run = await start()
    await dump.reached()
    expect(
      (await stage.client.workflow.getHandle('lock/group/shop').query<{ holder?: object }>('holder')).holder,
    ).toBeUndefined()
    await cancelRun(stage.client, run.workflowId)
    expect((await run.result()).guaranteesLost).toContainEqual(expect.stringContaining('backup: it has not finished'))
    const readListed = async () =>
      (await listRuns(stage.client, `WorkflowId = '${run.workflowId}'`, 1))[0]?.unprotected?.source
    await expect.poll(readListed).toBe('shop')
    dump.open()
    await stage.client.workflow.getHandle(`${run.workflowId}/backup-${PLAN.epoch}`).result()
  })
})
