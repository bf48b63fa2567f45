/** Tests requests that wait for a confirmation or an approval, with fake activities. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, onTestFinished, test, vi } from 'vitest'
import { openSamplePage, ORDERS_CONFIG } from '../../scripts/sample-page.ts'
import { confirmUpdate, refreshPreviewUpdate } from '../../src/contract/decisions.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { describeWaitingRun } from '../../src/monitoring/status/failover-groups.ts'
import { confirmRun, updateRun } from '../../src/temporal/runs/control.ts'
import { describeRun } from '../../src/temporal/runs/describe.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import {
  awaitDecision,
  awaitFailureDetails,
  createGate,
  FINGERPRINT,
  nonRetryableFailure,
  POINT,
  sourceFakes,
} from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ requestedBy: 'ana', ...input }],
  })
const requestRestore = (input: object = {}) =>
  start('restore', { source: 'orders', recoveryPoint: 'latest', inPlace: true, ...input })
const confirm = (run: WorkflowHandle, preview: number) =>
  run.executeUpdate(confirmUpdate, { args: [{ actor: 'bo', preview }] })

/** Returns fakes in which a restore would remove the files in `live`. */
function filesAtRisk(live: string[]) {
  const list = (isBackedUp: boolean) => ({ count: live.length, removed: live.length, names: [...live], isBackedUp })
  return sourceFakes({
    previewRestore: async ({ safetyBackup }) => ({
      action: 'Restore',
      loss: [],
      fingerprint: FINGERPRINT,
      atRisk: list(safetyBackup),
    }),
    listItemsAtRisk: async () => list(false),
  })
}

test('a restore in place waits without a lock, restores the recovery point that was shown, and records who confirmed', async () => {
  const audit: unknown[] = []
  let newest = POINT
  const resolvePoint = async ({ recoveryPoint }: { recoveryPoint: string }) => ({
    id: recoveryPoint === 'latest' ? newest : recoveryPoint,
  })
  await stage.play(sourceFakes({ resolvePoint, writeAuditRecord: async (record) => audit.push(record) }), async () => {
    const run = await requestRestore({ reason: 'bad deploy' })
    expect(await awaitDecision(run)).toMatchObject({ kind: 'confirmation', requestedBy: 'ana', reason: 'bad deploy' })
    expect(stage.ran).toEqual(['resolveSource', 'resolvePoint', 'previewRestore'])
    await expect(confirmRun(stage.client, run.workflowId, { actor: 'bo', preview: 7 })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
    })
    await expect(updateRun(stage.client, run.workflowId, 'pause', { actor: 'bo', reason: 'x' })).rejects.toThrow(
      'does not accept the action',
    )
    newest = '20260116_120000_manual'
    await confirm(run, 1)
    expect(await run.result()).toMatchObject({ id: POINT, outcome: 'success' })
    const actions = [{ actor: 'bo', authentication: 'declared', action: 'confirm' }]
    expect(audit.at(-1)).toMatchObject({
      report: { requestedBy: 'ana', authentication: 'declared', reason: 'bad deploy', actions },
    })
    const { steps, isIrreversible } = await run.query(viewQuery)
    expect(steps.map(({ id }) => id).slice(-4)).toEqual(['safetyBackup', 'stage', 'commit', 'closingBackup'])
    expect(isIrreversible).toBe(true)
  })
})

test('asks again if a confirmed preview showed no loss and files would now be removed, but tolerates a busy source', async () => {
  const live: string[] = []
  await stage.play(filesAtRisk(live), async () => {
    const run = await requestRestore()
    await awaitDecision(run)
    live.push('a', 'b', 'c')
    await run.executeUpdate(refreshPreviewUpdate)
    await confirm(run, 1)
    expect(await awaitDecision(run, 3)).toMatchObject({ notice: expect.stringContaining('from 0 to 3') })
    expect(stage.ran).not.toContain('acquireLock')
    live.push('d')
    await confirm(run, 3)
    expect(await run.result()).toMatchObject({ safetyBackup: POINT })
  })
})

