/** Tests `holdfast report` with the audit records that real workflows write. Fake activities replace the databases. */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { AuditRecordInput } from '../../activities/runtime/audit-log.ts'
import { createProgram } from '../../src/cli/program.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { EXIT } from '../../src/core/errors.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import type { RunReport } from '../../src/monitoring/reports/run-report.ts'
import { catalogOn } from '../support/catalog.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { FINGERPRINT, nonRetryableFailure, POINT, sourceFakes } from '../support/workflows/source.ts'
import { failureOf, openStage, type Stage } from '../support/workflows/stage.ts'
import { catchStreams } from '../support/cli-streams.ts'

const catalog = catalogOn(createMemoryStore())
let stage: Stage
let dir: string

beforeAll(async () => {
  stage = await openStage()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-report-'))
  const config = `repositories: { main: { type: folder, path: ${dir} } }
encryption: { recipients: [age1qyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqs3290gq] }
signing: { keyId: ops, publicKeys: { ops: 11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo= } }
sources: {}`
  await writeFile(join(dir, 'holdfast.yaml'), config)
})
afterAll(async () => {
  await stage?.close()
  await rm(dir, { recursive: true, force: true })
})

async function writeAuditRecord({ source, group, ...record }: AuditRecordInput) {
  const { workflowId = '', runId = '' } = Context.current().info.workflowExecution ?? {}
  await catalog.appendAuditRecord('test', {
    ...record,
    subject: source ?? group,
    workflowId,
    runId,
    at: new Date().toISOString(),
  })
}

async function report(...args: string[]) {
  const streams = catchStreams()
  const wiring = { openServices: () => ({ catalog: async () => catalog, close: async () => {} }) }
  const code = await createProgram(wiring as never, streams).run([
    '--config',
    join(dir, 'holdfast.yaml'),
    'report',
    ...args,
  ])
  return { code, stdout: streams.stdout, stderr: streams.stderr }
}
const readReport = async (name: string): Promise<RunReport> => JSON.parse((await report(name, '--json')).stdout)

