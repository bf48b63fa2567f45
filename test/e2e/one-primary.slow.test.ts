/**
 * Tests the alarm about a dead primary and the completion of an attested fence, with a real worker and default
 * timeouts.
 */
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { resolveSite } from '../../activities/failover/resolve-site.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import type { FailoverGroupConfig } from '../../src/config/schema.ts'
import { isStartBlocked } from '../../src/failover/control-data.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { readPromotionRecords } from '../../src/failover/promotion-records.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const cleanup = createCleanup()
let stack: Stack
let hook: HttpReceiver

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  hook = await startHttpReceiver()
  cleanup.add(hook.close)
  const notifications = { allowPrivateAddresses: true, channels: { hook: { type: 'webhook', url: hook.url } } }
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    adjust: (config) => postponeSchedules(Object.assign(config, { notifications })),
  })
  await waitForWorkers(stack)
  await answer(['--config', stack.configFile, 'apply'])
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

const awaitMessage = (text: RegExp) =>
  until(() => hook.received.map(({ body }) => JSON.stringify(body)).find((body) => text.test(body)), {
    timeoutMs: 180_000,
    label: `${text}`,
  })

test('a standby that receives no WAL makes the group not ready before the next readiness check', async () => {
  const { standby } = stack.pair
  const setConninfo = async (value: string) => {
    await standby.query(`alter system set primary_conninfo = $$${value}$$`)
    await standby.query('select pg_reload_conf()')
  }
  const [{ primary_conninfo: original }] = (await standby.query('show primary_conninfo')) as [
    { primary_conninfo: string },
  ]
  const expectStatus = () =>
    expect.poll(async () => (await holdfast(['--config', stack.configFile, 'status'])).stdout, {
      timeout: 120_000,
      interval: 2_000,
    })
  await setConninfo('')
  await expectStatus().toContain('shop is not ready for a failover: east is primary, west is standby (not streaming)')
  await setConninfo(original)
  await expectStatus().not.toContain('not streaming')
})

test('a dead primary is a P1 incident, and its host fences it after the promotion of the standby', {
  timeout: 600_000,
}, async () => {
  await stack.pair.primary.supervise('stop')
  const message = await awaitMessage(/shop has no primary/)
  expect(message).toContain('P1')
  expect(message).toContain("holdfast failover shop --accept-loss --reason 'east is stopped'")
  expect((await holdfast(['--config', stack.configFile, 'status'])).stdout).toMatch(/^FAILING shop has no primary/)

  const west = await resolveSite(stack.config.failoverGroups['shop'] as FailoverGroupConfig, 'west')
  await promoteStandby(west, { epoch: 1, pendingFence: 'attested', recordNoReturn: async () => {} })
  const findRun = async () =>
    (await Array.fromAsync(stack.client.workflow.list({ query: "WorkflowType = 'recordFence'" })))[0]
  const { workflowId } = await until(findRun, { timeoutMs: 120_000, everyMs: 500, label: 'the report of the fence' })
  expect(await stack.client.workflow.getHandle(workflowId).result()).toMatchObject({ site: 'east', wasWritable: false })
  expect(await isStartBlocked(stack.pair.primary.config)).toBe(true)
  expect(await readPromotionRecords(west)).toEqual({ promotedEpoch: 1 })
  await awaitMessage(/This incident is over. The problem was: shop has no primary/)
})
