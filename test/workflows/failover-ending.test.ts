/** Tests how a switch or a rebuild ends: its advice about lost writes, and the readiness check that follows it. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { ReadinessCheck } from '../../src/contract/failover.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { failureOf, type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage({ runsClosingChecks: true })
})
afterAll(async () => stage?.close())

const NO_APPROVAL = { approvals: { count: 0, withinMs: 60_000 } }
const REQUEST = { group: 'shop', requestedBy: 'ana', reason: 'maintenance' }
const REBUILD_FAKES: Fakes = {
  exportLostWrites: async () => ({ known: true, transactions: 0, tables: [], exported: [], bytes: 0 }),
  rewindOldPrimary: async () => ({ method: 'rewind' }),
  removeOldData: async () => ({}),
}
const createFakes = (checks: ReadinessCheck[] = [], own: Fakes = {}): Fakes => ({
  ...sourceFakes(),
  ...failoverGroupFakes({ ...NO_APPROVAL, checks }, { ...REBUILD_FAKES, ...own }),
})

const execute = (type: string, input = {}) =>
  stage.client.workflow.execute(type, { taskQueue: 'holdfast', workflowId: type, args: [{ ...REQUEST, ...input }] })

/** Returns the readiness check that the last run of `type` has started. */
async function findClosingCheck(type: string) {
  const { events } = await stage.client.workflow.getHandle(type).fetchHistory()
  const children = (events ?? []).flatMap((event) => event.childWorkflowExecutionStartedEventAttributes ?? [])
  const checks = children.filter(({ workflowType }) => workflowType?.name === 'evaluateReadiness')
  expect(checks).toHaveLength(1)
  return stage.client.workflow.getHandle(checks[0]?.workflowExecution?.workflowId ?? '')
}

test.each([
  ['failover', { mode: 'planned' }],
  ['failback', {}],
  ['rebuildStandby', {}],
])('%s starts a readiness check, which neither delays nor fails it', async (type, input) => {
  const fakes = createFakes()
  const ended = Promise.withResolvers<void>()
  const planSwitch = async (request: { isReadinessCheck: boolean }) => {
    if (!request.isReadinessCheck) return fakes['planSwitch']?.(request)
    await ended.promise
    throw nonRetryableFailure('NOT_READY', 'no site accepts writes')
  }
  await stage.play({ ...fakes, planSwitch }, async () => {
    expect(await execute(type, input).finally(ended.resolve)).toMatchObject({ outcome: 'success' })
    expect(await failureOf((await findClosingCheck(type)).result())).toMatchObject({ code: 'NOT_READY' })
  })
})

test('a switch that fails also starts a readiness check, and keeps its own error', async () => {
  await stage.play(createFakes([], { prepareStop: async () => ({ waiting: 0, isStandbyCutOff: true }) }), async () => {
    expect((await failureOf(execute('failover', { mode: 'planned' }))).message).toContain('has stopped receiving')
    expect(await (await findClosingCheck('failover')).result()).toMatchObject({ ready: true })
  })
})

const ADVICE = { id: 'test', ok: true, blocking: false, isAdvice: true }
const CHECKS: ReadinessCheck[] = [
  { ...ADVICE, name: 'logical subscribers', detail: 'may be ahead', appliesIf: 'lostWrites' },
  { ...ADVICE, name: 'subscriptions', detail: 'continue on west' },
]

test.each([
  [true, { outcome: 'success', guaranteesLost: [] }],
  [false, { outcome: 'degraded', guaranteesLost: [expect.stringContaining('logical subscribers: may be ahead')] }],
])('repeats the advice about lost writes only if WAL may be missing (all WAL read: %s)', async (reachable, result) => {
  const fence = { verified: true, method: 'stop-instance', clean: false, killed: 0, preparedTransactions: [] }
  const own = {
    fenceOldPrimary: async () => ({ ...fence, seconds: {} }),
    drainArchive: async () => ({ reachable, segments: 0, detail: '' }),
  }
  await stage.play(createFakes(CHECKS, own), async () => {
    const notes = ['subscriptions: continue on west']
    expect(await execute('failover', { mode: 'unplanned', acceptLoss: true })).toMatchObject({ ...result, notes })
    await (await findClosingCheck('failover')).result()
  })
})

test.each([
  ['planned', []],
  ['unplanned', [expect.stringContaining('consumers: receive nothing')]],
])('repeats the advice about a missing standby only if there is none (%s)', async (mode, guaranteesLost) => {
  const check: ReadinessCheck = { ...ADVICE, name: 'consumers', detail: 'receive nothing', appliesIf: 'noStandby' }
  await stage.play(createFakes([check]), async () => {
    expect(await execute('failover', { mode })).toMatchObject({ guaranteesLost })
    await (await findClosingCheck('failover')).result()
  })
})