test('without a safety backup, replaces nothing if a file appears while the data is staged', async () => {
  const live = ['a']
  const fakes = filesAtRisk(live)
  const stageRestore = async (input: object) => {
    live.push('b')
    return fakes['stageRestore']?.(input)
  }
  await stage.play({ ...fakes, stageRestore }, async () => {
    const run = await requestRestore({ safetyBackup: false })
    await awaitDecision(run)
    await confirm(run, 1)
    expect(await awaitFailureDetails(run.result())).toMatchObject({
      code: 'CONFIRM_MISMATCH',
      message: expect.stringContaining('1 to 2'),
    })
    expect(stage.ran).not.toContain('commitRestore')
    expect(stage.ran).toContain('rollBackRestore')
  })
})

test('the page computes an old preview again, and cancels the request; only an admin confirms a deletion through the API', async () => {
  const page = await openSamplePage(() => ({}), { client: async () => stage.client })
  onTestFinished(() => page.close())
  const tokens = { operator: await page.token('op', 'operator'), admin: await page.token('ad', 'admin') }
  const send = (role: keyof typeof tokens, url: string, payload?: object) =>
    page.server.inject({
      method: payload ? 'POST' : 'GET',
      url,
      headers: { authorization: `Bearer ${tokens[role]}` },
      payload,
    })
  let previews = 0
  await stage.play(
    sourceFakes({ previewDeletion: async () => ({ action: `Preview ${++previews}`, loss: [] }) }),
    async () => {
      const requestDeletion = () => start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT })
      const declined = await requestDeletion()
      await awaitDecision(declined)
      const realNow = Date.now
      const clock = vi.spyOn(Date, 'now').mockImplementation(() => realNow() + 60_000)
      const shown = await send('admin', `/runs/${declined.workflowId}`).finally(() => clock.mockRestore())
      expect(shown.body).toMatch(/Preview 2.*name="preview" value="2"/s)
      await send('operator', `/runs/${declined.workflowId}/cancel`, {})
      expect((await awaitFailureDetails(declined.result())).code).toBe('CancelledFailure')
      expect(stage.ran).not.toContain('deletePoints')

      const run = await requestDeletion()
      await awaitDecision(run)
      expect((await send('operator', `/api/v1/runs/${run.workflowId}/confirm`, { preview: 1 })).statusCode).toBe(403)
      expect((await send('admin', `/api/v1/runs/${run.workflowId}/confirm`, { preview: 1 })).statusCode).toBe(200)
      expect(await run.result()).toMatchObject({ delete: [{ id: POINT }] })
    },
  )
})

test('the audit log says how the server authenticated a name, and a caller cannot change that', async () => {
  const page = await openSamplePage(() => ({}), { client: async () => stage.client, config: ORDERS_CONFIG })
  onTestFinished(() => page.close())
  const headers = { authorization: `Bearer ${await page.token('op', 'operator')}` }
  const post = (path: string, payload: object) =>
    page.server.inject({ method: 'POST', url: `/api/v1/${path}`, headers, payload })
  const audit: unknown[] = []
  await stage.play(sourceFakes({ writeAuditRecord: async (record) => audit.push(record) }), async () => {
    const request = { source: 'orders', recoveryPoint: 'latest', inPlace: true }
    expect((await post('admin/restore', { ...request, authentication: 'oidc' })).statusCode).toBe(400)
    const run = stage.client.workflow.getHandle((await post('admin/restore', request)).json().run)
    await awaitDecision(run)
    const confirmPath = `runs/${encodeURIComponent(run.workflowId)}/confirm`
    expect((await post(confirmPath, { preview: 1, authentication: 'oidc' })).statusCode).toBe(400)
    await post(confirmPath, { preview: 1 })
    await run.result()
    const requester = { requestedBy: 'op', authentication: 'token' }
    expect(audit).toMatchObject([
      { workflow: 'backup', report: { ...requester, kind: 'pre_restore' } },
      { workflow: 'backup', report: { ...requester, kind: 'post_restore' } },
      { workflow: 'restore', report: { ...requester, actions: [{ actor: 'op', authentication: 'token' }] } },
    ])
  })
})

