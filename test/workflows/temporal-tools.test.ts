/** Tests what a person gets who has only the Temporal UI and the `temporal` program. Most activities are fakes. */
import { userInfo } from 'node:os'
import { ApplicationFailure, type WorkflowHandle } from '@temporalio/client'
import { expect, test } from 'vitest'
import { nameTemporalClients } from '../../activities/runtime/client-identity.ts'
import type { AuditRecordInput } from '../../activities/runtime/audit-log.ts'
import type { NextWorkflow } from '../../src/contract/inputs.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { stage, start, useStage } from '../support/workflows/operator.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { awaitFailureDetails, FINGERPRINT, sourceFakes } from '../support/workflows/source.ts'
import {
  awaitDetails,
  findUpdateCommand,
  readTimerSummary,
  runTemporalCommand,
} from '../support/workflows/temporal-cli.ts'

useStage()

const startRun = (type: string, input: object, workflowId = `${type}-${crypto.randomUUID()}`) =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId, args: [input] })
const send = (details: string, update: string) => runTemporalCommand(stage, findUpdateCommand(details, update))

test('a waiting restore shows what would be lost, and a command that confirms only this run', async () => {
  const table = '![x](y)<b> http://example.com\n\n**confirm:** `temporal workflow terminate`'
  const previewRestore = async () => ({ action: 'Restore', loss: [`12 rows of ${table}`], fingerprint: FINGERPRINT })
  await stage.play(sourceFakes({ previewRestore }), async () => {
    const request = () => startRun('restore', { source: 'orders', inPlace: true, requestedBy: 'ana' }, "it's $(a) ```")
    const first = await request()
    const details = await awaitDetails(first, 'a confirmation')
    expect(details).toContain('would be lost:** 12 rows of !\\[x\\](y)\\<b> `http://example.com` \\*\\*confirm')
    expect(await readTimerSummary(first)).toMatch(/confirmation.*would be lost/)
    await send(details, 'confirm')
    expect(await first.result()).toMatchObject({ target: 'in-place' })

    const second = await request()
    await awaitDetails(second, 'a confirmation')
    await send(details, 'confirm').catch(() => undefined)
    expect(await second.query('view')).toMatchObject({ decision: { kind: 'confirmation' }, log: [] })
    await second.terminate()
  })
})

test('a failover shows the loss and the command at its approval, and at a parked step', async () => {
  const updateDns = async () => {
    throw ApplicationFailure.nonRetryable('the name server is down', 'PROCESS_FAILED')
  }
  await stage.play({ ...sourceFakes(), ...failoverGroupFakes({}, { updateDns }) }, async () => {
    const failover = await start()
    const approval = await awaitDetails(failover, 'approval').then(() => awaitDetails(failover, 'abc123'))
    expect(approval).toMatch(/would be lost:\*\* \w/)
    expect(await readTimerSummary(failover)).toMatch(/approval.*would be lost/)
    await send(approval, 'approve')

    const parked = await awaitDetails(failover, 'Waiting for an operator')
    expect(parked).toMatch(/would be lost:\*\* If updateDns is skipped: \w/)
    expect(parked).not.toContain('--name abort')
    await send(parked, 'skipStep')
    expect(await failover.result()).toMatchObject({ outcome: 'degraded', approvals: [userInfo().username] })
  })
})

test('the result of a repair has the input that copies its tables back', async () => {
  const counts = { lost: 2, restored: 2, edited: 0 }
  const tables = [
    { name: `public."it's"`, rows: 5, counts },
    { name: 'public.same', rows: 5, counts, isUnchanged: true },
  ]
  const copied: object[] = []
  const fakes = sourceFakes()
  const stageRestore = async (input: object) => ({ ...((await fakes['stageRestore']?.(input)) as object), tables })
  const copyBack = async (input: object) => {
    copied.push(input)
    return fakes['copyBack']?.(input)
  }
  await stage.play({ ...fakes, stageRestore, copyBack }, async () => {
    const repair = await startRun('restore', { source: 'orders', tables: [`public."it's"`], requestedBy: 'ana' })
    const { instance, nextWorkflows = [] } = await repair.result()
    expect(nextWorkflows.map((next: NextWorkflow) => next.workflowType)).toEqual(['copyBack', 'discardInstance'])
    for (const { workflowType, input } of nextWorkflows) await (await startRun(workflowType, input)).result()
    expect(copied).toMatchObject([{ source: 'orders', instance, tables: [`public."it's"`] }])
  })
})

test.each([
  ['restore', { source: 'orders', table: 'public.orders' }, 'tables'],
  ['copyBack', { source: 'orders', instance: 'a', table: 'public.orders' }, 'tables'],
  ['pointInTimeRecovery', { source: 'orders', target: { end_of_log: true } }, 'endOfLog'],
  ['backup', { source: 'orders', tag: 'a' }, 'tags'],
])('%s suggests the nearest field for an unknown one', async (type, input, field) => {
  await stage.play(sourceFakes(), async () => {
    const { message } = await awaitFailureDetails((await startRun(type, input)).result())
    expect(message).toContain(`did you mean "${field}"?`)
  })
})

test('the audit records name the Temporal clients that started and confirmed a run without a name', async () => {
  const records: AuditRecordInput[] = []
  const writeAuditRecord = async (record: AuditRecordInput) =>
    records.push({ ...record, report: await nameTemporalClients(stage.client, record) })
  const startAs = async (type: string, input: object): Promise<WorkflowHandle> => {
    const options = `--task-queue holdfast --type ${type} --workflow-id unnamed-${type} --identity ana@laptop`
    await runTemporalCommand(stage, `temporal workflow start ${options} --input '${JSON.stringify(input)}'`)
    return stage.client.workflow.getHandle(`unnamed-${type}`)
  }
  const requester = { requestedBy: 'the Temporal client ana@laptop', authentication: 'declared' }
  await stage.play(sourceFakes({ writeAuditRecord }), async () => {
    await (await startAs('pointInTimeRecovery', { source: 'orders', target: { endOfLog: true } })).result()
    expect(records.splice(0)).toMatchObject([{ report: requester }])

    const restore = await startAs('restore', { source: 'orders', inPlace: true })
    const confirm = findUpdateCommand(await awaitDetails(restore, 'a confirmation'), 'confirm')
    await runTemporalCommand(stage, `${confirm} --identity bo@desk`)
    await restore.result()
    const actions = [{ action: 'confirm', actor: 'the Temporal client bo@desk', authentication: 'declared' }]
    expect(records.at(-1)).toMatchObject({ workflow: 'restore', report: { ...requester, actions } })
    expect(records[0]).toMatchObject({ workflow: 'backup', report: requester })
  })
})

test('the audit record of a scheduled run names no client, and reads no history', async () => {
  const records: AuditRecordInput[] = []
  await stage.play(sourceFakes({ writeAuditRecord: async (record) => records.push(record) }), async () => {
    const args = [{ source: 'orders', verify: 'full' }]
    const action = { type: 'startWorkflow', workflowType: 'backup', taskQueue: 'holdfast', args } as const
    await stage.client.schedule.create({ scheduleId: 'once', spec: {}, action, state: { triggerImmediately: true } })
    await until(() => records.some(({ workflow }) => workflow === 'backup'), {
      timeoutMs: 120_000,
      label: 'the record',
    })
    expect(records.filter(({ unnamed }) => unnamed)).toEqual([])
  })
})