const start = (type: string, input: object) =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}/${crypto.randomUUID()}`,
    args: [input],
  })
const startFailover = () =>
  start('failover', { group: 'shop', mode: 'unplanned', requestedBy: 'ana', reason: 'east is down' })
const awaitView = (run: WorkflowHandle, select: (view: RunView) => unknown) =>
  expect.poll(async () => select(await run.query(viewQuery)), { timeout: 60_000 }).toBeTruthy()
const act = (run: WorkflowHandle, action: string, input: object) =>
  run.executeUpdate(action, { args: [{ actor: 'bo', reason: 'seen', ...input }] })
const failWith = (message: string) => async () => {
  throw nonRetryableFailure('CHECK_FAILED', message)
}

test('reports the approval of a failover, a retried step, a skipped step and what is left to do', async () => {
  let isRepaired = false
  const fakes = failoverGroupFakes(
    { checks: [{ id: 'slots', name: 'no slots', ok: false, blocking: false, detail: 'the slot cdc is lost' }] },
    {
      writeAuditRecord,
      updateDns: async () => (isRepaired ? { changed: true, confirmedBy: ['ns'] } : failWith('the key has expired')()),
      firstWrite: failWith('the write hangs'),
    },
  )
  const run = await stage.play(fakes, async () => {
    const run = await startFailover()
    await awaitView(run, ({ decision }) => decision)
    await expect(act(run, 'approve', { actor: 'ana', planHash: PLAN.hash })).rejects.toThrow()
    await act(run, 'approve', { planHash: PLAN.hash })
    await awaitView(run, ({ awaiting }) => awaiting?.subject === 'updateDns')
    isRepaired = true
    await act(run, 'retryStep', { step: 'updateDns' })
    await awaitView(run, ({ awaiting }) => awaiting?.subject === 'checks')
    await act(run, 'skipStep', { step: 'checks' })
    await run.result()
    return run
  })

  const data = await readReport(run.firstExecutionRunId)
  expect(data).toMatchObject({
    verdict: 'degraded',
    requestedBy: 'ana',
    reason: 'east is down',
    approvals: [{ actor: 'bo' }],
  })
  expect(data.timeline.map(({ title, status = '' }) => `${title} ${status}`).join('\n')).toMatch(
    /Wait for approval.*Approval by ana refused.*Approval by bo.*Fence.*Point of no return.*Promote.*Update DNS failed.*Wait for an operator.*Retry of “Update DNS” by bo.*Update DNS done/s,
  )
  expect(data.checks).toContainEqual(
    expect.objectContaining({ name: 'west accepts writes', ok: false, found: 'not tested' }),
  )
  expect(data.skipped).toEqual([expect.stringContaining('no write on the new primary was tested')])
  for (const text of ['the slot cdc is lost', 'the key has expired', 'holdfast standby rebuild shop'])
    expect(JSON.stringify(data.fixes)).toContain(text)

  for (const name of ['latest', run.workflowId]) expect(await readReport(name)).toEqual(data)
  expect((await report('latest')).stdout).toMatch(
    /^# Unplanned failover of shop\n.*\*\*Completed with problems\.\*\*.*## Post-mortem/s,
  )
  expect((await report('latest')).stdout).toMatch(/ana \(not authenticated\).*bo \(not authenticated\) at/s)
  await report('latest', '--output', join(dir, 'report.html'))
  expect(await readFile(join(dir, 'report.html'), 'utf8')).toContain('<h1>Unplanned failover of shop</h1>')
})

test('reports a rejected failover as cancelled, without an approver or a measurement', async () => {
  await stage.play(failoverGroupFakes({}, { writeAuditRecord }), async () => {
    const run = await startFailover()
    await awaitView(run, ({ decision }) => decision)
    await act(run, 'reject', { reason: 'east is back' })
    await failureOf(run.result())
  })
  expect(await readReport('latest')).toMatchObject({ verdict: 'cancelled', approvals: [], fixes: [] })
  const { stdout } = await report('latest')
  expect(stdout).toContain('Rejected by bo: east is back')
  expect(stdout.match(/Not measured/g)).toHaveLength(2)
})

test('puts a failed rollback before the cause of a failed restore', async () => {
  const fakes = sourceFakes({
    writeAuditRecord,
    stageRestore: failWith('the disk is full'),
    rollBackRestore: failWith('the folder is busy'),
  })
  const input = {
    source: 'orders',
    recoveryPoint: POINT,
    requestedBy: 'ana',
    inPlace: true,
    confirm: FINGERPRINT,
    safetyBackup: false,
  }
  await stage.play(fakes, async () => failureOf((await start('restore', input)).result()))
  const { title, verdict, cleanup, fixes, timeline } = await readReport('latest')
  expect({ title, verdict, ok: cleanup?.ok }).toEqual({
    title: 'In-place restore of orders',
    verdict: 'failed',
    ok: false,
  })
  expect(fixes.map(({ problem }) => problem)).toEqual([
    expect.stringContaining('the folder is busy'),
    expect.stringContaining('the disk is full'),
  ])
  expect(timeline).toContainEqual(expect.objectContaining({ title: 'Restore the data', status: 'failed' }))
})

test.each([
  ['the check before the restore', { verifyPoint: async () => ({ ok: false, failures: ['data/3 is missing'] }) }],
  ['the restore itself', { stageRestore: () => Promise.reject(nonRetryableFailure('INTEGRITY', 'data/3 is altered')) }],
  [
    'a restore that skips damaged items',
    { stageRestore: async () => ({ bytes: 1, warnings: toWarnings('damaged-skipped', 'data/3 is altered') }) },
  ],
])('does not call the stored objects intact if %s found damage', async (_, damaged) => {
  const input = { source: 'orders', recoveryPoint: POINT, requestedBy: 'ana', skipUnrestorable: true }
  await stage.play(sourceFakes({ writeAuditRecord, ...damaged }), async () =>
    (await start('restore', input)).result().catch(() => {}),
  )
  const { checks } = await readReport('latest')
  expect(checks).toMatchObject([
    { name: 'the stored objects are intact', ok: false, found: expect.stringContaining('data/3 is') },
  ])
})

test('explains that an unknown run has no report', async () => {
  expect(await report('failover/nowhere')).toMatchObject({
    code: EXIT.notFound,
    stderr: expect.stringContaining('holdfast report latest'),
  })
})