test('an operator cannot confirm a restore that only an admin may request', async () => {
  const page = await openSamplePage(() => ({}), { client: async () => stage.client })
  onTestFinished(() => page.close())
  const headers = { authorization: `Bearer ${await page.token('op', 'operator')}` }
  await stage.play(sourceFakes(), async () => {
    const run = await requestRestore({ safetyBackup: false })
    await awaitDecision(run)
    for (const url of [`/runs/${run.workflowId}/confirm`, `/api/v1/runs/${run.workflowId}/confirm`])
      expect((await page.server.inject({ method: 'POST', url, headers, payload: { preview: 1 } })).statusCode).toBe(403)
    await run.terminate()
  })
})

test('the page and the API refuse to cancel a restore that is replacing the live data', async () => {
  const page = await openSamplePage(() => ({}), { client: async () => stage.client })
  onTestFinished(() => page.close())
  const headers = { authorization: `Bearer ${await page.token('op', 'operator')}` }
  const gate = createGate()
  await stage.play(sourceFakes({ commitRestore: gate.wait(async () => ({})) }), async () => {
    const run = await requestRestore()
    await awaitDecision(run)
    await confirm(run, 1)
    await gate.reached()
    for (const prefix of ['', '/api/v1']) {
      const response = await page.server.inject({
        method: 'POST',
        url: `${prefix}/runs/${run.workflowId}/cancel`,
        headers,
      })
      expect(response.json()).toMatchObject({ code: 'PAST_NO_RETURN' })
    }
    gate.open()
    expect(await run.result()).toMatchObject({ outcome: 'success' })
  })
})

test('a refresh that fails leaves the request waiting', async () => {
  let previews = 0
  const previewDeletion = async () => {
    if (++previews === 2) throw nonRetryableFailure('STORE_UNREACHABLE', 'no route')
    return { action: 'Delete', loss: [] }
  }
  await stage.play(sourceFakes({ previewDeletion }), async () => {
    const run = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT })
    await awaitDecision(run)
    await run.executeUpdate(refreshPreviewUpdate)
    expect((await awaitDecision(run)).notice).toContain('no route')
    expect(stage.ran).not.toContain('deletePoints')
    await confirm(run, 1)
    expect(await run.result()).toMatchObject({ delete: [{ id: POINT }] })
  })
})

test('a request that nobody confirms expires, and does not count as failed', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await start('copyBack', {
      source: 'orders',
      instance: 'restore-1',
      tables: ['t'],
      review: true,
      confirmWithinSeconds: 1,
    })
    expect((await awaitFailureDetails(run.result())).code).toBe('CONFIRM_EXPIRED')
    expect((await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)).toBe('aborted')
    await expect(confirmRun(stage.client, run.workflowId, { actor: 'bo', preview: 1 })).rejects.toThrow(
      'has expired or ended',
    )
    expect(stage.ran).not.toContain('copyBack')
  })
})

test('a terminated run shows no step as running', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ stageRestore: gate.wait(async () => ({})) }), async () => {
    const run = await requestRestore({ inPlace: false, reason: 'a test' })
    await gate.reached()
    await run.terminate()
    gate.open()
    const { view, origin } = await describeRun(stage.client, run.workflowId)
    expect(view?.steps.map(({ status }) => status)).toEqual(['done', 'done', 'stopped'])
    expect(origin).toMatchObject({ startedBy: 'ana', reason: 'a test' })
  })
})

test('the request to approve a failover names the requester, the reason, the mode, the current lag and the expiry', async () => {
  const fakes = failoverGroupFakes({ approvals: { count: 1, withinMs: 120_000 } })
  let bytes = 0
  const planSwitch = async (input: object) => ({
    ...((await fakes['planSwitch']?.(input)) as object),
    lag: { known: true, bytes, text: '' },
  })
  await stage.play({ ...fakes, planSwitch }, async () => {
    const run = await start('failover', { group: 'shop', mode: 'unplanned', reason: 'east is down' })
    await awaitDecision(run)
    bytes = 5_000_000
    await run.executeUpdate(refreshPreviewUpdate)
    const listing = { workflowId: run.workflowId, type: 'failover', startedAt: '', outcome: 'waiting' } as const
    expect(describeWaitingRun(listing, await run.query(viewQuery)).text.join('; ')).toMatch(
      /^Unplanned switch of shop .*Requested by ana; Expires \d.*What would be lost.*now 5\.0 MB of WAL, and more until the fence; Reason: east is down/,
    )
    await run.terminate()
  })
})
