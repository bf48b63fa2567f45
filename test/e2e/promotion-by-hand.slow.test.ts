/**
 * Tests what follows a promotion with plain pg_promote: the fence of the old primary, the status, the failback and the
 * alarm.
 */
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { resolveSite } from '../../activities/failover/resolve-site.ts'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack, startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { approveAs } from '../../scripts/quickstart/steps-failover.ts'
import type { FailoverGroupConfig } from '../../src/config/schema.ts'
import type { FailbackReport } from '../../src/contract/failover.ts'
import { isStartBlocked } from '../../src/failover/control-data.ts'
import { readEpoch } from '../../src/failover/epoch.ts'
import { unfenceSite } from '../../src/failover/promote/abort.ts'
import { findLastFence } from '../../src/temporal/group-watch.ts'
import { startGroupWatch } from '../../workers/group-watch.ts'
import { openServices } from '../../workers/services.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const LONG = { timeout: 600_000 }
const POLL = { timeout: 120_000, interval: 1_000 }

const cleanup = createCleanup()
let stack: Stack

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    hasWorker: false,
    adjust: postponeSchedules,
  })
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

const readStatus = async () => (await holdfast(['--config', stack.configFile, 'status'])).stdout

test(
  'a host that reaches neither the other site nor Temporal fences its server on the signed record',
  LONG,
  async () => {
    const { primary: east, standby: west } = stack.pair
    await east.query('create table writes (id int primary key); insert into writes values (1)')
    await expect.poll(() => west.query('select id from writes').catch(() => []), POLL).toEqual([{ id: 1 }])
    await west.query('select pg_promote()')
    await east.query('insert into writes values (2)')

    const config = { ...stack.config, temporal: { ...stack.config.temporal, address: '127.0.0.1:1' } }
    const services = openServices(config)
    cleanup.add(services.close)
    const catalog = await services.catalog('hot')
    const stopWest = startGroupWatch(config, { control: false, hosts: ['west'] })
    const recorded = expect
      .poll(() => catalog.listPromotions('shop', 1), POLL)
      .toMatchObject([{ site: 'west', timeline: 2 }])
    await Promise.resolve(recorded).finally(stopWest)
    await west.supervise('stop')

    const stopEast = startGroupWatch(config, { control: false, hosts: ['east'] })
    await Promise.resolve(expect.poll(() => isStartBlocked(east.config), POLL).toBe(true)).finally(stopEast)
    await expect(east.query('select 1')).rejects.toThrow()
    await west.supervise('start')
  },
)

test('the status shows the fence, and a failback exports the lost transaction', LONG, async () => {
  const worker = await startWorkerProcess(stack.dir, stack.configFile)
  cleanup.add(() => worker.stop())
  await waitForWorkers(stack)
  await answer(['--config', stack.configFile, 'apply'])
  await expect.poll(readStatus, POLL).toMatch(/the worker of east fenced it at .*, because west was promoted/)
  expect(await findLastFence(stack.client, 'shop')).toMatchObject({ method: 'record', wasWritable: true })

  const args = [{ group: 'shop', reason: 'east is back', requestedBy: 'ana' }]
  const handle = await stack.client.workflow.start('failback', { taskQueue: 'holdfast', workflowId: 'failback', args })
  await approveAs(handle, 'bo', 'the plan is correct')
  const report = await awaitUnattendedResult<FailbackReport>(handle)
  expect(report).toMatchObject({ outcome: 'success', streaming: true, lostWrites: { known: true, transactions: 1 } })
  await stack.pair.primary.query('insert into writes values (3)')
})

test('a later promotion fences the site again, and the alarm about two primaries names both sites', LONG, async () => {
  await stack.pair.standby.query('select pg_promote()')
  await expect.poll(() => findLastFence(stack.client, 'shop'), POLL).toMatchObject({ site: 'east', method: 'timeline' })

  const east = await resolveSite(stack.config.failoverGroups['shop'] as FailoverGroupConfig, 'east')
  await unfenceSite(east, await readEpoch(east))
  await expect
    .poll(readStatus, POLL)
    .toMatch(/two primaries: DNS: \S+ points to east\. west is the primary, because it was promoted last/)
})
